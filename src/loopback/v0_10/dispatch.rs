//! Runs the checks that a 0.10 server applies to every request, and then passes the request to the
//! handler for its operation or command code.

use bytes::{Buf, Bytes};
use iggy_binary_protocol::requests::system::{DescribeOptionsRequest, OPTIONS_SCOPE_TOPIC};
use iggy_binary_protocol::{EvictionReason, Operation, WireIdentifier, codes};

use super::request::take;
use super::{BIND, CANCEL, DEFERRED_POLL, FETCH, METADATA_CHANGES, ROUTE, layout};
use super::{REQUEST_TOO_OLD, SESSION_GONE, SESSION_MISMATCH};
use crate::iggy_wire::management::OP_UPDATE_RESOURCE;
use crate::loopback::answer::{
    Answer, Call, FEATURE_UNAVAILABLE, INVALID_COMMAND, INVALID_FORMAT, UNAUTHENTICATED,
    local_status, reply_operation, result,
};
use crate::loopback::core::{
    Core, DELETE_OFFSET, LOGOUT, NON_REPLICATED, PING, POLL, REGISTER, SEND, STORE_OFFSET,
};
use crate::loopback::frame::RequestHead;
use crate::loopback::messages::TOPIC_NOT_FOUND;
use crate::loopback::nodes::NOT_ACCEPTED;

/// Updates and purges, which 0.10 no longer has.
const RETIRED_OPERATIONS: [u8; 5] = [129, 131, 133, 135, 142];
const RETIRED_CODES: [u32; 10] = [14, 35, 102, 103, 104, 123, 204, 205, 304, 305];

/// Another operation on the same topic is in the way. The refusal is committed.
const LIFECYCLE_BUSY: u32 = 88;

impl Core {
    /// What is answered before any fault or lookup; `None` lets the request through.
    pub(in crate::loopback) fn gate_0_10(&mut self, call: &Call) -> Option<Answer> {
        self.expire_leases(call.now);
        let head = &call.head;
        let bound = self.bound(call.connection);
        let open = bound.filter(|bound| self.v0_10.sessions.renew(bound.client, call.now));
        if let Some(answer) = check_header(head) {
            return Some(answer);
        }
        let local = head.operation == NON_REPLICATED;
        if head.operation == REGISTER || (local && matches!(head.code, PING | BIND)) {
            return None;
        }
        let polls = local && matches!(head.code, POLL | DEFERRED_POLL | FETCH);
        let Some(identity) = open else {
            return match bound {
                _ if head.operation == LOGOUT => Some(local_status(0)),
                Some(_) if polls || head.operation >= SEND => Some(Answer::Denied(SESSION_GONE)),
                _ if local => Some(Answer::Denied(UNAUTHENTICATED)),
                _ => Some(Answer::Evict(EvictionReason::NoSession)),
            };
        };
        if local && head.code == CANCEL {
            self.cancel_read(call);
            return Some(Answer::Silence);
        }
        // Logouts and metadata operations carry a random stamp, and nothing else does.
        let stamped = !local && head.operation < SEND;
        let status = if !local && (head.client, head.session) != (identity.client, identity.session)
        {
            SESSION_MISMATCH
        } else if stamped != (head.checksum != 0) {
            INVALID_FORMAT
        } else if call.context.metadata_op > self.commit {
            NOT_ACCEPTED
        } else {
            return None;
        };
        Some(Answer::Denied(status))
    }

    /// Every request but sends and polls.
    pub(in crate::loopback) fn other_0_10(&mut self, call: &Call, body: &[u8]) -> Answer {
        match (call.head.operation, call.head.code) {
            (REGISTER, _) => self.register(call, body).unwrap_or_else(Answer::Evict),
            (NON_REPLICATED, BIND) => self.bind(call, body).unwrap_or_else(Answer::Evict),
            (NON_REPLICATED, _) => self.query_0_10(call, body).unwrap_or_else(local_status),
            (LOGOUT, _) => self.log_out(call),
            (STORE_OFFSET | DELETE_OFFSET, _) => {
                self.write_offset(call, body).unwrap_or_else(Answer::Denied)
            }
            _ => self.numbered(call, |core| core.metadata(call, body)),
        }
    }

    /// The refusal of a metadata operation that a fault asks for, if the server commits it: a retry
    /// under the same number then gets it again.
    pub(in crate::loopback) fn committed_refusal(
        &mut self,
        call: &Call,
        code: u32,
    ) -> Option<Answer> {
        let metadata = (Operation::METADATA_START..SEND).contains(&call.head.operation);
        (self.speaks_0_10() && metadata && code == LIFECYCLE_BUSY).then(|| {
            self.numbered(call, |core| {
                core.commit += 1;
                let operation = reply_operation(call.head.operation);
                Answer::Committed { operation, body: vec![result(code)] }
            })
        })
    }

    /// Applies a metadata operation once per request number.
    fn numbered(&mut self, call: &Call, apply: impl FnOnce(&mut Core) -> Answer) -> Answer {
        let head = &call.head;
        let Some(session) = self.v0_10.sessions.find(head.client) else {
            return Answer::Evict(EvictionReason::NoSession);
        };
        if let Some(answer) = session.replies.repeat(head) {
            return answer;
        }
        if session.replies.is_too_old(head) {
            return self.rejection(head.operation, REQUEST_TOO_OLD);
        }
        let (answer, committed) = self.at_leader(call, apply);
        if let (Some(session), Some(frame)) = (self.v0_10.sessions.find(head.client), committed) {
            session.replies.record(head, frame);
        }
        answer
    }

    fn query_0_10(&mut self, call: &Call, mut body: &[u8]) -> Result<Answer, u32> {
        let node = self.node_of(call.connection);
        let identifier = |body: &mut &[u8]| take::<WireIdentifier>(body).ok_or(INVALID_COMMAND);
        let reply = match call.head.code {
            codes::GET_CLUSTER_METADATA_CODE => Some(layout::roster(&self.nodes)),
            codes::DESCRIBE_OPTIONS_CODE => {
                let request: DescribeOptionsRequest = take(&mut body).ok_or(INVALID_COMMAND)?;
                let for_topics = request.scope == OPTIONS_SCOPE_TOPIC;
                Some(layout::option_catalogue(for_topics, self.settings.segment_bytes))
            }
            codes::GET_STREAMS_CODE => Some(self.streams_reply()),
            codes::GET_STREAM_CODE => {
                self.streams.find(&identifier(&mut body)?).map(|id| self.stream_reply(id))
            }
            codes::GET_TOPICS_CODE => {
                self.streams.find(&identifier(&mut body)?).map(|id| self.topics_reply(id))
            }
            codes::GET_TOPIC_CODE => {
                let ids = self.find_topic(&identifier(&mut body)?, &identifier(&mut body)?).ok();
                let ids = ids.filter(|_| !self.nodes.is_unaware(node));
                ids.map(|(stream, topic)| self.topic_reply(stream, topic))
            }
            ROUTE => {
                let (stream, topic) = (identifier(&mut body)?, identifier(&mut body)?);
                let partition = body.try_get_u32_le().ok().filter(|_| body.is_empty());
                Some(self.route(&stream, &topic, partition.ok_or(INVALID_COMMAND)?, node)?)
            }
            codes::GET_CONSUMER_OFFSET_CODE => self.read_offset(call, body)?,
            METADATA_CHANGES => return Err(FEATURE_UNAVAILABLE),
            _ => return Ok(self.query(call, body)),
        };
        Ok(Answer::Local { status: 0, body: reply.into_iter().collect() })
    }

    /// The route of a partition as `node` knows it.
    fn route(
        &self,
        stream: &WireIdentifier,
        topic: &WireIdentifier,
        partition: u32,
        node: usize,
    ) -> Result<Bytes, u32> {
        if self.nodes.is_unaware(node) {
            return Err(TOPIC_NOT_FOUND);
        }
        let target = self.resolve(stream, topic, partition)?;
        let (topic, found) = self.locate(target)?;
        let (view, primary) = self.nodes.route_of(partition, node).ok_or(NOT_ACCEPTED)?;
        Ok(layout::route(self.context_of(found), view, topic.width(), primary))
    }
}

/// Refuses a header that no session would make valid.
fn check_header(head: &RequestHead) -> Option<Answer> {
    let operation = head.operation;
    let local = head.operation == NON_REPLICATED;
    let internal = matches!(operation, 64..=75 | 166..=169);
    let known = Operation::is_known_code(operation) || operation == OP_UPDATE_RESOURCE;
    if head.client == 0 || (head.request == 0 && operation != REGISTER && !local) {
        Some(Answer::Silence)
    } else if internal {
        Some(Answer::Evict(EvictionReason::InvalidRequestOperation))
    } else if !known || operation == 0 || RETIRED_OPERATIONS.contains(&operation) {
        Some(Answer::Denied(INVALID_COMMAND))
    } else {
        (local && RETIRED_CODES.contains(&head.code)).then(|| local_status(INVALID_COMMAND))
    }
}
