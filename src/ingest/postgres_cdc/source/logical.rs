//! Delivers the messages of `pg_logical_emit_message` whose prefixes are in `message_prefixes`.

use std::convert::Infallible;

use twox_hash::{XxHash3_64, XxHash3_128};

use super::encoder::RowEncoder;
use super::reader::{NonRowEvent, StreamReadError};
use crate::batch::TopicName;
use crate::fanout::route::{BoundRoute, Columns};
use crate::fanout::stamp::MessagePosition;
use crate::fanout::writer::{BatchWriter, MessageOrigin, SourceMessage};
use crate::iggy_wire::assemble::LeftOut;
use crate::iggy_wire::build::{encode_header, encode_typed};
use crate::ingest::postgres::envelope::HEADER_KIND_UINT64;
use crate::ingest::postgres::row::TxHead;
use crate::ingest::postgres_cdc::stream::{LogicalMessageLocation, POSTGRES_EPOCH_US};
use crate::ingest::postgres_cdc::{Stream, StreamError};
use crate::pg_wire::Lsn;
use crate::pg_wire::pgoutput::LogicalMessageHeader;
use crate::pg_wire::replication::{self, Replication};
use crate::status::outcomes::MessageOutcome;

/// A message id is derived from an LSN and a row's ordinal (its index in the transaction). A
/// logical message uses this value as its ordinal. No transaction has so many rows, so the id
/// differs from that of every row.
const LOGICAL_MESSAGE_ORDINAL: u64 = 1 << 62;

struct PrefixRoute {
    prefix: String,
    /// The destination from `by_prefix`, or `None` if the `route` transform decides.
    configured_destination: Option<TopicName>,
    cached_route: Option<BoundRoute>,
    has_warned_of_empty_content: bool,
}

/// The prefixes in `message_prefixes`, with their routes.
pub(super) struct LogicalMessageRouter {
    /// The prefixes, sorted by name for a binary search.
    prefixes: Vec<PrefixRoute>,
}

/// A logical message whose prefix is in `message_prefixes`.
pub(super) struct MatchedLogicalMessage<'a> {
    prefix_index: usize,
    message_header: LogicalMessageHeader<'a>,
    sent_at_us_since_2000: i64,
}

impl LogicalMessageRouter {
    pub fn new(names: &[String], by_prefix: &[(String, TopicName)]) -> LogicalMessageRouter {
        let prefix = |name: &String| PrefixRoute {
            prefix: name.clone(),
            configured_destination: by_prefix
                .iter()
                .find(|(other, _)| other == name)
                .map(|(_, to)| to.clone()),
            cached_route: None,
            has_warned_of_empty_content: false,
        };
        let mut prefixes: Vec<PrefixRoute> = names.iter().map(prefix).collect();
        prefixes.sort_by(|one, other| one.prefix.cmp(&other.prefix));
        LogicalMessageRouter { prefixes }
    }

    /// Mixes the prefixes into the configuration hash. A position inside a transaction counts the
    /// delivered logical messages, so it is valid only with the same prefixes.
    pub fn mix_into_config_hash(&self, hash: u64) -> u64 {
        let add = |hash, prefix: &PrefixRoute| {
            XxHash3_64::oneshot_with_seed(hash, prefix.prefix.as_bytes())
        };
        self.prefixes.iter().fold(hash, add)
    }

    /// Returns the logical message in a CopyData body, if its prefix is configured. The body may be
    /// only the start of an oversized message.
    pub fn parse_if_configured<'a>(&self, body: &'a [u8]) -> Option<MatchedLogicalMessage<'a>> {
        let Ok(Replication::Data { sent_at, data, .. }) = replication::parse(body) else {
            return None;
        };
        let head = LogicalMessageHeader::read(data)?;
        let index =
            self.prefixes.binary_search_by(|prefix| prefix.prefix.as_bytes().cmp(head.prefix));
        Some(MatchedLogicalMessage {
            prefix_index: index.ok()?,
            message_header: head,
            sent_at_us_since_2000: sent_at,
        })
    }

    /// Appends a logical message to the batch. If `oversized_bytes` is given, it is the size of a
    /// message that was too large to read, and the message is refused.
    pub fn append(
        &mut self,
        batch: &mut BatchWriter<'_>,
        stream: &mut Stream,
        encoder: &mut RowEncoder,
        matched: &MatchedLogicalMessage<'_>,
        oversized_bytes: Option<u32>,
    ) -> Result<Option<NonRowEvent>, StreamReadError> {
        let head = &matched.message_header;
        let sent_at = matched.sent_at_us_since_2000;
        let lsn = head.lsn;
        let content = if oversized_bytes.is_some() { Ok(&[][..]) } else { head.content() };
        let content = content
            .map_err(|error| StreamReadError::Stream(StreamError::Decode { start: lsn, error }))?;
        let (tx, last) =
            match stream.locate_logical_message(head).map_err(StreamReadError::Stream)? {
                None => return Ok(None),
                Some(LogicalMessageLocation::After(tx, _))
                    if encoder.abandoned_commit_lsn == Some(tx.final_lsn) =>
                {
                    return Ok(None);
                }
                Some(LogicalMessageLocation::After(tx, row)) => (Some(tx), Some((tx, row))),
                Some(LogicalMessageLocation::Alone) => (None, None),
            };
        // Identify the message by the last byte of its WAL record, because the record's end may
        // already belong to the next timeline.
        let inside = Lsn(lsn.0.saturating_sub(1));
        let time_us = tx.map_or(sent_at.saturating_add(POSTGRES_EPOCH_US), |tx| tx.commit_time_us);
        let entry = &mut self.prefixes[matched.prefix_index];
        let name = &entry.prefix;
        let route = entry.cached_route.get_or_insert_with(|| match &entry.configured_destination {
            Some(to) => batch.bind_to_named_destination(to, None),
            None => batch.bind_tableless_route(),
        });
        let event = encoder
            .debezium_writer()
            .map(|debezium| debezium.logical_message_event(name, content, lsn, tx, time_us));
        let payload = event.as_deref().unwrap_or(content);
        let id = encoder.logical_message_id(inside, LOGICAL_MESSAGE_ORDINAL);
        let message = OutgoingLogicalMessage {
            prefix: name,
            content,
            payload,
            lsn,
            transaction: tx,
            message_id: id,
            origin_time_us: time_us,
            encoder,
        };
        match oversized_bytes {
            Some(size) => batch.refuse_oversized(route, message, size as usize),
            None if payload.is_empty() => {
                message.drop_as_empty(batch, &mut entry.has_warned_of_empty_content);
            }
            None => {
                let Ok(()) = batch.append(route, message);
            }
        }
        if last.is_none() {
            return Ok(Some(NonRowEvent::Commit {
                final_lsn: inside,
                end_lsn: lsn,
                has_rows: true,
            }));
        }
        encoder.appender.last_appended_row = last;
        Ok(oversized_bytes.map(|_| NonRowEvent::Oversized))
    }
}

/// Presents a logical message to the batch writer.
struct OutgoingLogicalMessage<'a> {
    prefix: &'a str,
    content: &'a [u8],
    payload: &'a [u8],
    lsn: Lsn,
    transaction: Option<TxHead>,
    message_id: u128,
    origin_time_us: i64,
    encoder: &'a mut RowEncoder,
}

impl OutgoingLogicalMessage<'_> {
    /// Counts a message that Iggy would refuse because it has no payload, and warns of the first.
    fn drop_as_empty(self, batch: &mut BatchWriter<'_>, has_warned: &mut bool) {
        let cause = || format!("{} is empty", self.describe());
        batch.producer().outcomes.record((MessageOutcome::Dropped, "without_payload"), 1, cause);
        if !std::mem::replace(has_warned, true) {
            batch.producer().tell(format!(
                "without_payload: {} is not sent, since its content is empty; further \
                         ones are only counted",
                self.describe()
            ));
        }
        self.encoder.appender.rows_without_payload += 1;
    }
}

impl SourceMessage for OutgoingLogicalMessage<'_> {
    type Error = Infallible;

    fn identity(&mut self) -> (u128, u64) {
        (self.message_id, u64::try_from(self.origin_time_us).unwrap_or(0))
    }

    /// The key by which `exactly_once` recognizes a message that it has already sent. It includes a
    /// hash of the content, because a server that was restored from a copy of its disk writes
    /// different messages at the same LSNs.
    fn position(&mut self) -> MessagePosition {
        MessagePosition::stable(self.message_id ^ XxHash3_128::oneshot(self.content))
    }

    fn payload(&self) -> Option<&[u8]> {
        Some(self.payload)
    }

    fn write_payload(&mut self, out: &mut Vec<u8>, _: &[usize]) -> Result<(), LeftOut<Infallible>> {
        out.extend_from_slice(self.payload);
        Ok(())
    }

    fn write_headers(&mut self, out: &mut Vec<u8>) {
        encode_header(
            out,
            "lsn",
            &self.transaction.map_or(self.lsn, |tx| tx.final_lsn).to_string(),
        );
        if let Some(tx) = self.transaction {
            encode_typed(out, "xid", HEADER_KIND_UINT64, &u64::from(tx.xid).to_le_bytes());
            encode_typed(out, "commit_ts", HEADER_KIND_UINT64, &self.identity().1.to_le_bytes());
        }
        encode_header(out, "prefix", self.prefix);
        encode_header(out, "op", "M");
        encode_header(out, "message_lsn", &self.lsn.to_string());
        let transactional = if self.transaction.is_some() { "true" } else { "false" };
        encode_header(out, "transactional", transactional);
    }

    fn describe(&self) -> String {
        let message = format!("the logical message at {} with prefix {:?}", self.lsn, self.prefix);
        match self.transaction {
            Some(TxHead { xid, final_lsn, .. }) => {
                format!("{message} of transaction {xid}, committed at {final_lsn}")
            }
            None => message,
        }
    }

    fn origin(&self) -> MessageOrigin<'_> {
        MessageOrigin::Change("MESSAGE")
    }

    fn mark_held(&mut self) {
        self.encoder.note_row_held_by_admission();
    }
}

impl Columns for OutgoingLogicalMessage<'_> {
    fn text(&self, _: usize) -> Option<&[u8]> {
        None
    }
}
