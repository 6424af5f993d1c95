//! Transforms with the real binary: routing, `mapping_url`, `route explain` and routing tests.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};
use tidegate::batch::TopicName;

use crate::support::stage::{Got, got_in, limit};
use crate::support::{ADMIN_TOKEN, Daemon, Home, Pair, eventually, unique_topic, when};

/// Every generated message has the title `Hello`.
const ROUTE: &str = "[sources.load.transforms.route]\ntopic_field = \"title\"\n\
                     default_stream = \"$stream\"\n";
const COUNT: usize = 20;

/// A source of `COUNT` random messages.
struct Rig {
    home: Home,
    pair: Pair,
    stream: String,
}

impl Rig {
    fn new(keys: &str) -> Rig {
        let stream = unique_topic("transforms").stream.to_string();
        let rig = Rig { home: Home::new(), pair: Pair::start(), stream };
        rig.configure(keys);
        rig
    }

    fn configure(&self, keys: &str) {
        let text = format!(
            "[daemon]\nstate_dir = {:?}\n[admin]\nlisten = \"{}\"\ntoken = {ADMIN_TOKEN:?}\n\
             [clusters.down]\naddress = {:?}\nusername = \"iggy\"\npassword = \"iggy\"\n\
             allow_untested_server = true\n[sources.load]\nkind = \"random\"\nto = \"down\"\n\
             interval = \"5ms\"\nmessages_range = [3, 3]\nmax_count = {COUNT}\n{}\n",
            self.home.state_dir().display().to_string(),
            self.home.admin(),
            self.pair.down.address(),
            keys.replace("$stream", &self.stream),
        );
        fs::write(self.home.config_file(), text).expect("written");
    }

    /// The exit code, and everything that the command printed.
    fn run(&self, arguments: &[&str]) -> (i32, String) {
        let config = self.home.config_file().display().to_string();
        let (code, out, err) = self.home.run(&[arguments, &["--config", &config]].concat());
        (code, out + &err)
    }

    fn explain(&self, arguments: &[&str]) -> (i32, String) {
        self.run(&[&["route", "explain", "--source", "load"], arguments].concat())
    }

    /// The messages of a topic, once it exists and has `count`.
    fn wait_for(&self, topic: &str, count: usize) -> Vec<Got> {
        let topic = TopicName::new(&self.stream, topic);
        eventually(limit(), &format!("{count} messages in {topic}"), || {
            self.pair.down.topic(&topic)?;
            Some(got_in(&*self.pair.down, &topic).concat()).filter(|got| got.len() == count)
        })
    }
}

/// A server that sends `reply` to one request, and waits for the client to close. Returns its URL,
/// and the head of the request.
fn serve_once(reply: String) -> (String, JoinHandle<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}/routes?key=hush", listener.local_addr().expect("an address"));
    (url, thread::spawn(move || answer(listener.accept().expect("a request").0, &reply)))
}

fn answer(stream: impl Read + Write, reply: &str) -> String {
    let mut stream = BufReader::new(stream);
    let head = stream.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let head = head.collect::<Vec<_>>().join("\n");
    // The client may close before it has read an oversized body.
    let _ = stream.get_mut().write_all(reply.as_bytes());
    stream.lines().next();
    head
}

fn reply(status: &str, body: &str) -> String {
    format!("HTTP/1.1 {status}\r\nlocation: /x\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

#[test]
fn messages_are_routed_and_edited_and_the_mapping_can_be_fetched_from_the_daemon() {
    let rig = Rig::new(&format!(
        "{ROUTE}mapping = {{ Hello = \"greetings\", Bye = \"farewells\" }}\n\
         [sources.load.transforms.delete_fields]\nenabled = true\nfields = [\"title\", \"text\"]\n\
         [[sources.load.transforms.add_fields.fields]]\nkey = \"at\"\n\
         value.computed = \"timestamp_micros\""
    ));
    let daemon = Daemon::start_written(&rig.home, &[]);
    for got in rig.wait_for("greetings", COUNT) {
        let id = &got.payload["id"];
        let at = got.origin;
        let expected = format!(r#"{{"id":{id},"name":"World","at":{at}}}"#);
        assert_eq!(String::from_utf8_lossy(&got.raw), expected);
    }
    rig.wait_for("farewells", 0);

    let path = "/sources/load/route-mapping";
    let mapping = |daemon: &Daemon| -> Value {
        let (status, body) = daemon.get(path).expect("an answer");
        assert_eq!(status, 200, "{body}");
        serde_json::from_str(&body).expect("JSON")
    };
    let to = |topic| json!({ "stream": rig.stream, "topic": topic });
    assert_eq!(mapping(&daemon), json!({ "Hello": to("greetings"), "Bye": to("farewells") }));
    assert_eq!(daemon.get("/sources/other/route-mapping").expect("an answer").0, 404);
    assert_eq!(daemon.ask("POST", path).expect("an answer").0, 405);

    let mut copy = Rig::new(&format!("{ROUTE}mapping_url = \"http://{}{path}\"", rig.home.admin()));
    copy.stream.clone_from(&rig.stream);
    let second = Daemon::start_written(&copy.home, &[]);
    copy.wait_for("greetings", COUNT);
    copy.wait_for("farewells", 0);
    assert_eq!(mapping(&second), mapping(&daemon));
}

#[test]
fn unmapped_values_are_counted_and_a_dead_letter_names_the_mapped_destination() {
    let rig = Rig::new(&format!("{ROUTE}default_topic = \"rest\"\nmapping.Bye = \"farewells\""));
    let daemon = Daemon::start_written(&rig.home, &[]);
    rig.wait_for("rest", COUNT);
    let line = format!("unmatched_total{{connector_key=\"load\",action=\"default\"}} {COUNT}\n");
    eventually(limit(), &line, || when(daemon.get("/metrics").ok()?.1.contains(&line)));

    let rig = Rig::new(&format!(
        "{ROUTE}mapping.Hello = \"secret\"\n\
         [sources.load.transforms.filter_fields]\nkeep_fields = [\"name\"]\n\
         [sources.load.routing.admission]\nmode = \"denylist\"\n\
         denylist = [{{ stream = \"*\", topic = \"secret\" }}]\n\
         on_admission_failure = \"dead_letter\"\n\
         dead_letter = {{ stream = \"$stream\", topic = \"dead\" }}"
    ));
    let _daemon = Daemon::start_written(&rig.home, &[]);
    for got in rig.wait_for("dead", COUNT) {
        let headers =
            ["tidegate_reason", "tidegate_stream", "tidegate_topic"].map(|it| got.text(it));
        assert_eq!(headers, ["denylist", &rig.stream, "secret"]);
        assert_eq!(got.raw, br#"{"name":"World"}"#);
    }
    assert!(rig.pair.down.topic(&TopicName::new(&rig.stream, "secret")).is_none());
}

#[test]
fn a_mapping_url_without_a_usable_mapping_refuses_the_start_and_shows_the_cause() {
    let rig = Rig::new("");
    let good = r#"{"Hello": "t"}"#;
    let ok = "200 OK";
    let explain = ["route", "explain", "--source", "load", "--payload", "{}"];
    for (command, reply, cause) in [
        (&["run"][..], reply("500 Oops", good), "answered 500 Internal Server Error"),
        (&["run"], reply("404 Gone", good), "answered 404 Not Found"),
        (&["run"], reply("302 Found", good), "answered 302"),
        (&["run"], reply(ok, "{\"Hello\""), "malformed JSON"),
        (&["run"], reply(ok, "{}"), "the mapping is empty"),
        (&["run"], reply(ok, r#"{"Hello": " "}"#), "a name of blanks only"),
        (&["run"], reply(ok, &(" ".repeat(4 << 20) + good)), "more than 4194304 bytes"),
        (&["run"], reply(ok, good).replace(good, "{"), "no complete reply within 300ms"),
        (&["check"], reply("500 Oops", good), "answered 500"),
        (&explain, reply("404 Gone", good), "answered 404"),
    ] {
        let timeout = if cause.contains("within") { "300ms" } else { "60s" };
        let (url, _server) = serve_once(reply);
        rig.configure(&format!(
            "{ROUTE}mapping.Hello = \"fallback\"\nmapping_url = {url:?}\n\
             mapping_auth_header = \"Bearer hush\"\nmapping_timeout = \"{timeout}\""
        ));
        let (code, said) = rig.run(command);
        assert!(code == 4 && said.contains(cause), "{cause}: exit {code}: {said}");
        assert!(said.contains("sources.load.transforms.route.mapping_url"), "{said}");
        assert!(!said.contains("hush"), "{said}");
    }
    assert!(rig.pair.down.topic(&TopicName::new(&rig.stream, "fallback")).is_none());
}

#[test]
fn check_and_explain_fetch_the_mapping_and_an_offline_check_does_not() {
    let rig = Rig::new("");
    let token = rig.home.path().join("token");
    fs::write(&token, "hush\n").expect("written");
    let serve = || {
        let (url, server) = serve_once(reply("200 OK", r#"{"Hello": "fetched"}"#));
        rig.configure(&format!(
            "tests = [{{ payload = '{{\"title\": \"Hello\"}}', expect.topic = \"other\" }}]\n\
             {ROUTE}mapping_url = {url:?}\nmapping_auth_header = \"Bearer ${{file:{}}}\"",
            token.display()
        ));
        server
    };
    let server = serve();
    let (code, said) = rig.run(&["check", "--offline"]);
    assert!(code == 0 && said.contains("mapping_url was not fetched"), "{said}");
    let (code, said) = rig.run(&["check"]);
    assert!(code == 1 && said.contains("topic fetched, expected other"), "{said}");
    assert!(server.join().expect("a request").contains("authorization: Bearer hush"));
    let server = serve();
    let (code, said) = rig.explain(&["--payload", r#"{"title": "Hello"}"#]);
    assert!(code == 0 && said.contains("/fetched\n"), "{said}");
    assert!(server.join().expect("a request").contains("authorization: Bearer hush"));
}

#[test]
fn a_mapping_is_fetched_over_https_from_a_trusted_server_only() {
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a key");
    let key = PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
    let tls = ServerConfig::builder_with_provider(tidegate::internals::crypto_provider());
    let tls = tls.with_safe_default_protocol_versions().expect("versions").with_no_client_auth();
    let tls = tls.with_single_cert(vec![identity.cert.der().clone()], key.into());
    let tls = Arc::new(tls.expect("a usable key"));
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    thread::spawn(move || {
        for stream in listener.incoming().flatten().take(2) {
            let session = ServerConnection::new(tls.clone()).expect("a session");
            answer(StreamOwned::new(session, stream), &reply("200 OK", r#"{"Hello": "t"}"#));
        }
    });
    let rig = Rig::new(&format!("{ROUTE}mapping_url = \"https://{address}/\""));
    let (code, said) = rig.run(&["run"]);
    assert!(code == 4 && said.contains("certificate"), "{said}");
    let trusted = rig.home.path().join("trusted.pem");
    fs::write(&trusted, identity.cert.pem()).expect("written");
    let environment = [("SSL_CERT_FILE", trusted.to_str().expect("text"))];
    let _daemon = Daemon::start_written(&rig.home, &environment);
    rig.wait_for("t", COUNT);
}

#[test]
fn explain_and_the_routing_tests_take_a_payload() {
    let rig = Rig::new(&format!(
        "{ROUTE}mapping.Hello = \"greetings\"\n\
         [sources.load.transforms.delete_fields]\nfields = [\"title\"]\non_unreadable = \"pass\"\n\
         [[sources.load.tests]]\nrow = '{{\"title\":\"Hello\",\"n\":1.50}}'\n\
         expect = {{ topic = \"greetings\", payload = '{{\"n\":1.50}}' }}\n\
         [[sources.load.tests]]\npayload = 'text'\nexpect.reason = \"no_destination\"\n\
         [[sources.load.tests]]\npayload = '{{\"title\":\"Hello\"}}'\nexpect.payload = '[]'"
    ));
    let (code, said) = rig.run(&["check", "--offline"]);
    assert!(code == 1 && said.contains(": 1 finding"), "{said}");
    assert!(said.contains("tests[2]") && said.contains("payload {}, expected []"), "{said}");

    let sample = r#"{"title": "Hello", "n": 1.50}"#;
    let expected = format!(
        "destination: {}/greetings\npartition:   any\nverdict:     send\n\
         payload:     {{\"n\": 1.50}}\nwhy:\n  \
         transforms.route: title is \"Hello\", which is in the mapping\n  \
         transforms.delete_fields: the payload is changed\n  admission lets it through\n",
        rig.stream
    );
    for flag in ["--payload", "--row"] {
        assert_eq!(rig.explain(&[flag, sample]), (0, expected.clone()));
    }
    let (_, said) = rig.explain(&["--payload", "-x", "--json"]);
    let shown: Value = serde_json::from_str(&said).expect("JSON");
    let seen = ["destination", "verdict", "reason", "payload"].map(|key| shown[key].clone());
    assert_eq!(Value::from(seen), json!([null, "hold", "no_destination", "-x"]));
    assert!(said.contains("the payload is not JSON"), "{said}");
    let (code, said) = rig.explain(&["--payload", "{}", "--row", "{}"]);
    assert!(code == 2 && said.contains("give only --payload"), "{said}");
}
