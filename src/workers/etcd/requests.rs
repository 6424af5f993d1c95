//! Translates the lease operations and transactions that `coordination` asks for into calls of the
//! etcd client crate.

use std::time::Duration;

use etcdrs::client::{Delete, Put, TransactionCheck, TransactionCheckOp, TransactionOp};
use etcdrs::{Client, RevokeLeaseErrorKind};
use futures_util::StreamExt;

use super::connection::cause;
use super::endpoints::EndpointUse;
use crate::coordination::Key;
use crate::coordination::store::{LeaseId, Revision, Txn, Write};

pub(super) async fn grant(link: &EndpointUse, ttl: Duration) -> Result<LeaseId, String> {
    let request = link.client().await?.grant_lease().ttl(ttl);
    let granted = link.call(async { request.await.map_err(|it| cause(&it)) }).await?;
    Ok(LeaseId(granted.lease_id.get()))
}

/// `false` if etcd does not know the lease.
pub(super) async fn renew(link: &EndpointUse, id: LeaseId) -> Result<bool, String> {
    let client = link.client().await?;
    // A stream does not report a refused connection by itself.
    link.until_failure(link.call(keep_alive(&client, id))).await
}

/// Each renewal has its own stream, so that no answer can be taken for that of a later one.
pub(super) async fn keep_alive(client: &Client, id: LeaseId) -> Result<bool, String> {
    let Some(id) = etcdrs::LeaseId::new(id.0) else { return Ok(false) };
    let mut keeper = client.lease_keeper();
    keeper.keep_alive(id);
    let answer = keeper.next().await.ok_or("the renewal has ended without an answer")?;
    Ok(answer.map_err(|it| cause(&it))?.ttl.is_some())
}

pub(super) async fn revoke(link: &EndpointUse, id: LeaseId) -> Result<(), String> {
    let Some(id) = etcdrs::LeaseId::new(id.0) else { return Ok(()) };
    let request = link.client().await?.revoke_lease(id);
    let revoked = async {
        match request.await {
            Err(error) if error.kind() != RevokeLeaseErrorKind::NotFound => Err(cause(&error)),
            _ => Ok(()),
        }
    };
    link.call(revoked).await
}

/// `None` if a condition did not hold.
pub(super) async fn commit(link: &EndpointUse, txn: Txn) -> Result<Option<Revision>, String> {
    let client = link.client().await?;
    let prefix = link.prefix();
    let checks: Vec<_> = txn.conditions.iter().map(|(key, at)| check(&prefix, key, *at)).collect();
    let writes: Vec<_> = txn.writes.into_iter().map(|write| operation(&prefix, write)).collect();
    let request = client.transaction().when(checks).and_then(writes).commit();
    let answer = link.call(async { request.await.map_err(|it| cause(&it)) }).await?;
    Ok(answer.succeeded().then(|| answer.revision().get()))
}

fn check(prefix: &str, key: &Key, revision: Revision) -> TransactionCheck {
    let key = format!("{prefix}{key}");
    match etcdrs::Revision::new(revision) {
        Some(at) => TransactionCheck::modified_revision(key, TransactionCheckOp::Equal, at),
        None => TransactionCheck::not_present(key),
    }
}

fn operation(prefix: &str, write: Write) -> TransactionOp {
    match write {
        Write::Put(key, value, lease) => {
            let put = Put::new(format!("{prefix}{key}")).value(value);
            match lease.and_then(|id| etcdrs::LeaseId::new(id.0)) {
                Some(lease) => put.lease(lease).into(),
                None => put.into(),
            }
        }
        Write::Delete(key) => Delete::new(format!("{prefix}{key}")).into(),
    }
}
