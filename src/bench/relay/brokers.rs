//! Sets up the two ends of a mirror benchmark: an upstream topic that is filled once, and a new
//! empty destination topic for every run. They are either on loopback brokers in this process or on
//! real servers.
#![allow(clippy::disallowed_methods)] // reads the clock

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;

use super::certificate::BenchCertificate;
use super::direct_access::DirectAccess;
use super::link::{EmulatedLink, Far, Forwarder, Site};
use super::payloads::{MESSAGE_HEADER, Payloads, RECORD_HEADER};
use super::real::{
    ClockSkew, Cluster, ClusterClient, ClusterPair, FileSettings, Origin, OwnStream, UPSTREAM,
};
use crate::bench::client::ServerLogin;
use crate::bench::drain::now;
use crate::bench::error::BenchError;
use crate::bench::plain_message;
use crate::bench::wait::ConditionWaiter;
use crate::config::access::TlsPlan;
use crate::config::selection::BENCH_STREAM_PREFIX;
use crate::loopback::{
    Acked, Arrival, Fault, Message, Scope, Server, ServerOptions, ServerVersion, Times,
};

/// The memory limit for a topic in this process whose records are small or all different.
pub(super) const MOST_BYTES: u64 = 6 << 30;

/// The layout of the upstream topic.
#[derive(Clone, Debug)]
pub struct Shape {
    /// Payload bytes of a message.
    pub size: u32,
    /// Messages of a record.
    pub record: u32,
    /// Partitions of the topic.
    pub partitions: u32,
}

/// The kind of the built-in brokers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Args)]
pub(crate) struct Brokers {
    /// Iggy release of the built-in brokers: 0.9 or 0.10
    #[arg(long, value_name = "VERSION", value_enum, default_value_t, hide_possible_values = true)]
    pub server_version: ServerVersion,
}

/// The upstream topic, filled.
pub struct Upstream {
    pub(crate) brokers: Brokers,
    stream: String,
    shape: Shape,
    /// The number of topics of that shape.
    topics: u32,
    /// `None` if every record is the same.
    payloads: Option<Payloads>,
    /// Records of each partition.
    records: Vec<u64>,
    end: BrokerPair,
    /// Delay added to the replies of loopback brokers.
    round_trip: Duration,
    /// Present if the loopback brokers serve TLS.
    certificate: Option<BenchCertificate>,
    /// Dropped last, so that the brokers can close their connections.
    link: Option<Arc<EmulatedLink>>,
}

#[allow(clippy::large_enum_variant, reason = "one per benchmark")]
enum BrokerPair {
    Loopback(Server),
    Real {
        up: Arc<OwnStream>,
        down: Arc<OwnStream>,
        /// How the copier reaches the clusters. With a link, that is through the forwarders.
        dialled: Origin,
        _forwarders: Vec<Forwarder>,
    },
}

/// An empty topic to copy to.
pub struct Destination {
    topic: String,
    end: DestinationEnd,
    /// How a client reaches a loopback broker.
    tls: Option<TlsPlan>,
}

#[allow(clippy::large_enum_variant, reason = "one per run")]
enum DestinationEnd {
    Loopback(Server),
    Real {
        stream: Arc<OwnStream>,
        dialled: Origin,
        /// The topics that are deleted after the run, before their stream is.
        discarded: Vec<String>,
        partitions: u32,
    },
}

impl BrokerPair {
    fn real(
        clusters: ClusterPair,
        stream: &str,
        link: Option<&EmulatedLink>,
    ) -> Result<BrokerPair, BenchError> {
        let mut dialled = clusters.origin.clone();
        let mut forwarders = Vec::new();
        if let (Some(link), Origin::Flags(logins)) = (link, &mut dialled) {
            for (side, login) in [Far::Up, Far::Down].into_iter().zip(logins.iter_mut()) {
                let forwarder = Forwarder::start(link.site(side), login);
                let forwarder = forwarder.map_err(BenchError::machine("a forwarder"))?;
                *login = forwarder.endpoint.clone();
                forwarders.push(forwarder);
            }
        }
        let [up, down] = OwnStream::create_pair(&clusters, stream)?;
        Ok(BrokerPair::Real { up, down, dialled, _forwarders: forwarders })
    }
}

impl Shape {
    /// Bytes of one record as a server stores it.
    pub fn record_bytes(&self) -> u64 {
        RECORD_HEADER + u64::from(self.record) * (u64::from(MESSAGE_HEADER) + u64::from(self.size))
    }
}

impl Upstream {
    /// Name of the upstream topic.
    pub const TOPIC: &str = "messages";

    /// Opens an upstream on a built-in broker without delay.
    pub(crate) fn open_on(brokers: Brokers, shape: Shape) -> Result<Upstream, BenchError> {
        Upstream::open_across(None, brokers, shape, None, Duration::ZERO)
    }

    /// Starts a broker, or connects to the servers, and creates the topic. With a link, the servers
    /// are at its sites.
    pub(super) fn open_across(
        link: Option<Arc<EmulatedLink>>,
        brokers: Brokers,
        shape: Shape,
        real: Option<ClusterPair>,
        round_trip: Duration,
    ) -> Result<Upstream, BenchError> {
        let stream = format!("{BENCH_STREAM_PREFIX}{:016x}", fastrand::u64(..));
        let end = match real {
            Some(clusters) => BrokerPair::real(clusters, &stream, link.as_deref())?,
            None => {
                let site = link.as_ref().map(|link| link.site(Far::Up));
                BrokerPair::Loopback(start(brokers, round_trip, site, false)?)
            }
        };
        let records = vec![0; shape.partitions as usize];
        let upstream = Upstream {
            brokers,
            stream,
            shape,
            topics: 0,
            payloads: None,
            records,
            end,
            round_trip,
            certificate: None,
            link,
        };
        upstream.with_topics(1)
    }

    /// Adds topics of the same shape, until there are this many.
    pub(super) fn with_topics(mut self, topics: u32) -> Result<Upstream, BenchError> {
        let names = Vec::from_iter((self.topics..topics).map(|it| numbered(Upstream::TOPIC, it)));
        self.topics = topics;
        match &self.end {
            BrokerPair::Loopback(broker) => {
                for topic in names {
                    broker.control().create_topic(&self.stream, &topic, self.shape.partitions);
                }
            }
            BrokerPair::Real { up, .. } => {
                up.create_topics(&names, self.shape.partitions)?;
            }
        }
        Ok(self)
    }

    /// Fills the topic with these messages instead of copies of one record.
    pub(super) fn with_payloads(mut self, payloads: Option<Payloads>) -> Upstream {
        self.payloads = payloads;
        self
    }

    /// Makes the loopback brokers of both ends serve TLS, if `is_wanted`.
    pub(super) fn with_tls(mut self, is_wanted: bool) -> Result<Upstream, BenchError> {
        if let (BrokerPair::Loopback(broker), true) = (&self.end, is_wanted) {
            let failed = BenchError::machine("a certificate");
            let made = BenchCertificate::generate().and_then(|it| it.install(broker).map(|()| it));
            self.certificate = Some(made.map_err(failed)?);
        }
        Ok(self)
    }

    fn tls(&self) -> Option<TlsPlan> {
        self.certificate.as_ref().map(|certificate| certificate.trusted.clone())
    }

    /// Each upstream topic with its destination topic.
    pub fn pairs(&self, destination: &Destination) -> Vec<(String, String)> {
        let pair = |number| {
            let to = numbered(destination.topic(), number);
            (numbered(Upstream::TOPIC, number), to)
        };
        (0..self.topics).map(pair).collect()
    }

    /// Appends records evenly until each topic has at least `messages`; returns the number it has.
    pub fn fill(&mut self, messages: u64) -> Result<u64, BenchError> {
        self.fill_at(messages, None)
    }

    /// The same, at no more than a number of messages a second if one is given.
    pub(super) fn fill_at(
        &mut self,
        messages: u64,
        pace: Option<(u32, &ConditionWaiter)>,
    ) -> Result<u64, BenchError> {
        let record = u64::from(self.shape.record);
        let wanted = messages.div_ceil(record);
        let stored = wanted.saturating_mul(self.shape.record_bytes() * u64::from(self.topics));
        let is_stored = self.shape.record_bytes() < 32 << 10 || self.payloads.is_some();
        if is_stored && stored > MOST_BYTES && self.is_loopback() {
            let why = format!("{stored} bytes of small or different records do not fit in memory");
            return Err(BenchError::Refused(why));
        }
        let width = u64::from(self.shape.partitions);
        let repeated = repeated_record(&self.shape);
        let mut access = self.access();
        let begun = Instant::now();
        let mut sent = 0;
        for partition in 0..self.shape.partitions {
            let at = partition as usize;
            let total = wanted / width + u64::from(u64::from(partition) < wanted % width);
            let missing = total.saturating_sub(self.records[at]);
            for topic in (0..self.topics).map(|number| numbered(Upstream::TOPIC, number)) {
                let name = (self.stream.as_str(), topic.as_str(), partition);
                if self.payloads.is_none() && pace.is_none() {
                    access.append_copies(name, &repeated, missing)?;
                    continue;
                }
                for _ in 0..missing {
                    if let Some((rate, waiter)) = pace {
                        let due = Duration::from_secs(sent) / rate;
                        waiter
                            .without_limit()
                            .until("the backlog", || Ok(begun.elapsed() >= due))?;
                    }
                    let fresh =
                        self.payloads.as_mut().map(|it| it.next_record(self.shape.record, now()));
                    access.append(name, fresh.as_ref().unwrap_or(&repeated))?;
                    sent += record;
                }
            }
            self.records[at] += missing;
        }
        access.flush()?;
        Ok(self.messages())
    }

    /// Messages in each topic.
    pub fn messages(&self) -> u64 {
        self.records.iter().sum::<u64>() * u64::from(self.shape.record)
    }

    /// Whether it is a broker in this process.
    pub fn is_loopback(&self) -> bool {
        matches!(self.end, BrokerPair::Loopback(_))
    }

    /// Address and credentials of the server.
    pub fn endpoint(&self) -> ServerLogin {
        match &self.end {
            BrokerPair::Loopback(broker) => {
                ServerLogin { tls: self.tls(), ..ServerLogin::local(broker.address()) }
            }
            BrokerPair::Real { dialled, .. } => login(dialled, Far::Up),
        }
    }

    /// Returns `None` unless the clusters are those of a configuration file.
    pub(super) fn file_settings(&self) -> Option<&FileSettings> {
        let BrokerPair::Real { dialled: Origin::File(file), .. } = &self.end else { return None };
        Some(file)
    }

    pub(super) fn access(&self) -> DirectAccess {
        match &self.end {
            BrokerPair::Loopback(broker) => DirectAccess::BuiltIn(broker.control()),
            BrokerPair::Real { up, .. } => DirectAccess::over(&up.client),
        }
    }

    /// An access that costs even a built-in broker what a producer would.
    pub(super) fn producer(&self) -> Result<DirectAccess, BenchError> {
        if !self.is_loopback() {
            return Ok(self.access());
        }
        let cluster = Cluster::of_login(UPSTREAM, &self.endpoint())?;
        Ok(DirectAccess::over(&self.at_its_site(|| ClusterClient::open(&cluster, None))?))
    }

    /// Measures how far the destination's clock is ahead. Built-in brokers have the same clock.
    pub(super) fn clock_skew(&self) -> Result<Option<ClockSkew>, BenchError> {
        let BrokerPair::Real { up, down, .. } = &self.end else { return Ok(None) };
        ClockSkew::measure(up, down).map(Some)
    }

    /// The round trip of the link, or the delay of the built-in brokers' replies.
    pub(super) fn round_trip(&self) -> Duration {
        let of_link = |link: &EmulatedLink| Duration::from_millis(link.path.round_trip_millis);
        self.link().map_or(self.round_trip, of_link)
    }

    pub(super) fn link(&self) -> Option<&EmulatedLink> {
        self.link.as_deref()
    }

    /// Runs `work` where it reaches a built-in broker without crossing the link.
    pub(crate) fn at_its_site<T: Send>(
        &self,
        work: impl FnOnce() -> Result<T, BenchError> + Send,
    ) -> Result<T, BenchError> {
        let Some(link) = self.link() else { return work() };
        let entered = link.site(Far::Up).namespace.run(|| Ok(work()));
        entered.map_err(BenchError::machine("a network namespace"))?
    }

    /// Stream of both topics.
    pub fn stream(&self) -> &str {
        &self.stream
    }

    /// An empty topic. A built-in broker checks the messages that it receives, and discards them.
    pub fn destination(&self) -> Result<Destination, BenchError> {
        self.open_destination(None, true)
    }

    /// An empty topic whose messages can be read again.
    pub(super) fn storing_destination(&self) -> Result<Destination, BenchError> {
        self.open_destination(None, false)
    }

    /// Empty topics of one partition each, whose names end in `-1` to `-count`.
    pub(super) fn routed_destination(&self, count: u32) -> Result<Destination, BenchError> {
        self.open_destination(Some(count), true)
    }

    fn open_destination(
        &self,
        route_topics: Option<u32>,
        discard: bool,
    ) -> Result<Destination, BenchError> {
        let topic = format!("copy-{:08x}", fastrand::u32(..));
        let (numbers, partitions) = match route_topics {
            Some(count) => (1..count + 1, 1),
            None => (0..self.topics, self.shape.partitions),
        };
        let names = Vec::from_iter(numbers.map(|number| numbered(&topic, number)));
        let end = match &self.end {
            BrokerPair::Real { down, dialled, .. } => {
                match route_topics {
                    Some(_) => down.create_routed_topics(&names)?,
                    None => down.create_topics(&names, partitions)?,
                }
                let discarded = if discard { names } else { Vec::new() };
                DestinationEnd::Real {
                    stream: down.clone(),
                    dialled: dialled.clone(),
                    discarded,
                    partitions,
                }
            }
            BrokerPair::Loopback(_) => {
                let site = self.link().map(|link| link.site(Far::Down));
                let broker = start(self.brokers, self.round_trip, site, discard)?;
                let installed = self.certificate.iter().try_for_each(|it| it.install(&broker));
                installed.map_err(BenchError::machine("a certificate"))?;
                for topic in names {
                    broker.control().create_topic(&self.stream, &topic, partitions);
                }
                DestinationEnd::Loopback(broker)
            }
        };
        Ok(Destination { topic, end, tls: self.tls() })
    }
}

impl Drop for Destination {
    /// Frees the disk of a real server for the next run.
    fn drop(&mut self) {
        let DestinationEnd::Real { stream, discarded, partitions, .. } = &self.end else { return };
        // A topic that remains is deleted with its stream.
        let _ = stream.delete_topics(discarded, *partitions);
    }
}

impl Destination {
    /// Its topic.
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Address and credentials of the server.
    pub fn endpoint(&self) -> ServerLogin {
        match &self.end {
            DestinationEnd::Loopback(broker) => {
                ServerLogin { tls: self.tls.clone(), ..ServerLogin::local(broker.address()) }
            }
            DestinationEnd::Real { dialled, .. } => login(dialled, Far::Down),
        }
    }

    pub(super) fn access(&self) -> DirectAccess {
        match &self.end {
            DestinationEnd::Loopback(broker) => DirectAccess::BuiltIn(broker.control()),
            DestinationEnd::Real { stream, .. } => DirectAccess::over(&stream.client),
        }
    }

    /// The acks so far. A real server reports only the message count, with a slight lag.
    pub fn acked(&mut self) -> Result<Acked, BenchError> {
        match &mut self.end {
            DestinationEnd::Loopback(broker) => Ok(broker.control().acked()),
            DestinationEnd::Real { stream, .. } => {
                let messages = stream.count_messages(&self.topic)?;
                Ok(Acked { messages, sends: 0, last: now() })
            }
        }
    }

    /// Pauses or resumes a loopback broker.
    pub fn stand_still(&self, still: bool) {
        if let DestinationEnd::Loopback(broker) = &self.end {
            match still {
                true => broker.control().pause(),
                false => broker.control().resume(),
            }
        }
    }

    /// Makes a loopback broker record every message from now on.
    pub fn watch(&self) {
        if let DestinationEnd::Loopback(broker) = &self.end {
            broker.control().watch_arrivals(true);
        }
    }

    /// The recorded messages.
    pub fn arrivals(&self) -> Vec<Arrival> {
        match &self.end {
            DestinationEnd::Loopback(broker) => broker.control().take_arrivals(),
            DestinationEnd::Real { .. } => Vec::new(),
        }
    }
}

/// Starts a broker. With `discard`, it checks messages and does not store them.
fn start(
    brokers: Brokers,
    round_trip: Duration,
    site: Option<&Site>,
    discard: bool,
) -> Result<Server, BenchError> {
    let options = ServerOptions { discard, ..ServerOptions::default() };
    let broker = match site {
        Some(Site { namespace, address }) => {
            let options = ServerOptions { address: (*address, 0).into(), ..options };
            namespace.run(|| Server::start(options))
        }
        None => Server::start(options),
    };
    let broker =
        broker.map_err(BenchError::machine("a broker"))?.with_version(brokers.server_version);
    // The delays that reorder replies would be measured as the daemon's.
    broker.control().behaviour(|behaviour| behaviour.reorder_reads = false);
    if !round_trip.is_zero() {
        broker.control().fault(Fault::Slow(round_trip), Scope::any(), Times::UntilCleared);
    }
    Ok(broker)
}

/// The login for a peer or an emulated gateway.
fn login(origin: &Origin, side: Far) -> ServerLogin {
    let Origin::Flags(logins) = origin else { unreachable!("--config excludes both") };
    let [up, down] = &**logins;
    if side == Far::Up { up.clone() } else { down.clone() }
}

/// The name of topic `number`. The first topic has no suffix.
fn numbered(name: &str, number: u32) -> String {
    if number == 0 { name.to_owned() } else { format!("{name}-{number}") }
}

/// The messages of a record, which all have the same random payload.
fn repeated_record(shape: &Shape) -> Vec<Message> {
    let mut bytes = vec![0; shape.size as usize];
    fastrand::Rng::with_seed(4).fill(&mut bytes);
    let payload = Bytes::from(bytes);
    (1..=shape.record).map(|id| plain_message(id.into(), now(), payload.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::selection::NamePattern;

    #[test]
    fn a_mirror_of_everything_leaves_out_the_stream_of_a_benchmark() {
        let shape = Shape { size: 1, record: 1, partitions: 1 };
        let upstream = Upstream::open_on(Brokers::default(), shape).unwrap();
        let matches = |pattern| NamePattern::new(pattern).matches(upstream.stream());
        assert_eq!(["*", "tide*", "tidegate-bench-*"].map(matches), [false, false, true]);
        assert!(NamePattern::new("*").matches("tidegate-bench-results"));
    }

    #[test]
    fn messages_are_spread_over_partitions_and_a_fill_adds_what_is_missing() {
        let shape = Shape { size: 100, record: 10, partitions: 3 };
        let mut upstream = Upstream::open_on(Brokers::default(), shape).unwrap();
        assert_eq!(upstream.fill(45).unwrap(), 50);
        assert_eq!(upstream.fill(70).unwrap(), 70);
        assert_eq!(upstream.fill(20).unwrap(), 70, "never fewer");
        let BrokerPair::Loopback(broker) = &upstream.end else { panic!("a broker") };
        let end = |partition| {
            broker.control().end(upstream.stream(), Upstream::TOPIC, partition).unwrap()
        };
        assert_eq!([end(0), end(1), end(2)], [30, 20, 20]);
    }

    #[test]
    fn messages_of_a_record_may_be_sent_to_a_server_as_well() {
        let shape = Shape { size: 50, record: 4, partitions: 2 };
        let brokers = [(); 2].map(|()| Server::start(ServerOptions::default()).unwrap());
        let at = |n: usize| ServerLogin::local(brokers[n].address());
        let real = Some((at(0), at(1)));
        let real = real.map(ClusterPair::of_logins).transpose().unwrap();
        let mut upstream =
            Upstream::open_across(None, Brokers::default(), shape, real, Duration::ZERO).unwrap();
        assert_eq!(upstream.fill(16).unwrap(), 16);
        let stream = upstream.stream().to_owned();
        let control = brokers[0].control();
        assert_eq!(control.dump(&stream, Upstream::TOPIC, 1, 0, 99).unwrap().len(), 8);
        let mut destination = upstream.destination().unwrap();
        assert_eq!(destination.acked().unwrap().messages, 0);
        let topic = destination.topic().to_owned();
        assert!(brokers[1].control().end(&stream, &topic, 0).is_ok());
        drop(destination);
        assert!(brokers[1].control().end(&stream, &topic, 0).is_err(), "a run deletes its copy");
        drop(upstream);
        assert!(control.end(&stream, Upstream::TOPIC, 0).is_err(), "nothing is left behind");
    }
}
