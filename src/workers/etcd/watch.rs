//! Reads all keys of a group of daemons from etcd, and then watches them for changes. After a
//! failure it reads them all again.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etcdrs::client::{Watch, WatchEvent, Watcher};
use etcdrs::{Metadata, Prefix};
use futures_util::{FutureExt, StreamExt};

use super::connection::{SLOW_TIMEOUT, cause, within};
use super::deliver;
use super::endpoints::{EndpointUse, EtcdEndpoints};
use crate::coordination::Key;
use crate::coordination::store::{Entry, Reply, Update};
use crate::os::mailbox::ChannelSender;

/// The keys in one answer to a read.
const PAGE: usize = 5_000;
/// The pause between a failure and the next read.
const PAUSE: Duration = Duration::from_millis(200);

/// Never returns.
pub(super) async fn run(endpoints: Arc<EtcdEndpoints>, replies: ChannelSender<Reply>) {
    loop {
        let link = endpoints.current();
        let Err(why) = link.until_failure(follow(&link, &replies)).await;
        deliver(&replies, Reply::Watched(Err(why))).await;
        tokio::time::sleep(PAUSE).await;
    }
}

async fn follow(link: &EndpointUse, replies: &ChannelSender<Reply>) -> Result<Infallible, String> {
    let mut update = read(link).await?;
    let prefix = link.prefix();
    let next = etcdrs::Revision::new(update.revision + 1);
    let next = next.ok_or_else(|| link.fail("the revision is negative"))?;
    let watch = Watch::new(Prefix(prefix.clone())).start_revision(next);
    // etcd's gRPC proxy numbers the watches of a stream from 0, whatever the client asks for, and
    // etcdrs panics at an event of watch 0. So that number goes to a watch without events.
    let silent = Watch::new(prefix.clone()).puts(false).deletes(false);
    let mut watcher = link.client().await?.watcher([silent, watch]);
    loop {
        deliver(replies, Reply::Watched(Ok(update))).await;
        update = changes(&mut watcher, &prefix).await.map_err(|cause| link.fail(&cause))?;
    }
}

/// All keys of the group at one revision.
pub(super) async fn read(link: &EndpointUse) -> Result<Update, String> {
    let client = link.client().await?;
    let prefix = link.prefix();
    let timeout = link.timeout.max(SLOW_TIMEOUT);
    let pages = async {
        let request = client.list_prefix(prefix.clone()).limit(PAGE);
        let first = within(timeout, async { request.await.map_err(|it| cause(&it)) }).await?;
        let revision = first.revision().get();
        let mut records = first.into_stream();
        let mut entries = Vec::new();
        loop {
            let next = async { records.next().await.transpose().map_err(|it| cause(&it)) };
            let Some(record) = within(timeout, next).await? else { break };
            let (metadata, key, value) = record.into_parts();
            entries.extend(entry(&prefix, &key, &metadata, Some(&value[..])));
        }
        Ok::<_, String>(Update { is_complete: true, revision, entries })
    };
    pages.await.map_err(|cause| link.fail(&cause))
}

/// Waits for a change, and takes all that have arrived. These are whole revisions: etcd splits
/// none between responses, and the crate joins the fragments of a response before it yields its
/// events, which it does without waiting in between.
async fn changes(watcher: &mut Watcher, prefix: &str) -> Result<Update, String> {
    let mut update = Update::default();
    loop {
        let arrived = if update.revision == 0 {
            Some(watcher.next().await)
        } else {
            watcher.next().now_or_never()
        };
        let Some(event) = arrived else { return Ok(update) };
        let (metadata, key, value) = match event.ok_or("the watch has ended")? {
            Ok(WatchEvent::Put { record, .. }) => {
                let (metadata, key, value) = record.into_parts();
                (metadata, key, Some(value))
            }
            Ok(WatchEvent::Delete { key, .. }) => {
                let (metadata, key) = key.into_parts();
                (metadata, key, None)
            }
            Ok(WatchEvent::Progress { .. }) => continue,
            Err(error) => return Err(cause(&error)),
        };
        update.revision = metadata.modified_revision.get();
        update.entries.extend(entry(prefix, &key, &metadata, value.as_deref()));
    }
}

/// `None` for a key that this release does not know.
fn entry(prefix: &str, key: &[u8], metadata: &Metadata, value: Option<&[u8]>) -> Option<Entry> {
    let key = Key::parse(str::from_utf8(key).ok()?.strip_prefix(prefix)?)?;
    // A slice would keep its whole response in memory for as long as the key is unchanged.
    let value = value.map(Bytes::copy_from_slice);
    Some(Entry { key, revision: metadata.modified_revision.get(), value })
}
