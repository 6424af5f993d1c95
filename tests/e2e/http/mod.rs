//! `kind = "http"` with the real binary: a daemon, a broker, and a sender that writes raw HTTP.

mod admission;
mod dead_letters;
mod delivery;
mod endpoints;
mod limits;
mod log;
mod outcomes;
mod requests;
mod reroute;
mod routing;
mod runtime_api;
mod senders;

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use tidegate::loopback::{Control, Server, ServerOptions, StoredMessage};

use crate::support::stage::limit;
use crate::support::{ADMIN_TOKEN, Daemon, Home, Port, eventually, when};

/// The routing of a source that sends everything to `hooks/all`.
const BOUND: &str = "stream = \"hooks\"\ntopic = \"all\"\n";

struct Rig {
    home: Home,
    port: Port,
    broker: Control,
    _server: Server,
}

impl Rig {
    /// The source `hooks` at `/events`, with these keys.
    fn new(keys: &str) -> Rig {
        let server = Server::start(ServerOptions::default()).expect("a broker");
        let home = Home::new();
        let port = Port::hold();
        let broker = server.control();
        let rig = Rig { home, port, broker, _server: server };
        rig.configure(&[("hooks", "/events", keys)]);
        rig
    }

    /// Sources with their name, path and further keys, on one listener.
    fn configure(&self, sources: &[(&str, &str, &str)]) {
        let mut text = format!(
            "[daemon]\nstate_dir = {:?}\n[admin]\nlisten = \"{}\"\ntoken = {ADMIN_TOKEN:?}\n\
             [clusters.west]\naddress = \"{}\"\nusername = \"iggy\"\npassword = \"iggy\"\n",
            self.home.state_dir().display().to_string(),
            self.home.admin(),
            self.broker.address(),
        );
        for (name, path, keys) in sources {
            text += &format!(
                "[sources.{name}]\nkind = \"http\"\nto = \"west\"\nlisten = \"{}\"\n\
                 path = {path:?}\nretry_interval = \"20ms\"\nmax_retry_interval = \"100ms\"\n\
                 allow_unauthenticated = true\n{keys}\n",
                self.port.address(),
            );
        }
        std::fs::write(self.home.config_file(), text).expect("written");
    }

    fn start(&self) -> Daemon {
        let daemon = Daemon::start_written(&self.home, &[]);
        eventually(limit(), "readiness", || when(daemon.get("/readyz").ok()?.0 == 200));
        daemon
    }

    /// The exit code and the output of a subcommand.
    fn run(&self, arguments: &[&str]) -> (i32, String) {
        let config = self.home.config_file().display().to_string();
        let (code, out, err) = self.home.run(&[arguments, &["--config", &config]].concat());
        (code, out + &err)
    }

    fn try_connect(&self) -> io::Result<Sender> {
        let socket = TcpStream::connect(self.port.address())?;
        socket.set_read_timeout(Some(limit()))?;
        socket.set_nodelay(true)?;
        Ok(Sender(BufReader::new(socket)))
    }

    fn connect(&self) -> Sender {
        self.try_connect().expect("a connection")
    }

    /// One request to `/events` on a connection of its own.
    #[track_caller]
    fn post(&self, headers: &str, body: impl AsRef<[u8]>) -> Reply {
        self.connect().post("/events", headers, body.as_ref()).expect("a reply")
    }

    fn messages(&self, stream: &str, topic: &str) -> Vec<StoredMessage> {
        self.broker.dump(stream, topic, 0, 0, u32::MAX).unwrap_or_default()
    }

    /// The payloads in a topic of the stream `hooks`.
    fn payloads(&self, topic: &str) -> Vec<String> {
        let text = |message: &StoredMessage| String::from_utf8_lossy(&message.payload).into_owned();
        self.messages("hooks", topic).iter().map(text).collect()
    }
}

struct Sender<S = TcpStream>(BufReader<S>);

#[derive(Debug)]
struct Reply {
    status: u16,
    /// In lower case.
    head: String,
    body: String,
}

impl<S: Read + Write> Sender<S> {
    fn send(&mut self, bytes: impl AsRef<[u8]>) -> io::Result<()> {
        self.0.get_mut().write_all(bytes.as_ref())
    }

    fn post(&mut self, path: &str, headers: &str, body: &[u8]) -> io::Result<Reply> {
        self.send([head(path, headers, body.len()).as_bytes(), body].concat())?;
        self.reply()
    }

    fn reply(&mut self) -> io::Result<Reply> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if self.0.read_line(&mut head)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let head = head.to_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.map_or(0, |length| length.parse().expect("a length"))];
        self.0.read_exact(&mut body)?;
        let status = head[9..12].parse().expect("a status");
        Ok(Reply { status, head, body: String::from_utf8(body).expect("text") })
    }

    /// Waits until the listener closes the connection.
    #[track_caller]
    fn assert_closed(&mut self) {
        match self.0.read(&mut [0]).map_err(|error| error.kind()) {
            Ok(0) | Err(io::ErrorKind::ConnectionReset) => {}
            other => panic!("still open: {other:?}"),
        }
    }
}

impl Reply {
    /// Checks the status, that the body is JSON, and that head or body contain `words`.
    #[track_caller]
    fn assert(&self, status: u16, words: &str) {
        assert_eq!(self.status, status, "{self:?}");
        assert!(self.head.contains(words) || self.body.contains(words), "{words}: {self:?}");
        assert!(self.head.contains("content-type: application/json"), "{self:?}");
        serde_json::from_str::<serde_json::Value>(&self.body).expect("JSON");
    }
}

/// The head of a POST. Each line of `headers` ends with CRLF.
fn head(path: &str, headers: &str, length: usize) -> String {
    format!("POST {path} HTTP/1.1\r\nHost: x\r\n{headers}Content-Length: {length}\r\n\r\n")
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut gzip = Vec::new();
    let mut encoder = flate2::bufread::GzEncoder::new(bytes, flate2::Compression::fast());
    encoder.read_to_end(&mut gzip).expect("compressed");
    gzip
}
