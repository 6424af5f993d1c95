//! `tidegate gateway` between a scripted daemon and a scripted node, so that every byte is known.
//!
//! The tests with a real daemon are in `mirror::gateway`.

mod limits;
mod resets;

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use socket2::SockRef;
use tidegate::iggy_wire::frame::{HEADER_LEN, OP_SEND, RequestHeader};
use twox_hash::XxHash3_64;

use crate::support::{Gateway, Home, Port, skipped};

/// The longest wait for anything that should come by itself.
const PATIENCE: Duration = Duration::from_secs(60);
const BLOCK: usize = 256 << 10;

const LOGIN: &[u8] = include_bytes!("../../golden/iggy/raw_009_c1_req_op1.bin");
const ACCEPTED: &[u8] = include_bytes!("../../golden/iggy/raw_010_c1_rep_op1_status0.bin");
const EVICTION: &[u8] = include_bytes!("../../golden/iggy/raw_006_c1_evict9.bin");

/// A gateway, and the listener that stands for its only node.
struct Bench {
    gateway: Gateway,
    node: TcpListener,
}

/// Both ends of one connection through the gateway.
struct Ends {
    daemon: TcpStream,
    node: TcpStream,
}

impl Bench {
    fn start(options: &[&str]) -> Bench {
        let node = TcpListener::bind("127.0.0.1:0").expect("a port");
        let gateway = Gateway::with(&[address_of(&node)], &[options, &["--shards=1"]].concat());
        Bench { gateway, node }
    }

    /// A connection that has passed the handshake.
    fn stranger(&self) -> Ends {
        let mut daemon = connect(&self.gateway);
        let address = address_of(&self.node);
        assert_eq!(greet(&mut daemon, 1, &address), (0, address));
        let (node, _) = self.node.accept().expect("the gateway's connection");
        node.set_read_timeout(Some(PATIENCE)).expect("a socket option");
        Ends { daemon, node }
    }

    fn logged_in(&self) -> Ends {
        let mut ends = self.stranger();
        ends.pass_request(LOGIN);
        ends.pass_plain_reply(ACCEPTED);
        ends
    }
}

impl Ends {
    fn write_request(&mut self, bytes: &[u8]) {
        for part in bytes.chunks(BLOCK) {
            self.daemon.write_all(&plain_block(part)).expect("a write");
        }
    }

    /// The node gets exactly these bytes.
    #[track_caller]
    fn pass_request(&mut self, bytes: &[u8]) {
        self.write_request(bytes);
        assert!(read(&mut self.node, bytes.len()) == bytes);
    }

    /// The daemon gets exactly these bytes, without compression.
    #[track_caller]
    fn pass_plain_reply(&mut self, bytes: &[u8]) {
        self.node.write_all(bytes).expect("a write");
        self.expect_plain_reply(bytes);
    }

    #[track_caller]
    fn expect_plain_reply(&mut self, bytes: &[u8]) {
        let mut arrived = Vec::new();
        while arrived.len() < bytes.len() {
            arrived.extend(read_plain_block(&mut self.daemon));
        }
        assert!(arrived == bytes);
    }
}

fn address_of(listener: &TcpListener) -> String {
    listener.local_addr().expect("an address").to_string()
}

/// Like a daemon's socket, it resets the connection when it is dropped.
fn connect(gateway: &Gateway) -> TcpStream {
    let socket = TcpStream::connect(gateway.address()).expect("a gateway");
    socket.set_read_timeout(Some(PATIENCE)).expect("a socket option");
    socket.set_nodelay(true).expect("a socket option");
    SockRef::from(&socket).set_linger(Some(Duration::ZERO)).expect("a socket option");
    socket
}

#[track_caller]
fn read(socket: &mut TcpStream, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    socket.read_exact(&mut bytes).expect("more bytes");
    bytes
}

/// Reads until the connection is reset, and returns how many bytes came before.
#[track_caller]
fn bytes_before_reset(socket: &mut TcpStream) -> usize {
    let mut bytes = Vec::new();
    let end = socket.read_to_end(&mut bytes).map_err(|error| error.kind());
    assert_eq!(end, Err(io::ErrorKind::ConnectionReset));
    bytes.len()
}

fn handshake_message(version: u16, body: &[u8]) -> Vec<u8> {
    [b"TIDEGATE", &version.to_le_bytes()[..], &(body.len() as u16).to_le_bytes(), body].concat()
}

fn read_handshake_body(socket: &mut TcpStream) -> Vec<u8> {
    let prefix = read(socket, 12);
    assert!(prefix.starts_with(b"TIDEGATE\x01\0"), "{prefix:?}");
    read(socket, u16::from_le_bytes([prefix[10], prefix[11]]).into())
}

/// Asks for `node`, and returns the code and the text of the answer.
fn greet(socket: &mut TcpStream, version: u16, node: &str) -> (u8, String) {
    let length = (node.len() as u16).to_le_bytes();
    let body = [&30_000_u32.to_le_bytes()[..], &length, node.as_bytes()].concat();
    socket.write_all(&handshake_message(version, &body)).expect("a write");
    let answer = read_handshake_body(socket);
    (answer[0], String::from_utf8_lossy(&answer[1..]).into_owned())
}

fn plain_block(bytes: &[u8]) -> Vec<u8> {
    let len = bytes.len() as u32;
    let hash = XxHash3_64::oneshot(bytes);
    [&(len << 8).to_le_bytes()[..], &len.to_le_bytes(), &hash.to_le_bytes(), bytes].concat()
}

#[track_caller]
fn read_plain_block(socket: &mut TcpStream) -> Vec<u8> {
    let header = read(socket, 16);
    assert_eq!(header[0], 0, "the block is compressed");
    let bytes = read(socket, u32::from_le_bytes([header[1], header[2], header[3], 0]) as usize);
    assert_eq!(plain_block(&bytes)[..16], header);
    bytes
}

/// The frame of a send, with `size` bytes.
fn send(size: usize) -> Vec<u8> {
    let header = RequestHeader { size: size as u32, operation: OP_SEND, ..Default::default() };
    [&header.encode()[..], &vec![7; size - HEADER_LEN]].concat()
}

#[test]
fn a_gateway_dials_only_the_nodes_that_it_was_given() {
    let bench = Bench::start(&[]);
    let other = TcpListener::bind("127.0.0.1:0").expect("a port");
    other.set_nonblocking(true).expect("a socket option");
    let (code, why) = greet(&mut connect(&bench.gateway), 1, &address_of(&other));
    assert!(code == 3 && why.contains(&address_of(&other)), "{code} {why}");
    assert_eq!(other.accept().expect_err("no dial").kind(), io::ErrorKind::WouldBlock);
    assert_eq!(bench.gateway.metric("refusals_total{cause=\"not_listed\"}"), 1);

    // The answer has the node's socket address, whichever spelling was asked for.
    let node = address_of(&bench.node);
    let spelled = node.replace("127.0.0.1", "LOCALHOST");
    assert_eq!(greet(&mut connect(&bench.gateway), 1, &spelled), (0, node));
}

#[test]
fn the_handshake_reports_a_node_that_is_down_and_a_version_that_differs() {
    let closed = Port::hold();
    let node = closed.address().to_string();
    let gateway = Gateway::to(std::slice::from_ref(&node));
    let (code, why) = greet(&mut connect(&gateway), 1, &node);
    assert!(code == 5 && why.contains(&node) && why.contains("refused"), "{code} {why}");
    let (code, why) = greet(&mut connect(&gateway), 2, &node);
    assert!(code == 1 && why.contains("version 2") && why.contains("same release"), "{why}");
    assert_eq!(gateway.get("/livez").0, 200);
}

#[test]
fn a_gateway_uses_its_history_only_if_the_daemon_offers_format_2() {
    const PING: &[u8] = include_bytes!("../../golden/iggy/raw_001_c1_req_nr1.bin");
    const PONG: &[u8] = include_bytes!("../../golden/iggy/raw_002_c1_rep_op2_status0.bin");
    let bench = Bench::start(&[]);
    let address = address_of(&bench.node);
    for (offer, format) in [(0, 1), (2, 2), (3, 2)] {
        let mut daemon = connect(&bench.gateway);
        let length = (address.len() as u16).to_le_bytes();
        let hello = [&30_000_u32.to_le_bytes()[..], &length, address.as_bytes(), &[offer]].concat();
        daemon.write_all(&handshake_message(1, &hello)).expect("a write");
        let connected = handshake_message(format, &[b"\0", address.as_bytes()].concat());
        assert_eq!(read(&mut daemon, connected.len()), connected);
        let (node, _) = bench.node.accept().expect("the gateway's connection");
        let mut ends = Ends { daemon, node };
        ends.pass_request(PING);
        ends.node.write_all(PONG).expect("a write");
        let encoding = read(&mut ends.daemon, 1)[0];
        assert_eq!(u16::from(encoding), format, "after the offer {offer}");
    }
}

#[test]
fn frames_that_a_gateway_does_not_know_pass_unchanged() {
    let bench = Bench::start(&[]);
    let mut ends = bench.logged_in();
    let mut unknown_command = send(5000);
    unknown_command[60] = 99;
    for bytes in [unknown_command, vec![0; 3000]] {
        ends.pass_request(&bytes);
        ends.pass_plain_reply(&bytes);
    }
}

#[test]
fn a_gateway_passes_on_the_start_of_a_reply_whose_rest_is_late() {
    let bench = Bench::start(&[]);
    let mut ends = bench.logged_in();
    ends.pass_plain_reply(&ACCEPTED[..100]);
    ends.pass_plain_reply(&ACCEPTED[100..]);
}

#[test]
fn a_daemon_does_not_compress_its_login_and_never_dials_the_node_itself() {
    let [gateway, node] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port"));
    let home = Home::new();
    let password = "secret".repeat(20);
    let config = format!(
        "[daemon]\nstate_dir = {:?}\n[clusters.far]\naddress = {:?}\ngateway = {:?}\n\
         username = 'iggy'\npassword = {password:?}\n\
         [sources.x]\nkind = 'random'\nto = 'far'\nstream = 's'\ntopic = 't'\n",
        home.state_dir(),
        address_of(&node),
        address_of(&gateway),
    );
    std::fs::write(home.config_file(), config).expect("a file");
    let file = home.config_file().display().to_string();
    let (code, out, _) = std::thread::scope(|scope| {
        let check = scope.spawn(|| home.run(&["check", "--config", &file]));
        let (mut socket, _) = gateway.accept().expect("the daemon's connection");
        let hello = read_handshake_body(&mut socket);
        assert!(hello[6..].starts_with(address_of(&node).as_bytes()));
        let connected = handshake_message(1, &[b"\0", address_of(&node).as_bytes()].concat());
        socket.write_all(&connected).expect("a write");
        let login = read_plain_block(&mut socket);
        assert!(login.windows(password.len()).any(|part| part == password.as_bytes()));
        let mut damaged = plain_block(ACCEPTED);
        damaged[300] ^= 1;
        socket.write_all(&damaged).expect("a write");
        check.join().expect("no panic")
    });
    assert!(code == 4 && out.contains("do not match its hash"), "{code} {out}");
    assert!(out.contains(&format!("gateway {}", address_of(&gateway))), "{out}");
    node.set_nonblocking(true).expect("a socket option");
    assert_eq!(node.accept().expect_err("no dial").kind(), io::ErrorKind::WouldBlock);
}

#[test]
fn wrong_options_of_a_gateway_are_refused_with_a_remedy() {
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let home = Home::new();
    let taken = address_of(&taken);
    for (options, said) in [
        (format!("--listen {taken}"), "address of --listen"),
        (format!("--listen 127.0.0.1:0 --admin {taken}"), "address of --admin"),
        ("--listen 127.0.0.1:0 --to tcp://a:1".into(), "expected host:port"),
        ("--listen 127.0.0.1:0 --shards 60000".into(), "lower --shards"),
        ("--listen 127.0.0.1:0 --login-timeout 0s".into(), "above zero"),
        ("--listen 127.0.0.1:0 --tls-cert /none --tls-key /none".into(), "correct --tls-cert"),
        ("--listen 127.0.0.1:0 --node-tls --node-ca-file /none".into(), "--node-ca-file"),
    ] {
        let line = format!("gateway --to {taken} {options}");
        let (code, _, err) = home.run(&Vec::from_iter(line.split(' ')));
        assert!(code == 2 && err.contains(said), "{line}: {code} {err}");
    }
}

#[test]
fn an_address_that_the_host_lacks_ends_a_gateway_with_a_code_that_systemd_retries() {
    const ABSENT: &str = "192.0.2.1:0";
    if TcpListener::bind(ABSENT).is_ok() {
        return skipped("an absent address", "this host may bind any address");
    }
    let unit = include_str!("../../../packaging/systemd/tidegate-gateway.service");
    assert!(unit.contains("\nRestart=on-failure\n") && unit.contains("PreventExitStatus=2\n"));
    for (listen, admin, option) in
        [(ABSENT, "127.0.0.1:0", "--listen"), ("127.0.0.1:0", ABSENT, "--admin")]
    {
        let line = ["gateway", "--to=127.0.0.1:1", "--listen", listen, "--admin", admin];
        let (code, _, err) = Home::new().run(&line);
        assert!(code == 1 && err.contains(&format!("address of {option}")), "{code} {err}");
    }
}
