//! The sets of streams or topics within which ids are given out, and the requests for each.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::change_all;
use crate::config::selection::is_placeholder;
use crate::iggy_client::admin::{AdminError, ClusterAdmin};
use crate::iggy_wire::users::Ids;
use crate::iggy_wire::{Reply, Request, TopicInfo};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum IdScope {
    Streams,
    /// The topics of this stream.
    Topics(Arc<str>),
}

/// A stream or a topic.
pub(crate) type ScopedName = (IdScope, Arc<str>);

impl IdScope {
    /// The request that creates a stream without topics, or a topic without partitions.
    pub fn creation(&self, name: Arc<str>) -> Request {
        match self.clone() {
            IdScope::Streams => Request::CreateStream { stream: name },
            IdScope::Topics(stream) => {
                Request::CreateTopic { stream, topic: name, partitions: 0, options: Vec::new() }
            }
        }
    }

    pub(super) fn deletion(&self, name: Arc<str>) -> Request {
        match self.clone() {
            IdScope::Streams => Request::DeleteStream { stream: name },
            IdScope::Topics(stream) => Request::DeleteTopic { stream, topic: name },
        }
    }

    /// A stream that does not exist has no topics.
    pub(super) async fn ids(&self, cluster: &impl ClusterAdmin) -> Result<Ids, AdminError> {
        let list = match self.clone() {
            IdScope::Streams => Request::StreamIds,
            IdScope::Topics(stream) => Request::TopicIds { stream },
        };
        match cluster.call(&list).await {
            Ok(Reply::Ids(ids)) => Ok(ids),
            Ok(_) => Err(AdminError::unexpected_reply(cluster.key())),
            Err(error) if error.is_not_found() => Ok(Ids::new()),
            Err(error) => Err(error),
        }
    }

    /// The names of the placeholders. Whatever could hold a message is none, despite its name.
    pub(super) async fn placeholders(
        &self,
        cluster: &impl ClusterAdmin,
    ) -> Result<BTreeSet<String>, AdminError> {
        let mut names = self.empty(cluster, |topic| topic.partitions_count == 0).await?;
        names.retain(|name| is_placeholder(name));
        Ok(names)
    }

    /// The names of the streams without topics, or of the topics for which `is_empty` holds.
    pub(super) async fn empty(
        &self,
        cluster: &impl ClusterAdmin,
        is_empty: fn(&TopicInfo) -> bool,
    ) -> Result<BTreeSet<String>, AdminError> {
        let list = match self.clone() {
            IdScope::Streams => Request::Streams,
            IdScope::Topics(stream) => Request::Topics { stream },
        };
        match cluster.call(&list).await? {
            Reply::Streams(all) => {
                Ok(all.into_iter().filter(|it| it.topics == 0).map(|it| it.name).collect())
            }
            Reply::Topics(all) => Ok(all.into_iter().filter(is_empty).map(|it| it.name).collect()),
            _ => Err(AdminError::unexpected_reply(cluster.key())),
        }
    }

    pub(super) async fn delete(
        &self,
        cluster: &impl ClusterAdmin,
        names: BTreeSet<String>,
    ) -> Result<(), AdminError> {
        let deletions = names.into_iter().map(|name| self.deletion(name.into()));
        change_all(cluster, deletions.collect(), usize::MAX).await
    }
}
