//! Builds the loopback broker's replies, with the same header fields that a real server sets.
//!
//! The header depends on where a real server would decide the reply. A *local* reply, to a read,
//! carries the session in its `op` field. A *committed* reply carries a position in the replicated
//! log and the cluster id. A *denial*, for a request that never reached the log, carries the
//! connection's transport id and no position. An error is reported either in the header's status or
//! in the result section that precedes the body.

use bytes::{BufMut, Bytes, BytesMut};
use iggy_binary_protocol::responses::users::LoginRegisterResponse;
use iggy_binary_protocol::{
    COMMAND_TABLE, EvictionReason, IGGY_PROTOCOL_VERSION, Operation, WireEncode, WireName,
};

use super::core::{Core, NON_REPLICATED, REGISTER, SEND};
use super::faults::{Op, Subject};
use super::frame::{Frame, ReplyHead, RequestHead, eviction, eviction_with};
use super::session::Bound;
use super::v0_10::{Context, PROTOCOL};
use crate::iggy_wire::management::{OP_TOPIC_UPDATED, OP_UPDATE_RESOURCE};

pub(super) const UNAUTHENTICATED: u32 = 40;
pub(super) const INVALID_COMMAND: u32 = 3;
pub(super) const INVALID_FORMAT: u32 = 4;
pub(super) const FEATURE_UNAVAILABLE: u32 = 5;

/// A request in progress, with the context needed to answer it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub connection: u64,
    pub head: RequestHead,
    /// All zero on 0.9.
    pub context: Context,
    pub now: u64,
}

impl Call {
    /// The request as the faults see it.
    pub(super) fn subject<'a>(
        &self,
        op: Op,
        place: Option<&'a (String, String, u32)>,
    ) -> Subject<'a> {
        let place = place.map(|(stream, topic, id)| (stream.as_str(), topic.as_str(), *id));
        Subject {
            op,
            place,
            connection: self.connection,
            request: self.head.request,
            now: self.now,
        }
    }
}

/// A decided reply, before it has a header.
#[derive(Debug)]
pub(super) enum Answer {
    Silence,
    /// To the client id, or to the transport id when there is no session.
    Evict(EvictionReason),
    /// A read: session in `op`.
    Local {
        status: u32,
        body: Vec<Bytes>,
    },
    /// Refused before it reached the log.
    Denied(u32),
    /// Committed on the metadata plane, under the operation byte the reply shows.
    Committed {
        operation: u8,
        body: Vec<Bytes>,
    },
    /// Not committed, with the error code in the result section.
    Refused {
        operation: u8,
        code: u32,
    },
    /// Decided by a partition.
    Partition {
        op: u64,
        commit: u64,
        status: u32,
        body: Vec<Bytes>,
    },
    /// Login or its repetition.
    LoggedIn(Bound),
    /// A cached metadata reply.
    Again(Frame),
}

impl Core {
    pub(super) fn frame(&self, call: &Call, answer: Answer) -> Option<Frame> {
        let bound = self.bound(call.connection);
        let mut head = ReplyHead {
            checksum: call.head.checksum,
            client: bound.map_or(call.head.client, |bound| bound.client),
            commit: self.commit,
            request: call.head.request,
            operation: call.head.operation,
            ..ReplyHead::default()
        };
        let cluster = self.settings.cluster;
        let transport = u128::from(call.connection);
        let logged = ReplyHead { cluster, op: self.commit, timestamp: call.now, ..head };
        let marks = self.speaks_0_10();
        let frame = |head: ReplyHead, committed: bool, body| {
            Some(head.frame_marked(marks && committed, call.context.incarnation, body))
        };
        match answer {
            Answer::Silence => None,
            Answer::Again(frame) => Some(frame),
            Answer::Evict(reason) => {
                let login = call.head.operation == REGISTER;
                let named = login || bound.is_some();
                let client = if named { head.client } else { transport };
                Some(self.eviction(client, reason))
            }
            Answer::Local { status, body } => {
                head.op = bound.map_or(0, |bound| bound.session);
                head.status = status;
                head.commit = if bound.is_some() { head.commit } else { 0 };
                frame(head, false, body)
            }
            Answer::Denied(status) => {
                head.client = transport;
                head.status = status;
                head.commit = if bound.is_some() { head.commit } else { 0 };
                frame(head, false, Vec::new())
            }
            Answer::Committed { operation, body } => {
                frame(ReplyHead { operation, ..logged }, true, body)
            }
            Answer::Refused { operation, code } => {
                frame(ReplyHead { operation, ..logged }, false, vec![result(code)])
            }
            Answer::Partition { op, commit, status, body } => {
                head.cluster = cluster;
                head.client = if marks { call.head.client } else { transport };
                head.op = op;
                head.commit = commit;
                head.status = status;
                head.timestamp = if status == 0 { call.now } else { 0 };
                frame(head, status == 0 && op != 0, body)
            }
            Answer::LoggedIn(bound) => {
                head.op = bound.session;
                head.commit = bound.session;
                frame(head, true, vec![with_result_section(&self.login_response(bound))])
            }
        }
    }

    pub(super) fn eviction(&self, client: u128, reason: EvictionReason) -> Frame {
        match self.speaks_0_10() {
            true => eviction_with(PROTOCOL..=PROTOCOL, self.settings.cluster, client, reason),
            false => eviction(self.settings.cluster, client, reason),
        }
    }

    pub(super) fn login_response(&self, bound: Bound) -> LoginRegisterResponse {
        let version = WireName::new(self.settings.version.clone());
        LoginRegisterResponse {
            user_id: bound.user,
            session: bound.session,
            server_protocol_version: if self.speaks_0_10() {
                PROTOCOL
            } else {
                IGGY_PROTOCOL_VERSION
            },
            server_version: version.expect("the version string is 1 to 255 bytes"),
        }
    }

    /// An error in the form that the operation uses: the result section or the status.
    pub(super) fn rejection(&self, operation: u8, code: u32) -> Answer {
        let framed = (Operation::METADATA_START..SEND).contains(&operation);
        let transient = matches!(code, 57..=59 | 85);
        if operation == REGISTER || (framed && transient) {
            Answer::Refused { operation: reply_operation(operation), code }
        } else if operation == NON_REPLICATED {
            local_status(code)
        } else {
            Answer::Denied(code)
        }
    }

    /// A copy of the true reply under an unused request number. A confirmation gets a distant
    /// offset, so that a test notices if the client accepts it.
    pub(super) fn stray(&self, call: &Call, truth: &Frame) -> Frame {
        let operation = call.head.operation;
        let head = ReplyHead {
            cluster: self.settings.cluster,
            client: u128::from(call.connection),
            request: call.head.request ^ 0x5a5a_0000_5a5a,
            operation,
            ..ReplyHead::default()
        };
        let mut body: Vec<Bytes> = truth.pieces.iter().skip(1).cloned().collect();
        if let Some(confirmation) = body.first_mut().filter(|_| operation == SEND) {
            let mut bytes = BytesMut::from(confirmation.as_ref());
            let at = bytes.len().saturating_sub(8);
            bytes.truncate(at);
            bytes.put_u64_le(1 << 50);
            *confirmation = bytes.freeze();
        }
        head.frame(body)
    }
}

/// A read that failed, or found nothing.
pub(super) fn local_status(status: u32) -> Answer {
    Answer::Local { status, body: Vec::new() }
}

/// `count = 0` and the payload.
pub(super) fn with_result_section(payload: &impl WireEncode) -> Bytes {
    let mut body = BytesMut::with_capacity(4 + payload.encoded_size());
    body.put_u32_le(0);
    payload.encode(&mut body);
    body.freeze()
}

/// A result section that says `code`, or success for 0.
pub(super) fn result(code: u32) -> Bytes {
    let words: &[u32] = if code == 0 { &[0] } else { &[1, 0, code] };
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

/// The operation of a client's command with this operation byte.
pub(super) fn operation_of(byte: u8) -> Option<Operation> {
    let mut operations = COMMAND_TABLE.iter().filter_map(|command| command.operation);
    operations.find(|operation| *operation as u8 == byte)
}

/// The operation byte a committed reply shows.
pub(super) fn reply_operation(operation: u8) -> u8 {
    match operation_of(operation) {
        Some(Operation::CreateTopic) => Operation::CreateTopicWithAssignments as u8,
        Some(Operation::CreatePartitions) => Operation::CreatePartitionsWithAssignments as u8,
        Some(Operation::DeleteSegments) => Operation::TruncatePartition as u8,
        None if operation == OP_UPDATE_RESOURCE => OP_TOPIC_UPDATED,
        _ => operation,
    }
}
