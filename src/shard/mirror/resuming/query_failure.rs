//! Decides how a feed goes on when one of the requests of its resume has failed.

use std::ops::ControlFlow::{Break, Continue};

use crate::iggy_client::event::Failure;
use crate::iggy_wire::{Reply, ServerError};
use crate::shard::mirror::copy_state::CopyState;
use crate::shard::mirror::parts::{
    FeedTransition, Flow, describe_failure, is_upstream, retry_later,
};
use crate::shard::pipeline::conns::{MAX_PARTITIONS, MAX_TOPIC_REPLY_BYTES};
use crate::shard::pipeline::waiter::RequestPurpose;
use crate::status::reason;

pub(crate) fn is_lookup(purpose: RequestPurpose) -> bool {
    matches!(purpose, RequestPurpose::UpstreamTopic | RequestPurpose::DownstreamTopic)
}

/// Whether a request has failed in a way that another try may mend.
pub(crate) fn is_passing(reply: &Result<Reply, Failure>) -> bool {
    match *reply {
        Err(Failure::Refused(code)) => {
            ServerError { code }.is_passing() || ServerError { code }.is_unauthenticated()
        }
        Err(Failure::Lost | Failure::TimedOut) => true,
        _ => false,
    }
}

pub(crate) fn unexpected_reply<T>(purpose: RequestPurpose) -> Flow<T> {
    let failure = Failure::Malformed("unexpected reply type".into());
    retry_later(reason::RESUMING, describe_failure(purpose, &failure))
}

/// A lost request needs no transition here, because the end of its connection restarts the resume.
pub(crate) fn handle_failed_query(
    copy: &mut CopyState<'_>,
    purpose: RequestPurpose,
    why: &Failure,
) -> Flow {
    let detail = describe_failure(purpose, why);
    let waiting =
        if is_upstream(purpose) { reason::WAITING_UPSTREAM } else { reason::WAITING_DESTINATION };
    match why {
        Failure::TooLarge { size } if is_lookup(purpose) => {
            let detail = format!(
                "the topic's description has {size} bytes, expected at most \
                 {MAX_TOPIC_REPLY_BYTES}: a mirrored topic may have {MAX_PARTITIONS} partitions"
            );
            retry_later(waiting, detail)
        }
        Failure::TooLarge { .. } => {
            copy.checkpoint.record_error(detail);
            Break(FeedTransition::ResumeAgain)
        }
        Failure::Lost => {
            copy.checkpoint.record_error(detail);
            Continue(())
        }
        Failure::Refused(ServerError::UNAUTHORIZED) => {
            retry_later(reason::UNAUTHORIZED, copy.config.describe_denied_read(purpose))
        }
        &Failure::Refused(code) if (ServerError { code }).is_unauthenticated() => {
            Break(FeedTransition::Relogin(purpose, waiting, detail))
        }
        Failure::Refused(_) => retry_later(waiting, detail),
        Failure::TimedOut | Failure::Malformed(_) => retry_later(reason::RESUMING, detail),
    }
}
