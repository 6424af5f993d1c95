//! Why a request of the admin client has no usable reply.

use std::fmt::Display;
use std::sync::Arc;

use crate::iggy_wire::ServerError;
use crate::shard::event::{ConnError, Failure, RequestError};

/// Its text names the cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cluster {cluster}: {cause}")]
pub(crate) struct AdminError {
    pub cluster: Arc<str>,
    pub cause: AdminErrorCause,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AdminErrorCause {
    /// There is no connection, so the request was not sent.
    #[error("{0}")]
    Unreachable(ConnError),
    /// The request was sent and has failed.
    #[error("{0}")]
    Failed(Failure),
    /// The cluster as a whole cannot be used, for example because too few nodes answer.
    #[error("{0}")]
    Unavailable(String),
}

impl AdminError {
    pub fn new(cluster: &Arc<str>, error: RequestError) -> AdminError {
        let cause = match error {
            RequestError::Unreachable(error) => AdminErrorCause::Unreachable(error),
            RequestError::Failed(failure) => AdminErrorCause::Failed(failure),
        };
        AdminError { cluster: cluster.clone(), cause }
    }

    pub fn unavailable(cluster: &Arc<str>, why: impl Display) -> AdminError {
        let cause = AdminErrorCause::Unavailable(why.to_string());
        AdminError { cluster: cluster.clone(), cause }
    }

    /// The cluster has sent a reply that cannot be right.
    pub fn malformed(cluster: &Arc<str>, why: impl Display) -> AdminError {
        AdminError::new(cluster, RequestError::Failed(Failure::Malformed(why.to_string())))
    }

    pub fn unexpected_reply(cluster: &Arc<str>) -> AdminError {
        AdminError::malformed(cluster, "a reply of another kind")
    }

    /// How the request has failed, if it was sent.
    pub fn failure(&self) -> Option<&Failure> {
        if let AdminErrorCause::Failed(failure) = &self.cause { Some(failure) } else { None }
    }

    /// The server's error, if it has refused the request.
    pub fn refusal(&self) -> Option<ServerError> {
        let Failure::Refused(code) = *self.failure()? else { return None };
        Some(ServerError { code })
    }

    pub fn is_not_found(&self) -> bool {
        self.refusal().is_some_and(ServerError::is_not_found)
    }

    pub fn is_too_large(&self) -> bool {
        matches!(self.failure(), Some(Failure::TooLarge { .. }))
            || self.refusal().is_some_and(ServerError::is_too_large)
    }

    /// Whether the cluster does not serve requests now, so that others would fail too.
    pub fn is_unavailable(&self) -> bool {
        match self.failure() {
            None | Some(Failure::TimedOut | Failure::Lost) => true,
            Some(Failure::Refused(code)) => ServerError { code: *code }.is_passing(),
            Some(Failure::TooLarge { .. } | Failure::Malformed(_)) => false,
        }
    }
}
