//! The worker thread of an MQTT source, which holds the connection to the broker. The source in
//! `ingest::mqtt` makes all decisions.
//!
//! The thread reads from the socket only when the source asks for more, which gives backpressure.
//! It writes independently of that, so pings and acknowledgements still reach the broker while the
//! source has no room for messages.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use rustls::pki_types::ServerName;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, lookup_host};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use super::Port;
use crate::config::MqttPlan;
use crate::ingest::mqtt::CLOSE_WAIT;
use crate::ingest::mqtt::decode::Decoder;
use crate::ingest::mqtt::encode::encode;
use crate::ingest::mqtt::io::{
    Accepted, ConnectionId, Incoming, MqttEvent, MqttRequest, Outgoing, READ_BYTES, SpoolRequest,
};
use crate::ingest::worker_io::{WorkerEvent, WorkerRequest};
use crate::net::access::read_trust_as;
use crate::shard::message::WorkerHandle;
use crate::status::reason::{
    BROKER_LOGIN_REFUSED, BROKER_NEEDS_TLS, BROKER_TLS_FAILED, BROKER_UNREACHABLE, Reason,
    UPSTREAM_PROTOCOL,
};
use crate::tls_errors::{self, TlsPeer};

/// The wait before an event is offered again to a full mailbox.
const RESEND_AFTER: Duration = Duration::from_millis(1);
/// The most packets in one event, which bounds the memory that tiny ones take.
const MAX_PACKETS: usize = 2048;

type BrokerFailure = (Reason, String);
/// The most packets to read, and how long the broker may be silent.
type ReadLimits = (usize, Duration);

struct ReadOrder {
    limits: ReadLimits,
    /// See [`MqttRequest::ReadForSpool`].
    acks_at_once: bool,
}

trait BrokerStream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send> BrokerStream for S {}

/// Starts the thread. It ends after the handle is dropped. The handle passes the requests for the
/// spool on to `spool`.
pub(super) fn start(
    plan: Arc<MqttPlan>,
    spool: UnboundedSender<SpoolRequest>,
    port: Port,
) -> io::Result<WorkerHandle> {
    let runtime = runtime()?;
    let (sender, requests) = unbounded_channel();
    let thread = std::thread::Builder::new().name("tidegate-mqtt".to_owned());
    thread.spawn(move || runtime.block_on(serve(plan, requests, port)))?;
    Ok(Box::new(move |request| match request {
        // A thread is gone only after a panic, which stops the daemon.
        WorkerRequest::Mqtt(request) => _ = sender.send(request),
        WorkerRequest::Spool(request) => _ = spool.send(request),
        _ => {}
    }))
}

/// Logs in and disconnects. It leaves the broker with the sessions that it had, and returns whether
/// the login has found one. Blocks.
pub(crate) fn probe(plan: &MqttPlan) -> Result<bool, ProbeFailure> {
    let runtime = runtime().map_err(|error| ProbeFailure::of_dial(failed(plan, &error)))?;
    let outcome = runtime.block_on(async {
        let has_session = log_in(plan).await?.has_session;
        if has_session || plan.clean_start {
            return Ok(has_session);
        }
        // This login has created an empty session, which a source would take for its own. The
        // second login removes it, and may fail for a limit on the rate of connections.
        let clean = MqttPlan { clean_start: true, session_expiry: 0, ..plan.clone() };
        if log_in(&clean).await.is_err() {
            sleep(CLOSE_WAIT).await;
            log_in(&clean).await?;
        }
        Ok(false)
    });
    // A lookup that has timed out may still run.
    runtime.shutdown_background();
    outcome
}

/// Why [`probe`] could not log in.
pub(crate) struct ProbeFailure {
    pub reason: Reason,
    pub detail: String,
    /// The broker has seen the client id, which it may have refused. Some brokers do so by closing
    /// the connection.
    pub may_be_client_id: bool,
}

impl ProbeFailure {
    fn of_dial(failure: BrokerFailure) -> ProbeFailure {
        let (reason, detail) = failure;
        ProbeFailure { reason, detail, may_be_client_id: false }
    }
}

async fn log_in(plan: &MqttPlan) -> Result<Accepted, ProbeFailure> {
    let (mut stream, _) = dial(plan).await.map_err(ProbeFailure::of_dial)?;
    let exchange = async {
        write(plan, &mut stream, vec![Outgoing::Connect]).await?;
        match read(plan, &mut stream, &mut Decoder::new(plan), (1, plan.timeout)).await?.pop() {
            Some(Incoming::Accepted(accepted)) => {
                write(plan, &mut stream, vec![Outgoing::Disconnect]).await.map(|()| accepted)
            }
            Some(Incoming::Refused(reason, detail)) => Err((reason, detail)),
            _ => Err((UPSTREAM_PROTOCOL, "the broker's first packet is no CONNACK".to_owned())),
        }
    };
    exchange.await.map_err(|(reason, detail)| {
        let may_be_client_id = [BROKER_LOGIN_REFUSED, BROKER_UNREACHABLE].contains(&reason);
        ProbeFailure { reason, detail, may_be_client_id }
    })
}

fn runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

async fn serve(plan: Arc<MqttPlan>, mut requests: UnboundedReceiver<MqttRequest>, port: Port) {
    // Dropping the two senders closes the connection.
    let mut current = None;
    while let Some(request) = requests.recv().await {
        // A send fails after the connection has ended, which its last event reports.
        match (request, &current) {
            (MqttRequest::Dial(id), _) => {
                let reads = unbounded_channel();
                let writes = unbounded_channel();
                let plan = Arc::new(plan.with_current_login());
                let connection = BrokerConnection { plan, port: port.clone(), id };
                tokio::spawn(connection.run(reads.1, writes.1));
                current = Some((reads.0, writes.0));
            }
            (MqttRequest::ReadFirst, Some((reads, _))) => {
                _ = reads.send(ReadOrder { limits: (1, plan.timeout), acks_at_once: false });
            }
            (read @ (MqttRequest::Read | MqttRequest::ReadForSpool), Some((reads, _))) => {
                let acks_at_once = read == MqttRequest::ReadForSpool;
                _ = reads.send(ReadOrder { limits: (MAX_PACKETS, silence(&plan)), acks_at_once });
            }
            (MqttRequest::Send(packets), Some((_, writes))) => _ = writes.send(packets),
            (MqttRequest::Close, _) | (_, None) => current = None,
        }
    }
    // The last packets may still be queued.
    sleep(CLOSE_WAIT).await;
}

/// The source pings twice within `keep_alive`, so a live broker is never silent for this long.
fn silence(plan: &MqttPlan) -> Duration {
    Duration::from_secs(plan.keep_alive.into()).saturating_add(plan.timeout)
}

struct BrokerConnection {
    plan: Arc<MqttPlan>,
    port: Port,
    id: ConnectionId,
}

impl BrokerConnection {
    async fn run(
        self,
        reads: UnboundedReceiver<ReadOrder>,
        writes: UnboundedReceiver<Vec<Outgoing>>,
    ) {
        let (reason, detail) = match dial(&self.plan).await {
            Ok((stream, socket)) => {
                self.emit(MqttEvent::Dialed).await;
                let (reader, writer) = tokio::io::split(stream);
                // The reader comes first, as a DISCONNECT says more than a failed write.
                tokio::select! {
                    biased;
                    failure = self.serve_reads(reader, socket, reads) => failure,
                    failure = self.serve_writes(writer, writes) => failure,
                }
            }
            Err(failure) => failure,
        };
        self.emit(MqttEvent::Ended(reason, detail)).await;
    }

    async fn serve_reads(
        &self,
        mut reader: impl AsyncRead + Unpin,
        socket: OwnedFd,
        mut reads: UnboundedReceiver<ReadOrder>,
    ) -> BrokerFailure {
        let mut decoder = Decoder::new(&self.plan);
        while let Some(ReadOrder { limits, acks_at_once }) = reads.recv().await {
            if acks_at_once {
                // The read reports a socket that has failed.
                let _ = SockRef::from(&socket).set_tcp_quickack(true);
            }
            match read(&self.plan, &mut reader, &mut decoder, limits).await {
                Ok(packets) => self.emit(MqttEvent::Packets(packets)).await,
                Err(failure) => return failure,
            }
        }
        // Closing a socket with unread input resets it, and the broker may then miss the last acks.
        let _ = timeout(CLOSE_WAIT, tokio::io::copy(&mut reader, &mut tokio::io::sink())).await;
        (BROKER_UNREACHABLE, "the connection is closed".to_owned())
    }

    async fn serve_writes(
        &self,
        mut writer: impl AsyncWrite + Unpin,
        mut writes: UnboundedReceiver<Vec<Outgoing>>,
    ) -> BrokerFailure {
        while let Some(mut packets) = writes.recv().await {
            while let Ok(more) = writes.try_recv() {
                packets.extend(more);
            }
            if let Err(failure) = write(&self.plan, &mut writer, packets).await {
                return failure;
            }
        }
        std::future::pending().await
    }

    async fn emit(&self, event: MqttEvent) {
        let mut event = WorkerEvent::Mqtt(self.id, event);
        while let Err(returned) = self.port.send(event) {
            event = returned;
            sleep(RESEND_AFTER).await;
        }
    }
}

/// Returns the stream, and a second handle of its socket for setting options. Reads the
/// certificates anew each time, so that renewed ones need no restart.
async fn dial(plan: &MqttPlan) -> Result<(Box<dyn BrokerStream>, OwnedFd), BrokerFailure> {
    let lookup = lookup_host((plan.host.clone(), plan.port));
    let found = Vec::from_iter(within(plan, plan.timeout, lookup).await?);
    plan.guard.check(&found).map_err(|refusal| (BROKER_NEEDS_TLS, refusal.to_string()))?;
    let socket = within(plan, plan.timeout, TcpStream::connect(found.as_slice())).await?;
    socket.set_nodelay(true).map_err(|error| failed(plan, &error))?;
    let handle = socket.as_fd().try_clone_to_owned().map_err(|error| failed(plan, &error))?;
    let Some(tls) = &plan.tls else { return Ok((Box::new(socket), handle)) };
    let identity = tls.identity.as_ref().map(|(chain, key)| (chain.as_path(), key.as_path()));
    let trust = read_trust_as(&tls.server, identity).map_err(|it| (BROKER_TLS_FAILED, it.why))?;
    let name = ServerName::try_from(tls.server.domain.as_ref().unwrap_or(&plan.host).clone());
    let name = name.map_err(|error| (BROKER_TLS_FAILED, error.to_string()))?;
    let handshake = TlsConnector::from(trust.config()).connect(name, socket);
    let stream = within(plan, plan.timeout, handshake).await;
    let stream = stream.map_err(|(_, detail)| (BROKER_TLS_FAILED, detail))?;
    Ok((Box::new(stream), handle))
}

async fn read(
    plan: &MqttPlan,
    reader: &mut (impl AsyncRead + Unpin),
    decoder: &mut Decoder,
    (most, silence): ReadLimits,
) -> Result<Vec<Incoming>, BrokerFailure> {
    let malformed = |why| (UPSTREAM_PROTOCOL, format!("{} sends no MQTT: {why}", plan.address()));
    let mut packets = Vec::new();
    loop {
        while packets.len() < most {
            let Some(packet) = decoder.decode().map_err(malformed)? else { break };
            packets.push(packet);
        }
        if !packets.is_empty() {
            return Ok(packets);
        }
        let mut room = decoder.buffer().limit(READ_BYTES);
        if within(plan, silence, reader.read_buf(&mut room)).await? == 0 {
            return Err(failed(plan, &io::ErrorKind::UnexpectedEof.into()));
        }
    }
}

async fn write(
    plan: &MqttPlan,
    writer: &mut (impl AsyncWrite + Unpin),
    packets: Vec<Outgoing>,
) -> Result<(), BrokerFailure> {
    let mut bytes = BytesMut::new();
    for packet in packets {
        let invalid = |why| (UPSTREAM_PROTOCOL, format!("a packet cannot be encoded: {why}"));
        encode(plan, packet, &mut bytes).map_err(invalid)?;
    }
    // A CONNECT holds the password.
    let bytes = crate::secret::wiped(bytes.into());
    within(plan, silence(plan), writer.write_all(&bytes)).await?;
    within(plan, silence(plan), writer.flush()).await
}

async fn within<T>(
    plan: &MqttPlan,
    limit: Duration,
    work: impl Future<Output = io::Result<T>>,
) -> Result<T, BrokerFailure> {
    match timeout(limit, work).await {
        Ok(outcome) => outcome.map_err(|error| failed(plan, &error)),
        Err(_) => Err((BROKER_UNREACHABLE, format!("{} is silent for {limit:?}", plan.address()))),
    }
}

fn failed(plan: &MqttPlan, error: &io::Error) -> BrokerFailure {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    if let Some(cause) = tls_errors::find(error) {
        let why = tls_errors::describe(cause, TlsPeer::Server);
        return (BROKER_TLS_FAILED, format!("{}: {why}", plan.address()));
    }
    let detail = match error.kind() {
        BrokenPipe | ConnectionReset | UnexpectedEof => format!(
            "{} has closed the connection; if that repeats, another client may use the client_id \
             {:?}, only one side may use TLS, or the broker may refuse the login or the protocol \
             version {}",
            plan.address(),
            plan.client_id,
            plan.protocol.name()
        ),
        _ => format!("{}: {error}", plan.address()),
    };
    (BROKER_UNREACHABLE, detail)
}
