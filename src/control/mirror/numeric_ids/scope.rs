//! The sets of streams or topics within which ids are given out, and the requests for each.

use std::sync::Arc;

use crate::config::selection::is_placeholder;
use crate::iggy_client::admin::{AdminError, ClusterAdmin};
use crate::iggy_wire::users::Ids;
use crate::iggy_wire::{Reply, Request};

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
    ) -> Result<Vec<String>, AdminError> {
        let list = match self.clone() {
            IdScope::Streams => Request::Streams,
            IdScope::Topics(stream) => Request::Topics { stream },
        };
        let sizes: Vec<_> = match cluster.call(&list).await? {
            Reply::Streams(all) => all.into_iter().map(|it| (it.name, it.topics)).collect(),
            Reply::Topics(all) => {
                all.into_iter().map(|it| (it.name, it.partitions_count)).collect()
            }
            _ => return Err(AdminError::unexpected_reply(cluster.key())),
        };
        let found = sizes.into_iter().filter(|(name, size)| *size == 0 && is_placeholder(name));
        Ok(found.map(|(name, _)| name).collect())
    }
}
