//! Simulates a long-distance link for `bench relay`. Two network namespaces stand for the two
//! sites, and real packets between them are delayed, queued and dropped. Neither namespace has a
//! route to anywhere else. The *copier* is the daemon, or the program that it is compared with.
//!
//! ```text
//! near site: the copier, a near server ── TUN ── line ── TUN ── far site: a far server
//! ```
#![allow(clippy::disallowed_methods)] // sockets, kernel settings and the clock

mod downloads;
mod forwarder;
mod line;
mod loss;
mod meter;
mod netns;

use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use clap::builder::Resettable;
use clap::{Arg, Args, ValueEnum};
use serde_json::{Value, json};
use socket2::SockRef;

pub(super) use self::forwarder::Forwarder;
use self::line::LineThread;
pub(super) use self::meter::{LinkUse, Meter};
use self::netns::{Namespace, create_tun};
use crate::bench::error::BenchError;
use crate::bench::figures::rounded;
use crate::bench::{flags, name_of};

/// The addresses of the two ends. They are private, so that the daemon logs in without TLS.
const NEAR: Ipv4Addr = Ipv4Addr::new(10, 198, 0, 1);
pub(super) const FAR: Ipv4Addr = Ipv4Addr::new(10, 198, 0, 2);
/// The share of a full packet that is not IP and TCP headers.
const PAYLOAD_SHARE: f64 = 1_448.0 / 1_500.0;
/// By default the queue holds one round trip of packets, as routers commonly do, and at least this.
const SHORTEST_QUEUE_MILLIS: u64 = 20;
/// The TCP buffers of both ends are those of a stock Debian 12, whatever the host has.
const TCP_BUFFERS: [(&str, &str); 2] =
    [("tcp_rmem", "4096 131072 6291456"), ("tcp_wmem", "4096 16384 4194304")];
const DEVICE: &str = "link0";
/// The round trip is measured as the shortest of this many handshakes.
const HANDSHAKES: usize = 3;
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(30);

/// The ids of the arguments in [`LinkOptions`].
pub(super) const LINK_FLAGS: [&str; 8] = [
    "link_round_trip",
    "link_loss",
    "link_rate",
    "link_jitter",
    "link_queue",
    "link_downloads",
    "link_far",
    "link_congestion",
];

/// The link's arguments.
#[derive(Clone, Copy, Debug, Default, Args)]
pub(crate) struct LinkOptions {
    /// Put a server behind a link with this round trip
    #[arg(long, value_name = "MS", group = "linked", conflicts_with = "round_trip",
          value_parser = flags::millis(1..=1_000))]
    pub link_round_trip: Option<u64>,
    /// TCP segments lost in each direction
    #[arg(long, value_name = "PERCENT", default_value_t = 0.0, requires = "link_round_trip",
          conflicts_with = "round_trip", value_parser = percent)]
    pub link_loss: f64,
    /// Limit each direction, in Mbit/s or with a unit as in 64kbit
    #[arg(long, value_name = "RATE", requires = "link_round_trip", conflicts_with = "round_trip",
          value_parser = bit_rate)]
    pub link_rate: Option<u64>,
    /// Most extra delay in each direction
    #[arg(long, value_name = "MS", default_value_t = 0, requires = "link_round_trip",
          conflicts_with = "round_trip", allow_negative_numbers = true,
          value_parser = flags::advised_millis(0..=1_000, "omit the flag for a steady delay"))]
    pub link_jitter: u64,
    /// Longest wait in the queue; by default one round trip
    #[arg(long, value_name = "MS", requires = "link_rate", conflicts_with = "round_trip",
          allow_negative_numbers = true,
          value_parser = flags::advised_millis(1..=1_000, "omit the flag for one round trip"))]
    pub link_queue: Option<u64>,
    /// Bulk downloads that share a link with a rate
    #[arg(long, value_name = "N", default_value_t = 0, requires = "link_rate",
          conflicts_with = "round_trip", allow_negative_numbers = true,
          value_parser = download_count)]
    pub link_downloads: u32,
    /// The server behind the link: up or down
    #[arg(
        long,
        value_name = "SIDE",
        value_enum,
        hide_possible_values = true,
        ignore_case = true,
        default_value_t,
        requires = "link_round_trip",
        conflicts_with = "round_trip"
    )]
    pub link_far: Far,
    /// Congestion control at both ends
    #[arg(
        long,
        value_name = "NAME",
        value_enum,
        ignore_case = true,
        default_value_t,
        requires = "linked"
    )]
    pub link_congestion: Congestion,
}

/// `--link-far`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Far {
    /// Upstream
    #[default]
    Up,
    /// The destination
    Down,
}

/// `--link-congestion`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Congestion {
    #[default]
    Cubic,
    Bbr,
    Reno,
}

/// The properties of a link.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Path {
    pub round_trip_millis: u64,
    pub loss_percent: f64,
    pub far: Far,
    /// The limit of each direction, if it has one.
    pub bits_per_second: Option<u64>,
    /// The most delay that each direction adds to its half of the round trip.
    pub jitter_millis: u64,
    /// The longest wait in the queue, if it differs from the default.
    pub queue_millis: Option<u64>,
    /// The number of bulk downloads beside each run.
    pub downloads: u32,
}

/// The place of a server or of the copier.
#[derive(Clone, Debug)]
pub(super) struct Site {
    pub namespace: Namespace,
    /// The address at which the copier reaches a server there.
    pub address: Ipv4Addr,
}

/// A link that carries packets until it is dropped.
pub(super) struct EmulatedLink {
    pub path: Path,
    pub near: Site,
    far: Site,
    /// The path, and what the kernel runs it with, for reports.
    pub conditions: Value,
    line: LineThread,
}

impl LinkOptions {
    /// Adapts an argument to a benchmark that usually has a link, by default of 80 ms and
    /// 100 Mbit/s. No flag of the link then depends on another. Other arguments stay as they are.
    pub(super) fn with_usual_link(arg: Arg) -> Arg {
        let arg = match arg.get_id().as_str() {
            "link_round_trip" => arg.default_value("80"),
            "link_rate" => arg.default_value("100"),
            id if id.starts_with("link_") => arg,
            _ => return arg,
        };
        arg.requires(Resettable::Reset).conflicts_with(Resettable::Reset)
    }

    pub(super) fn path(self) -> Option<Path> {
        Some(Path {
            round_trip_millis: self.link_round_trip?,
            loss_percent: self.link_loss,
            far: self.link_far,
            bits_per_second: self.link_rate,
            jitter_millis: self.link_jitter,
            queue_millis: self.link_queue,
            downloads: self.link_downloads,
        })
    }
}

impl Path {
    /// A path that only delays its packets.
    pub const fn new(round_trip_millis: u64, far: Far) -> Path {
        Path {
            round_trip_millis,
            loss_percent: 0.0,
            far,
            bits_per_second: None,
            jitter_millis: 0,
            queue_millis: None,
            downloads: 0,
        }
    }

    /// The longest wait in the queue. Only a link with a rate has one.
    fn longest_wait_millis(self) -> Option<u64> {
        let usual = self.round_trip_millis.max(SHORTEST_QUEUE_MILLIS);
        self.bits_per_second.map(|_| self.queue_millis.unwrap_or(usual))
    }

    /// The most bytes of TCP payload that a link with a rate carries in a second.
    pub fn payload_rate(self) -> Option<f64> {
        self.bits_per_second.map(|bits| bits as f64 / 8.0 * PAYLOAD_SHARE)
    }
}

impl EmulatedLink {
    /// The first call must precede the process's other threads: see [`Namespace::create`].
    pub fn open(path: Path, congestion: Congestion) -> Result<EmulatedLink, BenchError> {
        EmulatedLink::build(path, congestion).map_err(BenchError::machine("cannot set up a link"))
    }

    fn build(path: Path, congestion: Congestion) -> io::Result<EmulatedLink> {
        let congestion = name_of(congestion).unwrap_or_default();
        let (near, near_device) = create_end(NEAR, FAR, &congestion)?;
        let (far, far_device) = create_end(FAR, NEAR, &congestion)?;
        let line = LineThread::start([near_device, far_device], path)?;
        let listener = far.run(|| TcpListener::bind((FAR, 0)))?;
        let mut conditions = near.run(|| probe(&listener))?;
        conditions["round_trip_ms"] = path.round_trip_millis.into();
        conditions["loss_percent"] = path.loss_percent.into();
        conditions["bits_per_second"] = path.bits_per_second.into();
        conditions["jitter_ms"] = path.jitter_millis.into();
        conditions["queue_ms"] = path.longest_wait_millis().into();
        conditions["downloads"] = path.downloads.into();
        // These limit the buffers that a program requests. A namespace cannot have its own.
        for name in ["rmem_max", "wmem_max"] {
            conditions[name] = sysctl(&format!("core/{name}")).into();
        }
        conditions["far"] = name_of(path.far).into();
        let near = Site { namespace: near, address: Ipv4Addr::LOCALHOST };
        let far = Site { namespace: far, address: FAR };
        Ok(EmulatedLink { path, near, far, conditions, line })
    }

    /// The site of that server.
    pub fn site(&self, server: Far) -> &Site {
        if server == self.path.far { &self.far } else { &self.near }
    }

    /// The bytes of all IP packets that have crossed the link so far, in both directions.
    pub fn carried_bytes(&self) -> u64 {
        self.line.carried_bytes()
    }
}

/// A namespace whose only route leads to `other`, and the device on that route.
fn create_end(own: Ipv4Addr, other: Ipv4Addr, congestion: &str) -> io::Result<(Namespace, File)> {
    let namespace = Namespace::create().map_err(advised(
        "the kernel refuses a network namespace",
        "run as root, or allow unprivileged user namespaces (the sysctls user.max_user_namespaces, \
         user.max_net_namespaces and kernel.apparmor_restrict_unprivileged_userns); a container \
         needs --privileged",
    ))?;
    let device = namespace.run(|| {
        let device = create_tun(DEVICE).map_err(advised(
            "the kernel refuses a TUN device",
            "load the module tun, and give this user access to /dev/net/tun",
        ))?;
        ip("link set lo up")?;
        ip(&format!("address add {own}/32 dev {DEVICE}"))?;
        ip(&format!("link set {DEVICE} txqueuelen 10000 up"))?;
        // Unlike the namespace's sysctl, a route takes any algorithm that the kernel has.
        ip(&format!("route add {other} dev {DEVICE} congctl {congestion}"))?;
        // No run may profit or suffer from what TCP has learnt in the one before.
        for (name, value) in [("tcp_no_metrics_save", "1")].into_iter().chain(TCP_BUFFERS) {
            fs::write(format!("/proc/sys/net/ipv4/{name}"), value).map_err(advised(
                "the kernel refuses a sysctl of net.ipv4 in the new namespace",
                "/proc/sys must be writable",
            ))?;
        }
        Ok(device)
    })?;
    Ok((namespace, device))
}

/// Runs the program `ip` in this thread's namespace.
fn ip(arguments: &str) -> io::Result<()> {
    let path = format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default());
    let output = Command::new("ip").args(arguments.split(' ')).env("PATH", path).output();
    let output = output.map_err(advised("cannot run the program ip", "install iproute2"))?;
    if output.status.success() {
        return Ok(());
    }
    let words = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("`ip {arguments}` failed: {}", words.trim())))
}

/// Connects across the link, and reads what the kernel applies to such a connection.
fn probe(listener: &TcpListener) -> io::Result<Value> {
    let mut round_trip = Duration::MAX;
    let mut congestion = Vec::new();
    for _ in 0..HANDSHAKES {
        let begun = Instant::now();
        let stream = TcpStream::connect_timeout(&listener.local_addr()?, HANDSHAKE_LIMIT)?;
        round_trip = round_trip.min(begun.elapsed());
        congestion = SockRef::from(&stream).tcp_congestion()?;
    }
    Ok(json!({
        "measured_round_trip_ms": rounded(round_trip.as_secs_f64() * 1e3),
        "congestion_control": String::from_utf8_lossy(&congestion).trim_end_matches('\0'),
        "tcp_available_congestion_control": sysctl("ipv4/tcp_available_congestion_control"),
        "tcp_rmem": sysctl("ipv4/tcp_rmem"),
        "tcp_wmem": sysctl("ipv4/tcp_wmem"),
    }))
}

/// Reads a setting below `/proc/sys/net`, as this thread's namespace has it.
fn sysctl(name: &str) -> Option<String> {
    let text = fs::read_to_string(format!("/proc/sys/net/{name}")).ok()?;
    Some(text.split_whitespace().collect::<Vec<_>>().join(" "))
}

fn advised(what: &'static str, advice: &'static str) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::other(format!("{what} ({error}); {advice}"))
}

fn percent(text: &str) -> Result<f64, &'static str> {
    let number = text.trim_end_matches(['%', ' ']).parse().ok();
    number.filter(|it| (0.0..=10.0).contains(it)).ok_or("expected 0 to 10 percent, such as 0.01")
}

fn download_count(text: &str) -> Result<u32, &'static str> {
    let count = text.parse().ok().filter(|count| *count <= 16);
    count.ok_or("expected 0 to 16 downloads; write a whole number, such as 1")
}

/// Bits per second, from a text such as `100`, `2.5Mbit` or `256 kbit/s`.
fn bit_rate(text: &str) -> Result<u64, &'static str> {
    let text = text.to_ascii_lowercase();
    let text = text.strip_suffix("/s").unwrap_or(&text);
    let units = [("kbit", 1e3), ("mbit", 1e6), ("gbit", 1e9), ("", 1e6)];
    let bits = units.into_iter().find_map(|(unit, factor)| {
        Some(text.strip_suffix(unit)?.trim().parse::<f64>().ok()? * factor)
    });
    let bits = bits.filter(|bits| (64e3..=100e9).contains(bits));
    bits.map(|bits| bits.round() as u64).ok_or("expected 64kbit to 100Gbit, such as 100Mbit")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_in_bits_and_within_its_range() {
        let rates = ["100", "2.5Mbit", "256 kbit/s", "1GBIT"].map(|text| bit_rate(text).unwrap());
        assert_eq!(rates, [100_000_000, 2_500_000, 256_000, 1_000_000_000]);
        for text in ["", "0", "-1", "NaN", "inf", "63kbit", "101Gbit", "100MB", "Mbit"] {
            assert!(bit_rate(text).is_err(), "{text}");
        }
    }
}
