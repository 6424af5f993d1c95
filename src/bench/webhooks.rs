//! The setup that `bench http` and `demo routing` share: a daemon with a webhook source that routes
//! by event type, and an HTTP client that posts webhooks to it.
#![allow(clippy::disallowed_methods)] // sockets

use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use super::client::ServerLogin;
use super::error::BenchError;
use super::home::DaemonHome;
use super::process::Process;
use super::scratch::free_port;
use super::wait::ConditionWaiter;
use crate::loopback::{Control, Server, ServerOptions};

/// The daemon in error messages.
pub const WHO: &str = "tidegate run";
/// Each event type with its stream and topic. The last one is not mapped, and takes the default.
pub const ROUTES: [(&str, &str, &str); 5] = [
    ("user.created", "webhooks", "users"),
    ("order.placed", "commerce", "orders"),
    ("order.shipped", "commerce", "shipments"),
    ("payment.failed", "billing", "payments"),
    ("ping", "webhooks", "webhooks.unknown"),
];
/// Longer than the source's `ack_timeout`.
const REPLY_LIMIT: Duration = Duration::from_secs(30);

/// A broker, and the configuration of a daemon that routes webhooks to it.
pub struct WebhookTestbed {
    pub listen: SocketAddr,
    token: String,
    broker: Server,
    dir: DaemonHome,
}

impl WebhookTestbed {
    /// `keys` are further lines of the source's table.
    pub fn build(broker: ServerOptions, keys: &str) -> Result<WebhookTestbed, BenchError> {
        let broker = Server::start(broker).map_err(BenchError::machine("a broker"))?;
        let dir = DaemonHome::create("webhooks")?;
        let listen = free_port().map_err(BenchError::machine("a free port"))?;
        let token = format!("{:032x}", fastrand::u128(..));
        let state_dir = toml::Value::from(dir.state_dir().display().to_string());
        let cluster = ServerLogin::local(broker.address()).config_table("sink");
        let text = format!(
            "[daemon]\nstate_dir = {state_dir}\nshards = 1\nlog_format = \"text\"\n\n{cluster}\n\
             [sources.hooks]\nkind = \"http\"\nto = \"sink\"\nlisten = \"{listen}\"\n\
             path = \"/events\"\ntoken = \"{token}\"\n{keys}\n\n{}",
            route_tables("hooks")
        );
        dir.configure(&text)?;
        Ok(WebhookTestbed { listen, token, broker, dir })
    }

    pub fn broker(&self) -> Control {
        self.broker.control()
    }

    /// Starts a daemon, and waits until its source takes requests.
    pub fn start_daemon(&self, waiter: &ConditionWaiter) -> Result<Process, BenchError> {
        let mut daemon = self.dir.start_daemon()?;
        // A running source answers 400 to a body of blank lines, and sends nothing.
        let probe = self.request("Content-Type: application/x-ndjson\r\n", "\n");
        let ask = || {
            let mut sender = WebhookSender::connect(self.listen)?;
            sender.send(&probe).and_then(|()| sender.status())
        };
        let is_ready = || Ok(ask().is_ok_and(|status| status == 400));
        waiter.while_running("the webhook source to start", WHO, &mut daemon, is_ready)?;
        Ok(daemon)
    }

    /// The bytes of a request with the token. Each line of `headers` ends with CRLF.
    pub fn request(&self, headers: &str, body: &str) -> Vec<u8> {
        let host = self.listen;
        let token = &self.token;
        let length = body.len();
        let text = format!(
            "POST /events HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer {token}\r\n{headers}\
             Content-Length: {length}\r\n\r\n{body}"
        );
        text.into_bytes()
    }
}

/// The tables that make `source` route by [`ROUTES`].
pub fn route_tables(source: &str) -> String {
    let [mapped @ .., (_, stream, topic)] = ROUTES;
    let mapping = mapped.map(|(event, stream, topic)| {
        format!("{event:?} = {{ stream = {stream:?}, topic = {topic:?} }}\n")
    });
    format!(
        "[sources.{source}.transforms.route]\ntopic_field = \"event.type\"\n\
         default_stream = {stream:?}\ndefault_topic = {topic:?}\n\n\
         [sources.{source}.transforms.route.mapping]\n{}",
        mapping.concat()
    )
}

/// A JSON webhook of `size` bytes, or of the least that holds its fields. The routing field is
/// the last one, so the daemon scans the whole body.
pub fn webhook(number: usize, event: &str, size: usize) -> String {
    let head = format!("{{\"number\":{number},\"data\":{{\"text\":\"");
    let tail = format!("\"}},\"event\":{{\"type\":\"{event}\"}}}}");
    format!("{head}{}{tail}", "x".repeat(size.saturating_sub(head.len() + tail.len())))
}

/// One connection with at most one request outstanding. A thread keeps many requests in flight by
/// taking several senders in turn.
pub struct WebhookSender {
    socket: BufReader<TcpStream>,
    line: String,
}

impl WebhookSender {
    pub fn connect(address: SocketAddr) -> io::Result<WebhookSender> {
        let socket = TcpStream::connect_timeout(&address, REPLY_LIMIT)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(REPLY_LIMIT))?;
        socket.set_write_timeout(Some(REPLY_LIMIT))?;
        Ok(WebhookSender { socket: BufReader::new(socket), line: String::new() })
    }

    pub fn send(&mut self, request: &[u8]) -> io::Result<()> {
        self.socket.get_mut().write_all(request)
    }

    /// Reads one reply of hyper, and returns its status.
    pub fn status(&mut self) -> io::Result<u16> {
        let status = self.read_line()?.split(' ').nth(1).and_then(|code| code.parse().ok());
        let mut length = 0;
        loop {
            let line = self.read_line()?;
            if line.is_empty() {
                break;
            }
            if let Some(value) = line.strip_prefix("content-length: ") {
                length = value.parse().map_err(io::Error::other)?;
            }
        }
        io::Read::read_exact(&mut self.socket, &mut vec![0; length])?;
        status.ok_or(io::ErrorKind::InvalidData.into())
    }

    fn read_line(&mut self) -> io::Result<&str> {
        self.line.clear();
        self.socket.read_line(&mut self.line)?;
        self.line.strip_suffix("\r\n").ok_or(io::ErrorKind::UnexpectedEof.into())
    }
}
