//! What a request must look like, and what becomes of it.

use std::collections::BTreeSet;
use std::io::BufReader;
use std::net::{Shutdown, TcpListener};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tidegate::iggy_wire::build::{encode_header, encode_typed};

use super::{BOUND, Rig, Sender, gzip, head};
use crate::support::stage::limit;
use crate::support::{Authority, Daemon, eventually};

const GZIP: &str = "Content-Encoding: gzip\r\n";

fn sign(key: &str, text: &[u8]) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()), text).as_ref().to_vec()
}

fn hex(bytes: Vec<u8>) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn a_body_arrives_byte_for_byte_however_it_is_sent() {
    let rig = Rig::new(BOUND);
    let daemon = rig.start();
    let mut random = fastrand::Rng::with_seed(1);
    let large: Vec<u8> = (0..1 << 20).map(|_| random.u8(..)).collect();
    let mut sender = rig.connect();
    let mut expected = Vec::new();
    for body in [&b" \0\xff\r\n"[..], &large[..20_000], &large] {
        sender.post("/events?attempt=1", "", body).unwrap().assert(200, "{\"messages\":1}");
        let (first, second) = body.split_at(3);
        let members = [gzip(first), gzip(second)].concat();
        sender.post("/events", "Content-Encoding: GZip\r\n", &members).unwrap().assert(200, "");
        sender.send("POST /events HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n").unwrap();
        for chunk in body.chunks(7_000).chain([&[][..]]) {
            sender
                .send([format!("{:x}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat())
                .unwrap();
        }
        sender.reply().unwrap().assert(200, "");
        sender.send(head("/events", "Expect: 100-continue\r\n", body.len())).unwrap();
        assert_eq!(sender.reply().unwrap().status, 100);
        sender.send(body).unwrap();
        sender.reply().unwrap().assert(200, "");
        expected.extend([body; 4]);
    }
    let lines = "Content-Type: Application/X-NDJSON ; charset=utf-8\r\n";
    let reply = sender.post("/events", &format!("{lines}{GZIP}"), &gzip(b"1\n2\r\n\n3"));
    reply.unwrap().assert(200, "{\"messages\":3}");
    // Two requests in one write, from a sender that then closes its side.
    sender.send(format!("{0}4{0}5", head("/events", "", 1))).unwrap();
    sender.0.get_ref().shutdown(Shutdown::Write).unwrap();
    (0..2).for_each(|_| sender.reply().unwrap().assert(200, ""));
    expected.extend(b"12345".chunks(1));
    let messages = rig.messages("hooks", "all");
    assert!(messages.iter().map(|message| &message.payload[..]).eq(expected));
    daemon.stop();
}

#[test]
fn a_wrong_request_gets_its_status_and_is_counted() {
    let rig = Rig::new(&format!("{BOUND}max_body_bytes = \"64KiB\""));
    let daemon = rig.start();
    rig.connect().post("/events/", "", b"x").unwrap().assert(404, "no source");
    let mut sender = rig.connect();
    sender.send("GET /events HTTP/1.1\r\n\r\n").unwrap();
    sender.reply().unwrap().assert(405, "allow: post");
    for encoding in ["br", "gzip, gzip"] {
        let header = format!("Content-Encoding: {encoding}\r\n");
        rig.post(&header, "x").assert(415, "accept-encoding: gzip");
    }
    rig.post("", "").assert(400, "no message");
    rig.post(GZIP, gzip(b"")).assert(400, "no message");
    rig.post("Content-Type: application/x-ndjson\r\n", "\n\n").assert(400, "no message");
    rig.post(GZIP, "plain text").assert(400, "not gzip");
    rig.post(GZIP, &gzip(b"cut short")[..15]).assert(400, "not gzip");
    let mut cut = rig.connect();
    cut.send(head("/events", "", 10) + "12345").unwrap();
    cut.0.get_ref().shutdown(Shutdown::Write).unwrap();
    cut.reply().unwrap().assert(400, "ends early");

    // No `100 Continue` comes first, and a sender that writes everything still reads the reply.
    sender.send(head("/events", "Expect: 100-continue\r\n", 65_537)).unwrap();
    sender.reply().unwrap().assert(413, "connection: close");
    rig.post("", vec![b'x'; 20 << 20]).assert(413, "65536");
    rig.post(GZIP, gzip(&[0; 65_537])).assert(413, "65536");
    rig.post(GZIP, gzip(&[0; 1 << 20]).repeat(5)).assert(413, "65536");
    let mut chunked = rig.connect();
    let request = "POST /events HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n10001\r\n";
    chunked.send(format!("{request}{}", "x".repeat(65_537))).unwrap();
    chunked.reply().unwrap().assert(413, "65536");
    assert_eq!(rig.payloads("all"), [""; 0]);

    rig.post(GZIP, gzip(&[0; 65_536])).assert(200, "");
    let metrics = daemon.get("/metrics").unwrap().1;
    for (status, count) in [(200, 1), (400, 6), (401, 0), (405, 1), (413, 5), (415, 2)] {
        let labels = format!("source=\"hooks\",status=\"{status}\"");
        let line = format!("tidegate_http_requests_total{{{labels}}} {count}\n");
        assert!(metrics.contains(&line), "{line}{metrics}");
    }
}

#[test]
fn the_unsigned_probe_of_slack_is_answered_and_not_stored() {
    let rig = Rig::new(&format!("{BOUND}signature = {{ scheme = \"slack\", secret = \"key\" }}"));
    let daemon = rig.start();
    let form = "Content-Type: application/x-www-form-urlencoded\r\n";
    assert_eq!(rig.post(form, "ssl_check=1&token=old").status, 200);
    rig.post(form, "command=%2Fdeploy&text=ssl_check=1").assert(401, "x-slack-request-timestamp");
    rig.post(form, format!("ssl_check=1&text={}", "x".repeat(600))).assert(401, "");
    rig.post("", "ssl_check=1").assert(401, "");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let tag = hex(sign("key", format!("v0:{now}:text=a").as_bytes()));
    let signed =
        format!("{form}X-Slack-Request-Timestamp: {now}\r\nX-Slack-Signature: v0={tag}\r\n");
    rig.post(&signed, "text=b").assert(401, "does not match");
    assert_eq!(rig.post(&signed, "text=a").status, 200);
    assert_eq!(rig.payloads("all"), ["text=a"]);
    daemon.stop();
}

#[test]
fn each_path_of_a_listener_has_its_own_token_and_signature() {
    let rig = Rig::new(BOUND);
    let keys = |table: &str| format!("{BOUND}signature = {{ {table} }}\n");
    let github = keys("scheme = \"github\", secret = \"hunter2\"") + "token = \"hunter3\"";
    let stripe = keys("scheme = \"stripe\", secret = \"whsec_hunter2\", replay_window = \"1h\"");
    let standard = keys("scheme = \"standard-webhooks\", secret = \"whsec_aHVudGVyMg==\"");
    let shop = keys(
        "scheme = \"hmac-sha256\", secret = \"hunter2\", header = \"X-Mac\", encoding = \"base64\"",
    );
    rig.configure(&[
        ("github", "/events", &github),
        ("stripe", "/stripe", &stripe),
        ("standard", "/standard", &standard),
        ("shop", "/shop", &shop),
    ]);
    let mut daemon = rig.start();
    let signed =
        |body: &[u8]| format!("X-Hub-Signature-256: sha256={}\r\n", hex(sign("hunter2", body)));
    let token = "Authorization: bearer hunter3\r\n";
    rig.post(&signed(b"a"), "a").assert(401, "www-authenticate: bearer");
    rig.post(&format!("Authorization: Bearer hunter\r\n{}", signed(b"a")), "a")
        .assert(401, "token");
    rig.post(token, "a").assert(401, "x-hub-signature-256");
    rig.post(&format!("{token}{}", signed(b"b")), "a").assert(401, "www-authenticate");
    // The signature covers the compressed bytes, and is checked before they are inflated.
    rig.post(&format!("{token}{GZIP}{}", signed(b"a")), gzip(b"a")).assert(401, "does not match");
    rig.post(&format!("{token}{GZIP}{}", signed(b"a")), "not gzip").assert(401, "does not match");
    rig.post(&format!("{token}{GZIP}{}", signed(&gzip(b"a"))), gzip(b"a")).assert(200, "");

    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let post = |path, headers: String| rig.connect().post(path, &headers, b"b").unwrap().status;
    for (time, status) in [(now - 3_000, 200), (now - 4_000, 401), (now + 4_000, 401)] {
        let tag = hex(sign("whsec_hunter2", format!("{time}.b").as_bytes()));
        assert_eq!(post("/stripe", format!("Stripe-Signature: t={time},v1={tag}\r\n")), status);
    }
    for (time, status) in [(now, 200), (now - 1_000, 401)] {
        let tag = STANDARD.encode(sign("hunter2", format!("m.{time}.b").as_bytes()));
        let headers = format!(
            "Webhook-Id: m\r\nWebhook-Timestamp: {time}\r\nWebhook-Signature: v1,{tag}\r\n"
        );
        assert_eq!(post("/standard", headers), status);
    }
    assert_eq!(
        post("/shop", format!("X-Mac: {}\r\n", STANDARD.encode(sign("hunter2", b"b")))),
        200
    );
    assert_eq!(post("/shop", signed(b"b")), 401);
    assert_eq!(rig.payloads("all"), ["a", "b", "b", "b"]);

    let shown = ["/status", "/metrics", "/connectors"].map(|path| daemon.get(path).unwrap().1);
    assert!(shown[1].contains("requests_total{source=\"github\",status=\"401\"} 6\n"));
    daemon.terminate();
    assert!(!(shown.concat() + &daemon.says("stopped cleanly")).contains("hunter"));
}

#[test]
fn headers_are_forwarded_and_a_delivery_id_survives_a_restart() {
    let keys = "forward_headers = [\"X-Event\", \"X-Raw\"]\nid_header = \"X-Delivery\"";
    let rig = Rig::new(&format!("{BOUND}{keys}"));
    let daemon = rig.start();
    rig.post("x-event: a\r\nX-Other: b\r\nX-EVENT: é\r\nX-Delivery: 1\r\n", "x").assert(200, "");
    rig.post(&format!("X-Event: {}\r\n", "e".repeat(256)), "x").assert(400, "X-Event has 256");
    daemon.kill();
    let _daemon = rig.start();
    rig.post("X-Event:\r\nX-Delivery: 1\r\n", "x").assert(200, "");
    let mut sender = rig.connect();
    sender.send(b"POST /events HTTP/1.1\r\nX-Raw: \xff\r\nContent-Length: 1\r\n\r\nx").unwrap();
    sender.reply().unwrap().assert(200, "");
    rig.post("X-Delivery: 2\r\n", "x").assert(200, "");

    let [first, again, raw, other] = &rig.messages("hooks", "all")[..] else { panic!("four") };
    let mut text = Vec::new();
    let mut bytes = Vec::new();
    assert!(encode_header(&mut text, "X-Event", "a, é"));
    assert!(encode_typed(&mut bytes, "X-Raw", 1, b"\xff"));
    assert_eq!(
        [&first.user_headers, &again.user_headers, &raw.user_headers],
        [&text, &vec![], &bytes]
    );
    assert!(first.id == again.id && first.id != other.id && first.id != raw.id);
}

#[test]
fn a_signed_retry_keeps_its_ids_and_other_messages_get_their_own() {
    let signature = "signature = { scheme = \"github\", secret = \"key\" }";
    let rig = Rig::new(&format!("{BOUND}{signature}\n[sources.hooks.transforms.split]"));
    let _daemon = rig.start();
    let body = "[{},{}]\n[{},{}]";
    let tag = hex(sign("key", body.as_bytes()));
    let signed = format!("X-Hub-Signature-256: sha256={tag}\r\nContent-Type: application/jsonl");
    for delivery in ["1", "1", "2", "", ""] {
        rig.post(&format!("{signed}\r\nX-GitHub-Delivery: {delivery}\r\n"), body).assert(200, "");
    }
    let ids: Vec<u128> = rig.messages("hooks", "all").iter().map(|it| it.id).collect();
    assert_eq!(ids[..4], ids[4..8]);
    assert_eq!((ids.len(), BTreeSet::from_iter(&ids).len()), (20, 16));
}

#[test]
fn a_listener_with_tls_serves_only_tls_and_bad_files_refuse_the_start() {
    let rig = Rig::new(BOUND);
    let cert = rig.home.path().join("cert.pem");
    let key = rig.home.path().join("key.pem");
    let tls = format!("tls = {{ cert_file = {cert:?}, key_file = {key:?} }}");
    rig.configure(&[("hooks", "/events", &format!("{BOUND}{tls}\nheader_timeout = \"1s\""))]);
    let authority = Authority::new("test");
    let leaf = authority.issue(&["localhost"]);
    let other = authority.issue(&["localhost"]);
    let refused = |words: &str| {
        for command in [&["check", "--offline"][..], &["run"]] {
            let (code, output) = rig.run(command);
            assert!(code == 2 && output.contains(words), "{command:?}: {code} {output}");
        }
    };
    refused("cert.pem");
    std::fs::write(&cert, &leaf.certificate_pem).unwrap();
    std::fs::write(&key, &leaf.certificate_pem).unwrap();
    refused("no unencrypted PEM private key");
    std::fs::write(&key, &other.key_pem).unwrap();
    refused("no usable pair");
    std::fs::write(&key, &leaf.key_pem).unwrap();

    let _daemon = rig.start();
    let mut silent = rig.connect();
    let mut roots = rustls::RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_slice(authority.certificate_pem().as_bytes()).unwrap())
        .unwrap();
    let provider = tidegate::internals::crypto_provider();
    let config = rustls::ClientConfig::builder_with_provider(provider);
    let config = config.with_safe_default_protocol_versions().unwrap();
    let config = config.with_root_certificates(roots).with_no_client_auth();
    let session = rustls::ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap());
    let stream = rustls::StreamOwned::new(session.unwrap(), rig.connect().0.into_inner());
    let mut sender = Sender(BufReader::new(stream));
    sender.post("/events", "", &[b'x'; 100_000]).unwrap().assert(200, "");
    sender.post("/events", "", &vec![b'x'; 4 << 20]).unwrap().assert(413, "");
    assert!(rig.connect().post("/events", "", b"plain").is_err());
    silent.assert_closed();
    assert_eq!(rig.payloads("all").len(), 1);
}

/// The service manager restarts the daemon after exit code 1, but not after 2.
#[test]
fn an_address_that_the_machine_does_not_have_yet_is_no_error_of_the_configuration() {
    let accept = "accept_risks = ['clear_text_credentials']\n";
    let rig = Rig::new(&format!("{accept}{BOUND}\ntoken = \"t\""));
    let text = std::fs::read_to_string(rig.home.config_file()).unwrap();
    let text = text.replace("[admin]\n", &format!("[admin]\n{accept}"));
    for own in [rig.port.address(), rig.home.admin()] {
        // This range is reserved for documentation, so binding to it fails.
        let late = text.replace(&own.to_string(), "192.0.2.1:8100");
        let file = rig.home.path().join("late.toml");
        std::fs::write(&file, late).unwrap();
        let (code, _, said) = rig.home.run(&["run", "--config", &file.to_string_lossy()]);
        assert!(code == 1 && said.contains("cannot listen on 192.0.2.1:8100"), "{code} {said}");
    }
}

#[test]
fn idle_senders_leave_the_daemon_its_own_files() {
    let rig = Rig::new(BOUND);
    let mut command = std::process::Command::new("sh");
    command.args(["-c", "ulimit -n 256 && exec \"$0\" \"$@\"", env!("CARGO_BIN_EXE_tidegate")]);
    command.args(["run", "--config"]).arg(rig.home.config_file());
    let daemon = Daemon::spawn(command, &rig.home);
    daemon.says("takes fewer connections than configured");
    let connect = |_| std::net::TcpStream::connect(rig.port.address()).unwrap();
    let _idle = Vec::from_iter((0..300).map(connect));
    eventually(limit(), "a request behind the idle ones", || {
        rig.connect().post("/events", "", b"{}").ok().filter(|reply| reply.status == 200)
    });
    let open = std::fs::read_dir(format!("/proc/{}/fd", daemon.id()));
    assert!(open.map_or(true, |files| files.count() < 200), "half of the limit, and its own");
}

#[test]
fn a_port_in_use_refuses_the_start_unless_the_daemon_itself_has_it() {
    let rig = Rig::new(BOUND);
    let taken = TcpListener::bind(rig.port.address()).unwrap();
    for command in ["check", "run"] {
        let (code, output) = rig.run(&[command]);
        let words = format!("cannot listen on {}", rig.port.address());
        assert!(
            code == 2 && output.contains(&words) && output.contains("sources.hooks"),
            "{output}"
        );
    }
    drop(taken);
    let _daemon = rig.start();
    let (code, output) = rig.run(&["check"]);
    assert_eq!(code, 0, "{output}");
}
