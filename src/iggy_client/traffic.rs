//! The reader and the writer of an open socket to Iggy ([`duplex`]).
//!
//! The reader passes each header to the client, which compares the announced length with the
//! request's reply limit. The body is then read into one buffer of exactly that size ([`Intake`]).
//! The body of an unexpected reply is discarded in small pieces. A mirror's large poll replies are
//! verified piece by piece, while each piece is still in the CPU's cache.

use std::io;
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use monoio::io::{AsyncReadRent, AsyncWriteRent};

use super::conn::{ConnState, SocketHandle};
use super::frames::{Frame, WriteBatch};
use super::intake::Intake;
use super::stream::{Stream, StreamWriter};
use super::window_limit::WindowMeter;
use crate::iggy_client::client::BodyAction;
use crate::iggy_wire::run::{PIECE, Scan, Scanned};
use crate::iggy_wire::session::Outgoing;
use crate::iggy_wire::{Verify, v08};
use crate::net::error::ConnFailure;
use crate::net::{duplex, tcp};

/// Reads and writes until the socket fails or is reset, and then closes it.
pub(crate) async fn run(
    shared: &Rc<ConnState>,
    socket: &SocketHandle,
    stream: Stream,
    intake: Intake,
) {
    stream
        .run(
            &socket.task,
            async |reading| read_all(shared, socket, reading, intake).await,
            async |writing| write_all(shared, socket, writing).await,
            std::future::pending(),
        )
        .await;
}

async fn read_all(
    shared: &Rc<ConnState>,
    socket: &SocketHandle,
    stream: &mut impl AsyncReadRent,
    mut intake: Intake,
) {
    let is_translated = shared.with_client(|client, _| client.dialect().is_translated());
    while !socket.task.is_ending() {
        let outcome = match is_translated {
            true => read_one_old(shared, socket, stream, &mut intake).await,
            false => read_one(shared, socket, stream, &mut intake).await,
        };
        if let Err(error) = outcome {
            shared.read_tcp_counters(socket);
            socket.task.fail(ConnFailure::Lost(error.to_string()));
        }
    }
}

async fn read_one(
    shared: &Rc<ConnState>,
    socket: &SocketHandle,
    stream: &mut impl AsyncReadRent,
    intake: &mut Intake,
) -> io::Result<()> {
    let id = socket.id;
    let header = intake.header(stream).await?;
    let progress = |_| shared.with_client(|client, now| client.handle_body_progress(now, id));
    let body = shared.with_client(|client, now| client.handle_header(now, id, &header));
    let body_len = match body {
        BodyAction::Read(len) | BodyAction::Discard(len) => len,
        BodyAction::Start { read, discard } => read + discard,
        BodyAction::None => 0,
    };
    shared.count_frame(socket, header.len() + body_len);
    shared.report_round_trip(socket);
    match body {
        BodyAction::Read(len)
            if len > PIECE
                && shared.verifies_polls_on_arrival.get()
                && let Some(at) =
                    shared.with_client(|client, _| client.first_record_position(id)) =>
        {
            let (body, scanned) =
                read_and_verify_poll_body(stream, intake, at..len, progress).await?;
            let scanned = scanned.map(Box::new);
            shared.with_client(|client, now| {
                client.handle_verified_poll_body(now, id, body, scanned)
            });
        }
        BodyAction::Read(len) => {
            let body = intake.body(stream, len, progress).await?;
            shared.with_client(|client, now| client.handle_body(now, id, body.into()));
        }
        BodyAction::Start { read, discard } => {
            let body = intake.body(stream, read, progress).await?;
            shared.with_client(|client, now| client.handle_body(now, id, body.into()));
            intake.discard(stream, discard, progress).await?;
        }
        BodyAction::Discard(len) => intake.discard(stream, len, progress).await?,
        BodyAction::None => {}
    }
    Ok(())
}

/// Like [`read_one`], for Iggy 0.8.
async fn read_one_old(
    shared: &Rc<ConnState>,
    socket: &SocketHandle,
    stream: &mut impl AsyncReadRent,
    intake: &mut Intake,
) -> io::Result<()> {
    let id = socket.id;
    let head = intake.old_head(stream).await?;
    let progress = |_| shared.with_client(|client, now| client.handle_body_progress(now, id));
    let body = shared.with_client(|client, now| client.handle_old_head(now, id, head));
    shared.count_frame(socket, v08::HEAD_LEN + head.body_len as usize);
    shared.report_round_trip(socket);
    match body {
        BodyAction::Read(len) => {
            let body = intake.body(stream, len, progress).await?;
            shared.with_client(|client, now| client.handle_old_body(now, id, body.into()));
        }
        BodyAction::Discard(len) => intake.discard(stream, len, progress).await?,
        // Only a long poll is read in part, and this server has none.
        BodyAction::Start { .. } | BodyAction::None => {}
    }
    Ok(())
}

/// Reads the body of a poll reply, and verifies the records in the byte range `records` as they
/// arrive. If a record is invalid, no scan is returned: the feed then scans the reply itself and
/// reports the error.
async fn read_and_verify_poll_body(
    stream: &mut impl AsyncReadRent,
    intake: &mut Intake,
    records: Range<usize>,
    progress: impl Fn(usize),
) -> io::Result<(Bytes, Option<Scanned>)> {
    let mut scan = Some(Scan::new(records.len(), Verify::Full));
    let advance = |read, body: &[u8]| {
        progress(read);
        scan.take_if(|scan| scan.advance(body.get(records.start..).unwrap_or_default()).is_err());
    };
    let buffer = Vec::with_capacity(records.end);
    let body =
        Bytes::from(intake.body_in_pieces(stream, buffer, records.end, PIECE, advance).await?);
    let scanned = scan.map(|scan| Scanned { records: body.slice(records), scan });
    Ok((body, scanned))
}

async fn write_all(shared: &Rc<ConnState>, socket: &SocketHandle, stream: &mut StreamWriter<'_>) {
    let SocketHandle { id, task, unsent_frames: unsent, .. } = socket;
    let mut batch = WriteBatch::default();
    while !task.is_ending() {
        let is_new = batch.is_empty();
        batch.fill_from(&mut unsent.borrow_mut());
        if batch.is_empty() {
            batch = WriteBatch::default();
            duplex::until(|| !unsent.borrow().is_empty() || task.is_ending()).await;
            continue;
        }
        if is_new && let Some((fd, choice)) = task.fd().zip(stream.congestion.as_mut()) {
            tcp::adapt_congestion_control(fd, choice, batch.unwritten_bytes() as u64);
        }
        shared.with_client(|client, now| {
            batch.numbers().for_each(|number| client.handle_written(now, *id, number, false));
        });
        let (written, back) = write_some(stream, batch).await;
        batch = back;
        match written {
            Ok(bytes) => shared.with_client(|client, now| {
                batch.advance(bytes, |number| client.handle_written(now, *id, number, true));
            }),
            Err(error) => task.fail(ConnFailure::Lost(error.to_string())),
        }
        if let Some(fd) = task.fd().filter(|_| !batch.is_empty() && !task.is_ending()) {
            socket.window_meter.borrow_mut().iter_mut().for_each(WindowMeter::handle_partial_write);
            tcp::await_room_in_send_buffer(fd).await;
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

/// Writes as much of `batch` as the socket takes in one call. Writing nothing counts as an error.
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
