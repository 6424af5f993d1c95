//! Runs a source plug-in of Iggy's connectors runtime, which polls on threads of its own.
//!
//! Most of these plug-ins ignore a nack, and they nack themselves 30 s after their callback has
//! returned. So the callback waits until the batch is durable, and the main thread acks it. The
//! only nack is the one at the end of the process.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded};
use libloading::Library;

use super::{Adapter, copy, encode};
use crate::ingest::plugin::wire;
use crate::plugin_abi::{Mode, Reply, Request};

type LogFn = unsafe extern "C" fn(u8, *const u8, usize, *const u8, usize);
type SendFn = unsafe extern "C" fn(u32, u64, *const u8, usize) -> i32;
type OpenFn = unsafe extern "C" fn(u32, *const u8, usize, *const u8, usize, LogFn) -> i32;
type HandleFn = unsafe extern "C" fn(u32, SendFn) -> i32;
type ResultFn = unsafe extern "C" fn(u32, u64, u8) -> i32;
type CloseFn = unsafe extern "C" fn(u32) -> i32;
type RegisterFn = unsafe extern "C" fn(u32, extern "C" fn(u32, u8)) -> i32;

/// The id of the only instance in this process.
const ID: u32 = 1;
const ACK: u8 = 0;
/// How long a poll waits for a batch, at most.
const POLL_WAIT: Duration = Duration::from_millis(250);

/// What the plug-in's threads tell the main thread.
enum Event {
    Batch(Pending, Vec<u8>),
    Stopped(u8),
}

/// A batch whose callback waits. Dropping this is a nack.
struct Pending {
    id: u64,
    release: Sender<()>,
}

static EVENTS: LazyLock<(Sender<Event>, Receiver<Event>)> = LazyLock::new(|| bounded(2));

unsafe extern "C" fn send(_: u32, id: u64, bytes: *const u8, len: usize) -> i32 {
    let (release, released) = bounded(1);
    // SAFETY: the ABI requires `len` bytes.
    let event = Event::Batch(Pending { id, release }, unsafe { copy(bytes, len) });
    i32::from(EVENTS.0.send(event).is_err() || released.recv().is_err())
}

extern "C" fn stopped(_: u32, reason: u8) {
    // The channel's receiver is static.
    let _ = EVENTS.0.send(Event::Stopped(reason));
}

unsafe extern "C" fn log(level: u8, from: *const u8, from_len: usize, text: *const u8, len: usize) {
    // SAFETY: the ABI requires these lengths.
    let (from, text) = unsafe { (copy(from, from_len), copy(text, len)) };
    let plugin = String::from_utf8_lossy(&from);
    let text = String::from_utf8_lossy(&text);
    match level {
        0 | 1 => tracing::debug!(%plugin, "{text}"),
        2 => tracing::info!(%plugin, "{text}"),
        3 => tracing::warn!(%plugin, "{text}"),
        _ => tracing::error!(%plugin, "{text}"),
    }
}

struct Iggy {
    open: OpenFn,
    handle: HandleFn,
    result: ResultFn,
    close: CloseFn,
    /// Only later releases have it.
    register_stop: Option<RegisterFn>,
    idle_timeout: Option<Duration>,
    is_open: bool,
    /// The newest state that the daemon has.
    state: Option<Vec<u8>>,
    pending: Option<Pending>,
    /// Since when the daemon has polled without a batch.
    silent_since: Option<Instant>,
}

pub(super) fn adapter(
    library: &'static Library,
    idle_timeout: Option<Duration>,
) -> Result<Adapter, libloading::Error> {
    // SAFETY: the symbol table has shown the generation that has these signatures.
    let mut plugin = unsafe {
        let register_stop = library.get::<RegisterFn>("iggy_source_register_stop_callback");
        Iggy {
            open: *library.get::<OpenFn>("iggy_source_open")?,
            handle: *library.get::<HandleFn>("iggy_source_handle_v2")?,
            result: *library.get::<ResultFn>("iggy_source_batch_result")?,
            close: *library.get::<CloseFn>("iggy_source_close")?,
            register_stop: register_stop.ok().map(|symbol| *symbol),
            idle_timeout,
            is_open: false,
            state: None,
            pending: None,
            silent_since: None,
        }
    };
    Ok(Box::new(move |request: &[u8]| {
        encode(&match postcard::from_bytes::<Request>(request) {
            Ok(Request::Mode(_)) => Reply::Mode(Mode::Opaque),
            Ok(Request::Open(config, state)) => plugin.open(&config, state),
            Ok(Request::Poll) => plugin.poll(),
            Ok(Request::Commit(_)) => plugin.ack(),
            Ok(Request::Close) => plugin.close(),
            _ => Reply::Fatal("Iggy's plug-ins have no such call".into()),
        })
    }))
}

impl Iggy {
    fn open(&mut self, config: &str, state: Option<Vec<u8>>) -> Reply {
        let (saved, len) =
            state.as_ref().map_or((std::ptr::null(), 0), |it| (it.as_ptr(), it.len()));
        // SAFETY: the configuration and the state outlive the call.
        let code = unsafe { (self.open)(ID, config.as_ptr(), config.len(), saved, len, log) };
        self.is_open = code >= 0;
        self.state = state;
        match code {
            0 => {}
            ..0 => return Reply::Fatal("the plug-in refuses plugin_config; see the log".into()),
            _ => return Reply::Failed("the plug-in cannot open its upstream; see the log".into()),
        }
        // SAFETY: the instance is open, and the callbacks are static.
        let code = unsafe {
            if let Some(register) = self.register_stop {
                register(ID, stopped);
            }
            (self.handle)(ID, send)
        };
        match code {
            0 => Reply::Done,
            _ => Reply::Fatal(format!("iggy_source_handle_v2 returned {code}, expected 0")),
        }
    }

    fn poll(&mut self) -> Reply {
        let since = *self.silent_since.get_or_insert_with(Instant::now);
        let (pending, bytes) = match EVENTS.1.recv_timeout(POLL_WAIT) {
            Ok(Event::Batch(pending, bytes)) => (pending, bytes),
            Ok(Event::Stopped(why)) => {
                return Reply::Fatal(format!("the plug-in has stopped polling, for reason {why}"));
            }
            Err(_) if self.idle_timeout.is_some_and(|limit| since.elapsed() > limit) => {
                return Reply::Fatal("the plug-in has sent no batch within idle_timeout".into());
            }
            Err(_) => return Reply::Done,
        };
        self.pending = Some(pending);
        self.silent_since = None;
        let (messages, state) = match wire::iggy_batch(&bytes) {
            Ok(batch) => batch,
            Err(why) => return Reply::Fatal(format!("the plug-in's batch is refused: {why}")),
        };
        if messages.is_empty() && (state.is_none() || state == self.state) {
            // There is nothing to send or to save.
            return self.ack();
        }
        self.state = state.clone().or(self.state.take());
        Reply::Batch(messages, state)
    }

    fn ack(&mut self) -> Reply {
        let Some(Pending { id, release }) = self.pending.take() else { return Reply::Done };
        // The commit may need the thread that waits in the callback.
        let _ = release.send(());
        // SAFETY: no pointers, and this thread is not inside a callback.
        match unsafe { (self.result)(ID, id, ACK) } {
            0 => Reply::Done,
            code => Reply::Failed(format!("iggy_source_batch_result returned {code}, expected 0")),
        }
    }

    fn close(&mut self) -> Reply {
        self.pending = None;
        // The plug-in's `close` waits for its polling task, which may be blocked in our callback.
        // Discarding all further events releases it.
        std::thread::spawn(|| EVENTS.1.iter().for_each(drop));
        if std::mem::take(&mut self.is_open) {
            // SAFETY: no pointers, and this thread is not inside a callback.
            unsafe { (self.close)(ID) };
        }
        Reply::Done
    }
}
