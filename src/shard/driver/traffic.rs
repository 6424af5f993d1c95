//! The reader and the writer of an established Iggy connection ([`duplex`]).
//!
//! The reader takes a header, compares the announced length with the request's reply limit, and
//! reads the body into one buffer of exactly that size ([`Intake`]). The body of an unexpected
//! reply is discarded in small pieces.

use std::io;
use std::time::Instant;

use bytes::Bytes;
use monoio::io::{AsyncReadRent, AsyncWriteRent};

use super::conn::Shared;
use super::duplex;
use super::frames::{Frame, WriteBatch};
use super::intake::Intake;
use super::stream::Stream;
use crate::iggy_wire::frame::HeaderBytes;
use crate::iggy_wire::session::{Delivery, Incoming, Outgoing};
use crate::shard::event::{ConnError, Failure};

/// Runs the connection to its end and closes the socket.
pub(super) async fn run(shared: &Shared, stream: Stream, intake: Intake) {
    stream
        .run(
            &shared.task,
            async |reading| read_all(shared, reading, intake).await,
            async |writing| write_all(shared, writing).await,
            duplex::watch(|| shared.watch_at(), |now| shared.handle_timeout(now)),
        )
        .await;
}

async fn read_all(shared: &Shared, stream: &mut impl AsyncReadRent, mut intake: Intake) {
    let lost = |error: io::Error| ConnError::Lost(error.to_string());
    while !shared.task.is_ending() {
        let outcome = match intake.header(stream).await {
            Ok(header) => read_one(shared, stream, &mut intake, &header).await,
            Err(error) => Err(lost(error)),
        };
        if let Err(cause) = outcome {
            shared.task.fail(cause);
        }
    }
}

/// Reads the body that follows `header`. An error ends the connection.
async fn read_one(
    shared: &Shared,
    stream: &mut impl AsyncReadRent,
    intake: &mut Intake,
    header: &HeaderBytes,
) -> Result<(), ConnError> {
    let incoming = shared
        .with_session(|session| session.on_header(header))
        .ok_or(ConnError::Closed)?
        .map_err(|error| ConnError::Protocol(error.to_string()))?;
    shared.heard(incoming.number, Instant::now());
    if let Some(number) = incoming.number {
        let size = u32::try_from(incoming.frame_len()).unwrap_or(u32::MAX);
        if !shared.admits(number, size) {
            return Ok(());
        }
    }
    let lost = |error: io::Error| ConnError::Lost(error.to_string());
    let heard = |_| shared.heard(incoming.number, Instant::now());
    let body = if incoming.number.is_some() {
        intake.body(stream, incoming.body_len, heard).await.map_err(lost)?
    } else {
        intake.discard(stream, incoming.body_len, heard).await.map_err(lost)?;
        Vec::new()
    };
    deliver(shared, &incoming, Bytes::from(body))
}

fn deliver(shared: &Shared, incoming: &Incoming, body: Bytes) -> Result<(), ConnError> {
    let delivery =
        shared.with_session(|session| session.on_reply(incoming, body)).ok_or(ConnError::Closed)?;
    match delivery {
        Ok(Delivery::Reply { number, result }) => {
            shared.answered(number, result.map_err(|error| Failure::Refused(error.code)));
        }
        Ok(Delivery::Evicted { reason }) => return Err(ConnError::Evicted(reason)),
        Ok(Delivery::Stray { .. } | Delivery::LoggedIn { .. } | Delivery::LoginRefused { .. }) => {
            shared.stray(incoming.frame_len(), Instant::now());
        }
        Err(malformed) => {
            let why = malformed.to_string();
            shared.answered(malformed.number, Err(Failure::Malformed(why.clone())));
            return Err(ConnError::Protocol(why));
        }
    }
    Ok(())
}

async fn write_all(shared: &Shared, stream: &mut impl AsyncWriteRent) {
    let mut batch = WriteBatch::default();
    while !shared.task.is_ending() {
        shared.take_unsent(|queue| batch.fill_from(queue));
        if batch.is_empty() {
            batch = WriteBatch::default();
            duplex::until(|| shared.has_unsent() || shared.task.is_ending()).await;
            continue;
        }
        shared.writing(batch.numbers(), Instant::now());
        let (written, back) = write_some(stream, batch).await;
        batch = back;
        let now = Instant::now();
        match written {
            Ok(bytes) => batch.advance(bytes, |number| shared.written(number, now)),
            Err(error) => shared.task.fail(ConnError::Lost(error.to_string())),
        }
    }
}

/// Writes one whole frame.
pub(crate) async fn write_frame(
    stream: &mut impl AsyncWriteRent,
    bytes: Outgoing,
) -> io::Result<()> {
    let mut batch = WriteBatch::default();
    batch.fill_from(&mut [Frame { number: 0, bytes }].into());
    while !batch.is_empty() {
        let (written, back) = write_some(stream, batch).await;
        batch = back;
        batch.advance(written?, |_| ());
    }
    Ok(())
}

/// One write of the remainder of `batch`; never zero bytes.
async fn write_some(
    stream: &mut impl AsyncWriteRent,
    mut batch: WriteBatch,
) -> (io::Result<usize>, WriteBatch) {
    batch.point();
    match stream.writev(batch).await {
        (Ok(0), batch) => (Err(io::ErrorKind::WriteZero.into()), batch),
        outcome => outcome,
    }
}
