//! A source without its mapping or its port waits alone, and starts when it gets them.

use std::io::{BufRead, BufReader};
use std::sync::Mutex;

use super::*;
use crate::support::Etcd;

const FAILING: (u16, &str) = (500, "{}");
const WORKING: (u16, &str) = (200, r#"{"Hello": "mapped"}"#);

/// Serves a mapping until the test ends.
struct MappingServer {
    address: SocketAddr,
    answer: Arc<Mutex<(u16, &'static str)>>,
    stream: String,
}

impl MappingServer {
    fn start(answer: (u16, &'static str)) -> MappingServer {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let answer = Arc::new(Mutex::new(answer));
        let current = answer.clone();
        std::thread::spawn(move || {
            for mut socket in listener.incoming().flatten() {
                let head = BufReader::new(&socket).lines().map_while(Result::ok);
                head.take_while(|line| !line.is_empty()).for_each(drop);
                let (status, body) = *current.lock().unwrap();
                let length = body.len();
                let _ =
                    write!(socket, "HTTP/1.1 {status} X\r\ncontent-length: {length}\r\n\r\n{body}");
            }
        });
        MappingServer { address, answer, stream: unique_topic("retry").stream.to_string() }
    }

    fn answer(&self, answer: (u16, &'static str)) {
        *self.answer.lock().unwrap() = answer;
    }

    /// The source `load`. Without the mapping its messages would go to the topic `other`.
    fn source(&self, interval: &str) -> String {
        format!(
            "[sources.load]\nkind = 'random'\nto = 'down'\ninterval = '{interval}'\n\
             messages_range = [1, 1]\n[sources.load.transforms.route]\ntopic_field = 'title'\n\
             default_stream = '{}'\ndefault_topic = 'other'\nmapping_url = 'http://{}/'\n",
            self.stream, self.address
        )
    }

    /// Waits for another message in the mapped topic.
    #[track_caller]
    fn assert_routes(&self, rig: &Rig) {
        let end = |topic| rig.pair.down.end(&TopicName::new(&self.stream, topic), 0);
        let before = end("mapped");
        eventually(limit(), "a mapped message", || when(end("mapped") > before));
        assert_eq!(end("other"), 0);
    }
}

/// Waits until the source shows this cause, and returns since when it has failed.
#[track_caller]
fn waits(daemon: &Daemon, key: &str, cause: &str) -> Value {
    let shown = eventually(limit(), cause, || {
        Some(source(daemon, key)).filter(|it| it["detail"].to_string().contains(cause))
    });
    assert_eq!(shown["reason"], "start_failed");
    assert_eq!(daemon.get("/readyz").unwrap().0, 503);
    shown["since"].clone()
}

#[test]
fn a_mirror_copies_while_two_sources_wait_for_a_mapping_and_a_port() {
    let Some(brokers) = Loopbacks::start("reload") else { return };
    let rig = Rig::new(&brokers.pair);
    let server = MappingServer::start(FAILING);
    let port = Port::hold();
    let topic = rig.topic();
    let taken = TcpListener::bind(port.address()).unwrap();
    let load = server.source("20ms");
    let hooks = webhook("hooks", port.address(), "/in");
    rig.write(&[&load, &hooks]);
    let (code, said) = rig.run(&["run"]);
    assert!(code == 4 && said.contains("answered 500"), "no source can start: {said}");

    rig.write(&[&load, &hooks, &mirror("copy", "down", &topic)]);
    let daemon = Daemon::start_written(&rig.home, &[]);
    let writer = rig.load(&topic);
    let since = waits(&daemon, "load", "answered 500");
    waits(&daemon, "hooks", "cannot listen on");
    eventually(limit(), "a copy", || when(rig.pair.down.end(&topic, 0) > 0));
    assert_eq!(daemon.get("/sources/load/route-mapping").unwrap().0, 503);
    server.answer((200, "{}"));
    assert_eq!(waits(&daemon, "load", "the mapping is empty"), since);

    drop(taken);
    eventually(limit(), "the port", || {
        when(post(&mut TcpStream::connect(port.address()).ok()?, "/in") == 200)
    });
    waits(&daemon, "load", "the mapping is empty");
    server.answer(WORKING);
    server.assert_routes(&rig);
    ready(&daemon);
    assert!(daemon.get("/sources/load/route-mapping").unwrap().1.contains("mapped"));
    assert_eq!(daemon.status().unwrap()["daemon"]["last_reload"], Value::Null);
    drop(writer);
    rig.assert_exact(&topic);
    daemon.stop();
}

#[test]
fn a_failing_mapping_url_refuses_a_reload_only_if_that_would_stop_its_source() {
    let Some(brokers) = Loopbacks::start("reload") else { return };
    let rig = Rig::new(&brokers.pair);
    let server = MappingServer::start(FAILING);
    let [one, two] = ["one", "two"].map(|key| routed(key, "random", "max_count = 1"));
    let daemon = rig.start(&[&one]);
    let load = server.source("20ms");
    let reload = |sources: &[&str], added: &str| {
        rig.write(sources);
        let report = rig.reload(1);
        assert!(report["failed"]["load"].to_string().contains("answered 500"), "{report}");
        assert_eq!(report["added"], json!([added]));
        report
    };
    reload(&[&one, &load], "load");
    reload(&[&two, &load], "two");
    waits(&daemon, "load", "answered 500");
    server.answer(WORKING);
    server.assert_routes(&rig);

    server.answer(FAILING);
    assert_eq!(reload(&[&one, &load], "one")["unchanged"], json!(["load"]));
    assert!(rig.run(&["reload"]).1.contains("load keeps running as before: "));
    rig.write(&[&one, &server.source("30ms")]);
    assert!(rig.reload(2)["error"].to_string().contains("answered 500"));
    server.assert_routes(&rig);
    ready(&daemon);
    daemon.stop();
}

#[test]
fn a_member_without_the_mapping_leaves_the_source_to_others_and_offers_it_later() {
    let Some(brokers) = Loopbacks::start("reload") else { return };
    let etcd = Etcd::start();
    let server = MappingServer::start(WORKING);
    let [first, second] = [(); 2].map(|()| Rig::new(&brokers.pair));
    let sources = server.source("20ms") + &routed("one", "random", "max_count = 1");
    let group = |member| format!("{}member = '{member}'\n", etcd.table("5s"));
    let owner = first.start(&[&sources, &group("first")]);
    server.answer(FAILING);
    second.write(&[&sources, &group("second")]);
    let daemon = Daemon::start_written(&second.home, &[]);
    waits(&daemon, "load", "answered 500");
    server.assert_routes(&first);

    owner.stop();
    eventually(limit(), "a takeover", || when(source(&daemon, "one")["reason"] == ""));
    server.answer((404, ""));
    waits(&daemon, "load", "answered 404");
    server.answer(WORKING);
    server.assert_routes(&second);
    ready(&daemon);
    daemon.stop();
}
