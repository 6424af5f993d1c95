//! Tells systemd about the daemon: ready, a status line, watchdog pings, stopping (`sd_notify`).
//!
//! The control thread calls [`Notifier::update`] after each publication of status, so the pings
//! end when a shard is stuck, by the rule of `/livez`, and when the control thread itself is.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use sd_notify::NotifyState;

use crate::admin::overview::Overview;
use crate::status::Status;
use crate::time::{Millis, Now};

/// The module that log lines name. Operators select it in `log_level`, so it must not change.
const LOG_TARGET: &str = "tidegate::cli::notify";

/// Pings within one watchdog timeout. The margin covers the time between two publications.
const PINGS_PER_TIMEOUT: u32 = 4;

/// The connection to the service manager. A message that cannot be sent is tried again later.
pub(crate) struct Notifier {
    /// Does not block. `sd_notify::notify` would, for as long as the manager does not read.
    socket: UnixDatagram,
    manager: SocketAddr,
    /// `None` without a watchdog.
    ping_interval: Option<Duration>,
    sent: SentNotifications,
    has_warned: bool,
}

/// The state of the process, as the manager should know it.
pub(crate) struct ProcessHealth {
    /// The line in `systemctl status`.
    pub status: String,
    pub is_ready: bool,
    /// No shard is stuck.
    pub is_live: bool,
    pub is_stopping: bool,
}

/// What the manager has been told.
#[derive(Clone, Default)]
struct SentNotifications {
    ready: bool,
    stopping: bool,
    status: String,
    pinged_at: Option<Millis>,
}

impl Notifier {
    /// `None` unless `NOTIFY_SOCKET` holds a usable address.
    pub fn from_environment() -> Option<Notifier> {
        let name = std::env::var_os("NOTIFY_SOCKET")?;
        Notifier::open(&name).inspect_err(warn).ok()
    }

    fn open(name: &OsStr) -> io::Result<Notifier> {
        let manager = match name.as_bytes().strip_prefix(b"@") {
            Some(name) => SocketAddr::from_abstract_name(name)?,
            None => SocketAddr::from_pathname(name)?,
        };
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true)?;
        let ping_interval = sd_notify::watchdog_enabled().map(|it| it / PINGS_PER_TIMEOUT);
        let sent = SentNotifications::default();
        Ok(Notifier { socket, manager, ping_interval, sent, has_warned: false })
    }

    /// Reports a daemon. It is ready once every shard has reported, whether or not any server is
    /// reachable.
    pub fn update(&mut self, view: &Overview, now: Now, is_stopping: bool) {
        let stuck = view.shards.iter().find(|it| !it.is_live(now.mono)).map(|it| it.number);
        let status = match view.hung_disk(now.mono) {
            Some(wait) => format!("the disk of {} does not answer", wait.state_dir),
            None => status_line(view, stuck),
        };
        let is_ready = view.shards.iter().all(|shard| shard.latest.is_some());
        self.report(
            ProcessHealth { status, is_ready, is_live: stuck.is_none(), is_stopping },
            now.mono,
        );
    }

    /// Sends what has changed, and a ping if one is due.
    pub fn report(&mut self, health: ProcessHealth, now: Millis) {
        let ProcessHealth { status, is_ready, is_live, is_stopping } = health;
        let mut next = self.sent.clone();
        let mut states = Vec::new();
        if !next.ready && !is_stopping && is_ready {
            next.ready = true;
            states.push(NotifyState::Ready);
        }
        if !next.stopping && is_stopping {
            next.stopping = true;
            states.push(NotifyState::Stopping);
        }
        if next.status != status {
            next.status.clone_from(&status);
            states.push(NotifyState::Status(&status));
        }
        let is_due = |interval| next.pinged_at.is_none_or(|at| now.since(at) >= interval);
        if is_live && self.ping_interval.is_some_and(is_due) {
            next.pinged_at = Some(now);
            states.push(NotifyState::Watchdog);
        }
        if states.is_empty() {
            return;
        }
        let message = states.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n");
        match self.socket.send_to_addr(message.as_bytes(), &self.manager) {
            Ok(_) => (self.sent, self.has_warned) = (next, false),
            Err(_) if self.has_warned => {}
            Err(error) => {
                self.has_warned = true;
                warn(&error);
            }
        }
    }
}

fn warn(error: &io::Error) {
    tracing::warn!(
        target: LOG_TARGET,
        %error, "the service manager at NOTIFY_SOCKET cannot be notified"
    );
}

/// The line in `systemctl status`: `sources: 2 Running, 1 Degraded (orders: upstream_unreachable)`.
fn status_line(view: &Overview, stuck_shard: Option<u16>) -> String {
    if let Some(shard) = stuck_shard {
        return format!("shard {shard} is stuck");
    }
    let mut by_status = BTreeMap::new();
    for source in &view.sources {
        by_status.entry(source.condition.status).or_insert((0, source)).0 += 1;
    }
    let counts = by_status.into_iter().map(|(status, (count, first))| {
        let name = status.as_str();
        let key = &first.info.key;
        let reason = first.condition.reason;
        match status {
            Status::Degraded | Status::Error => format!("{count} {name} ({key}: {reason})"),
            _ => format!("{count} {name}"),
        }
    });
    format!("sources: {}", counts.collect::<Vec<_>>().join(", "))
}
