//! The error of the admin client. Its methods let callers tell an unavailable cluster from a
//! refused request or a malformed reply, without reading the error's text.

use std::fmt::Display;
use std::sync::Arc;

use crate::iggy_client::event::{CallError, Failure};
use crate::iggy_wire::ServerError;
use crate::net::error::ConnFailure;

/// A request to a cluster that has failed. The error's message begins with the cluster's key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cluster {cluster}: {cause}")]
pub(crate) struct AdminError {
    pub cluster: Arc<str>,
    pub cause: AdminErrorCause,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AdminErrorCause {
    /// The client could not connect, so the request was not sent.
    #[error("{0}")]
    Unreachable(ConnFailure),
    /// The request was sent, but it was refused or got no usable reply.
    #[error("{0}")]
    Failed(Failure),
    /// The cluster as a whole cannot be used, for this reason.
    #[error("{0}")]
    Unavailable(String),
    /// Too few nodes answer, or they have no leader.
    #[error("{0}")]
    NoMajority(String),
    /// The cluster cannot be used until the user is given `grant`.
    #[error("{detail}")]
    MissingGrant { grant: String, detail: String },
}

impl AdminError {
    pub fn new(cluster: &Arc<str>, error: CallError) -> AdminError {
        let cause = match error {
            CallError::Unreachable(error) => AdminErrorCause::Unreachable(error),
            CallError::Failed(failure) => AdminErrorCause::Failed(failure),
        };
        AdminError { cluster: cluster.clone(), cause }
    }

    pub fn unavailable(cluster: &Arc<str>, why: impl Display) -> AdminError {
        let cause = AdminErrorCause::Unavailable(why.to_string());
        AdminError { cluster: cluster.clone(), cause }
    }

    pub fn no_majority(cluster: &Arc<str>, why: String) -> AdminError {
        AdminError { cluster: cluster.clone(), cause: AdminErrorCause::NoMajority(why) }
    }

    pub fn missing_grant(cluster: &Arc<str>, grant: &str, detail: &str) -> AdminError {
        let cause = AdminErrorCause::MissingGrant { grant: grant.into(), detail: detail.into() };
        AdminError { cluster: cluster.clone(), cause }
    }

    /// Creates the error for a reply that is malformed or cannot be correct.
    pub fn malformed(cluster: &Arc<str>, why: impl Display) -> AdminError {
        AdminError::new(cluster, CallError::Failed(Failure::Malformed(why.to_string())))
    }

    pub fn unexpected_reply(cluster: &Arc<str>) -> AdminError {
        AdminError::malformed(cluster, "a reply of another kind")
    }

    /// Returns how the request failed after it was sent, or `None` if it failed for another reason.
    pub fn failure(&self) -> Option<&Failure> {
        if let AdminErrorCause::Failed(failure) = &self.cause { Some(failure) } else { None }
    }

    /// Returns the server's error code if the server refused the request.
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

    /// Whether the cluster is not serving requests at the moment, so that other requests would fail
    /// too and a later retry may succeed.
    pub fn is_unavailable(&self) -> bool {
        match self.failure() {
            None | Some(Failure::TimedOut | Failure::Lost) => true,
            Some(Failure::Refused(code)) => ServerError { code: *code }.is_passing(),
            Some(Failure::TooLarge { .. } | Failure::Malformed(_)) => false,
        }
    }
}
