//! Delivers the messages of `pg_logical_emit_message` whose prefixes are listed.

use std::convert::Infallible;

use twox_hash::{XxHash3_64, XxHash3_128};

use super::encoder::RowEncoder;
use super::reader::{ReadError, Signal};
use crate::batch::TopicName;
use crate::fanout::route::{BoundRoute, Columns};
use crate::fanout::stamp::Position;
use crate::fanout::writer::{BatchWriter, Message};
use crate::iggy_wire::assemble::LeftOut;
use crate::iggy_wire::build::{encode_header, encode_typed};
use crate::ingest::postgres::envelope::KIND_UINT64;
use crate::ingest::postgres::row::TxHead;
use crate::ingest::postgres_cdc::stream::{POSTGRES_EPOCH_US, Place};
use crate::ingest::postgres_cdc::{Stream, StreamError};
use crate::pg_wire::Lsn;
use crate::pg_wire::pgoutput::LogicalHead;
use crate::pg_wire::replication::{self, Replication};
use crate::status::outcomes::MessageOutcome;

/// Stands for the row number in a message's id. No transaction has so many rows.
const ORDINAL: u64 = 1 << 62;

struct Prefix {
    name: String,
    /// `None`: the route transform decides.
    to: Option<TopicName>,
    route: Option<BoundRoute>,
    has_warned: bool,
}

/// The listed prefixes, with their routes.
pub(super) struct LogicalMessages {
    /// Sorted by name.
    prefixes: Vec<Prefix>,
}

/// A message with a listed prefix.
pub(super) struct Listed<'a> {
    index: usize,
    head: LogicalHead<'a>,
    sent_at: i64,
}

impl LogicalMessages {
    pub fn new(names: &[String], by_prefix: &[(String, TopicName)]) -> LogicalMessages {
        let prefix = |name: &String| Prefix {
            name: name.clone(),
            to: by_prefix.iter().find(|(other, _)| other == name).map(|(_, to)| to.clone()),
            route: None,
            has_warned: false,
        };
        let mut prefixes: Vec<Prefix> = names.iter().map(prefix).collect();
        prefixes.sort_by(|one, other| one.name.cmp(&other.name));
        LogicalMessages { prefixes }
    }

    /// Adds the prefixes, if there are any, to the hash under which a position is counted.
    pub fn config_hash(&self, hash: u64) -> u64 {
        let add = |hash, it: &Prefix| XxHash3_64::oneshot_with_seed(hash, it.name.as_bytes());
        self.prefixes.iter().fold(hash, add)
    }

    /// Recognizes a listed message in the body of a CopyData message, or in its head.
    pub fn find<'a>(&self, body: &'a [u8]) -> Option<Listed<'a>> {
        let Ok(Replication::Data { sent_at, data, .. }) = replication::parse(body) else {
            return None;
        };
        let head = LogicalHead::read(data)?;
        let index = self.prefixes.binary_search_by(|it| it.name.as_bytes().cmp(head.prefix));
        Some(Listed { index: index.ok()?, head, sent_at })
    }

    /// Appends a message. `unread`: the size of one that was too large to read, which is refused.
    pub fn append(
        &mut self,
        batch: &mut BatchWriter<'_>,
        (stream, encoder): (&mut Stream, &mut RowEncoder),
        Listed { index, head, sent_at }: Listed<'_>,
        unread: Option<u32>,
    ) -> Result<Option<Signal>, ReadError> {
        let lsn = head.lsn;
        let content = if unread.is_some() { Ok(&[][..]) } else { head.content() };
        let content = content
            .map_err(|error| ReadError::Stream(StreamError::Decode { start: lsn, error }))?;
        let (tx, last) = match stream.place(&head).map_err(ReadError::Stream)? {
            None => return Ok(None),
            Some(Place::After(tx, _)) if encoder.skipped == Some(tx.final_lsn) => return Ok(None),
            Some(Place::After(tx, row)) => (Some(tx), Some((tx, row))),
            Some(Place::Alone) => (None, None),
        };
        // A record may end where its timeline does, so its last byte stands for it.
        let inside = Lsn(lsn.0.saturating_sub(1));
        let time_us = tx.map_or(sent_at.saturating_add(POSTGRES_EPOCH_US), |tx| tx.commit_time_us);
        let Prefix { name, to, route, has_warned } = &mut self.prefixes[index];
        let route = route.get_or_insert_with(|| match to {
            Some(to) => batch.bind_own(to, None),
            None => batch.bind_fixed(),
        });
        let event =
            encoder.debezium().map(|it| it.message((name.as_str(), content), lsn, tx, time_us));
        let payload = event.as_deref().unwrap_or(content);
        let id = encoder.id(inside, ORDINAL);
        let message = Emitted { prefix: name, content, payload, lsn, tx, id, time_us, encoder };
        match unread {
            Some(size) => batch.refuse(route, message, size as usize),
            None if payload.is_empty() => {
                let cause = || format!("{} is empty", message.describe());
                batch.producer().outcomes.record(
                    (MessageOutcome::Dropped, "without_payload"),
                    1,
                    cause,
                );
                if !std::mem::replace(has_warned, true) {
                    batch.producer().tell(format!(
                        "without_payload: {} is not sent, since its content is empty; further \
                         ones are only counted",
                        message.describe()
                    ));
                }
                encoder.without_payload += 1;
            }
            None => {
                let Ok(()) = batch.append(route, message);
            }
        }
        if last.is_none() {
            return Ok(Some(Signal::Commit { final_lsn: inside, end_lsn: lsn, has_rows: true }));
        }
        encoder.last = last;
        Ok(unread.map(|_| Signal::Oversized))
    }
}

/// A logical message as a message for Iggy.
struct Emitted<'a> {
    prefix: &'a str,
    content: &'a [u8],
    payload: &'a [u8],
    lsn: Lsn,
    tx: Option<TxHead>,
    id: u128,
    time_us: i64,
    encoder: &'a mut RowEncoder,
}

impl Message for Emitted<'_> {
    type Error = Infallible;

    fn identity(&mut self) -> (u128, u64) {
        (self.id, u64::try_from(self.time_us).unwrap_or(0))
    }

    /// A server that was restored from a copy of its disk writes other messages at the same LSNs.
    fn position(&mut self) -> Position {
        Position::stable(self.id ^ XxHash3_128::oneshot(self.content))
    }

    fn payload(&self) -> Option<&[u8]> {
        Some(self.payload)
    }

    fn write_payload(&mut self, out: &mut Vec<u8>, _: &[usize]) -> Result<(), LeftOut<Infallible>> {
        out.extend_from_slice(self.payload);
        Ok(())
    }

    fn write_headers(&mut self, out: &mut Vec<u8>) {
        encode_header(out, "lsn", &self.tx.map_or(self.lsn, |tx| tx.final_lsn).to_string());
        if let Some(tx) = self.tx {
            encode_typed(out, "xid", KIND_UINT64, &u64::from(tx.xid).to_le_bytes());
            encode_typed(out, "commit_ts", KIND_UINT64, &self.identity().1.to_le_bytes());
        }
        encode_header(out, "prefix", self.prefix);
        encode_header(out, "op", "M");
        encode_header(out, "message_lsn", &self.lsn.to_string());
        encode_header(out, "transactional", if self.tx.is_some() { "true" } else { "false" });
    }

    fn describe(&self) -> String {
        let message = format!("the logical message at {} with prefix {:?}", self.lsn, self.prefix);
        match self.tx {
            Some(TxHead { xid, final_lsn, .. }) => {
                format!("{message} of transaction {xid}, committed at {final_lsn}")
            }
            None => message,
        }
    }

    fn mark_held(&mut self) {
        self.encoder.mark_held();
    }
}

impl Columns for Emitted<'_> {
    fn text(&self, _: usize) -> Option<&[u8]> {
        None
    }
}
