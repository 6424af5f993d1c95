//! Asks every host of a capture with a failover slot whether it is ready for a promotion.

use std::rc::Rc;
use std::sync::Arc;

use super::database::answer;
use crate::config::postgres::TargetSession;
use crate::config::{CapturePlan, PostgresPlan};
use crate::ingest::postgres::finding::Finding;
use crate::ingest::postgres_cdc::setup::failover::{self, Host, Node};
use crate::shard::driver::pg::link::PgLink;
use crate::shard::driver::resolve::Resolver;
use crate::shard::event::PgCommand;

pub(super) async fn ask(plan: &CapturePlan, resolver: &Rc<Resolver>) -> Vec<Finding> {
    let mut hosts = Vec::new();
    for (index, host) in plan.postgres.hosts.iter().enumerate() {
        let only = PostgresPlan {
            hosts: vec![host.clone()],
            host_passwords: vec![plan.postgres.host_passwords.get(index).cloned().flatten()],
            target: TargetSession::Any,
            ..PostgresPlan::clone(&plan.postgres)
        };
        let node = ask_host(only, &plan.slot, resolver.clone()).await;
        hosts.push(Host { address: host.to_string(), node });
    }
    failover::review(&plan.slot, &hosts)
}

async fn ask_host(plan: PostgresPlan, slot: &str, resolver: Rc<Resolver>) -> Result<Node, String> {
    let link = PgLink::connect(Arc::new(plan), false, resolver).await;
    let mut link = link.map_err(|cause| cause.to_string())?;
    let result = match Node::sql(slot, link.server().version_num) {
        Ok(sql) => answer(&mut link, PgCommand::Query(sql)).await,
        Err(why) => Err(why),
    };
    link.close().await;
    Node::read(&result?.map_err(|error| error.to_string())?)
}
