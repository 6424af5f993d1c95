//! `tidegate check` against clusters: every finding has a subject, the seen and expected state, and
//! advice, and the exit code gives its category.

use std::time::Duration;

use crate::support::{
    Cluster, Config, Daemon, Gateway, Home, Loopbacks, Proxy, Workload, eventually, unique_topic,
    when,
};
use serde_json::Value;
use tidegate::batch::TopicName;
use tidegate::loopback::{Flavour, Server, ServerOptions};

const SECONDS: Duration = Duration::from_secs(20);

/// The output of a check.
struct Checked {
    code: i32,
    report: Value,
}

impl Checked {
    fn of(home: &Home, config: &Config) -> Checked {
        Checked::of_text(home, &config.text(home))
    }

    fn of_text(home: &Home, config: &str) -> Checked {
        std::fs::write(home.config_file(), config).expect("a configuration file");
        let file = home.config_file().display().to_string();
        let (code, out, err) = home.run(&["check", "--json", "--config", &file]);
        let report = serde_json::from_str(&out).unwrap_or_else(|e| panic!("{e}: {out}{err}"));
        Checked { code, report }
    }

    fn list(&self, list: &str) -> &Vec<Value> {
        self.report[list].as_array().expect("a list")
    }

    /// The only problem found: its subject, seen, expected and advice.
    #[track_caller]
    fn only(&self, code: i32) -> [String; 4] {
        let list = self.list("findings");
        assert_eq!((self.code, list.len()), (code, 1), "{:#}", self.report);
        assert_eq!(self.report["ok"], false);
        let text = |key: &str| list[0][key].as_str().expect("text").to_owned();
        let all = ["subject", "seen", "expected", "advice"].map(text);
        assert!(all.iter().all(|part| !part.is_empty()), "{all:?}");
        all
    }

    /// Nothing is wrong, and this note is there.
    #[track_caller]
    fn notes(&self, words: &str) {
        assert_eq!((self.code, self.list("findings").len()), (0, 0), "{:#}", self.report);
        let mut notes = self.list("notes").iter().filter_map(|note| note["seen"].as_str());
        assert!(notes.any(|seen| seen.contains(words)), "{words:?}: {:#}", self.report);
    }

    /// Asserts that there are no findings.
    #[track_caller]
    fn silent(&self) {
        let all = self.list("findings").len() + self.list("notes").len();
        assert_eq!((self.code, all), (0, 0), "{:#}", self.report);
    }
}

/// A topic upstream with messages in partition 0.
fn topic(cluster: &dyn Cluster, partitions: u32, messages: u64) -> TopicName {
    let name = unique_topic("check");
    cluster.create_topic(&name, partitions);
    fill(cluster, &name, messages);
    name
}

fn fill(cluster: &dyn Cluster, topic: &TopicName, messages: u64) {
    let workload = Workload::new(3);
    let batch: Vec<_> = (0..messages).map(|number| workload.message(0, number, 1_000)).collect();
    if !batch.is_empty() {
        cluster.append(topic, 0, &batch);
    }
}

/// Runs a daemon until everything is copied, then stops it in order.
fn copied(home: &Home, config: &Config, up: &dyn Cluster, down: &dyn Cluster, topic: &TopicName) {
    let daemon = Daemon::start(home, config);
    eventually(SECONDS, "the copy", || when(down.end(topic, 0) == up.end(topic, 0)));
    daemon.stop();
}

#[test]
fn a_good_place_is_ok_and_says_what_a_start_will_create() {
    let Some(brokers) = Loopbacks::start("a good place") else { return };
    let home = Home::new();
    let up = &*brokers.pair.up;
    let down = &*brokers.pair.down;
    let topic = topic(up, 3, 10);
    let config = Config::new(&brokers.pair).topic(&topic);
    Checked::of(&home, &config).notes("it will be created, partitions: 3 (auto_create)");
    assert!(down.topic(&topic).is_none(), "a check creates nothing");
    copied(&home, &config, up, down, &topic);
    Checked::of(&home, &config).silent();
    let file = home.config_file().display().to_string();
    let (code, out, _) = home.run(&["check", "--config", &file]);
    assert_eq!((code, out), (0, format!("{file}: ok\n")));
}

#[test]
fn a_cluster_that_cannot_be_used_exits_with_4_and_says_why() {
    let Some(brokers) = Loopbacks::start("a cluster that cannot be used") else { return };
    let home = Home::new();
    let up = &*brokers.pair.up;
    let topic = topic(up, 1, 0);
    let to = |address: &str| Config::between(up.address(), address).topic(&topic);

    // Bound and not listening: nobody else can take the port.
    let closed =
        socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).expect("a socket");
    let any: std::net::SocketAddr = "127.0.0.1:0".parse().expect("an address");
    closed.bind(&any.into()).expect("a port");
    let closed_at = closed.local_addr().expect("bound").as_socket().expect("IPv4").to_string();
    let [subject, seen, _, advice] = Checked::of(&home, &to(&closed_at)).only(4);
    assert_eq!(subject, "clusters.down");
    assert!(seen.contains(&format!("{closed_at} cannot be reached")), "{seen}");
    assert!(advice.contains("start the cluster or correct its address"), "{advice}");

    let [_, seen, _, advice] = Checked::of(&home, &to("no-such-host.invalid:8090")).only(4);
    assert!(seen.contains("no-such-host.invalid:8090 does not resolve"), "{seen}");
    assert!(advice.contains("name service"), "{advice}");

    let config = Config::new(&brokers.pair).topic(&topic).text(&home);
    let (head, tail) = config.rsplit_once("password = \"iggy\"").expect("the last password");
    let config = format!("{head}password = \"hunter2\"{tail}");
    let checked = Checked::of_text(&home, &config);
    let [subject, seen, _, advice] = checked.only(4);
    assert_eq!(subject, "clusters.down");
    assert!(seen.contains("refused the login: invalid credentials"), "{seen}");
    assert!(advice.contains("correct username and password"), "{advice}");
    assert!(!checked.report.to_string().contains("hunter2"), "a secret is shown");

    let options = ServerOptions { version: "0.11.1".to_owned(), ..ServerOptions::default() };
    let newer = Server::start(options).expect("a broker");
    let config = to(&newer.address().to_string());
    Checked::of(&home, &config).notes("it will be created");
    let [_, seen, expected, _] =
        Checked::of(&home, &config.down("allow_untested_server", false)).only(4);
    assert!(seen.contains("runs version 0.11.1"), "{seen}");
    assert_eq!(expected, "version 0.9.x or 0.10.x");
}

/// A server that answers whatever it receives with these bytes, and closes the connection.
fn other_service(answer: &'static [u8]) -> String {
    use std::io::{Read, Write};
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    std::thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            let _ = socket.read(&mut [0; 4096]);
            let _ = socket.write_all(answer);
            let _ = socket.shutdown(std::net::Shutdown::Write);
            let _ = socket.read_to_end(&mut Vec::new());
        }
    });
    address
}

#[test]
fn the_port_of_another_service_is_said_not_to_be_that_of_iggy() {
    let Some(brokers) = Loopbacks::start("the port of another service") else { return };
    let home = Home::new();
    let up = &*brokers.pair.up;
    let topic = topic(up, 1, 0);
    let iggy = brokers.pair.down.address().to_string();
    let to = |address: &str| Config::between(up.address(), address).topic(&topic);
    let gateway = Gateway::to(std::slice::from_ref(&iggy));
    let services = [
        (other_service(b""), "without answering the login"),
        (other_service(b"HTTP/1.1 400 Bad Request\r\n\r\n"), "an HTTP server"),
        (gateway.address(), "give it as the cluster's `gateway`"),
    ];
    // In a run with a gateway before every cluster, the daemon never dials `address` itself.
    for (address, service) in services.into_iter().filter(|_| !Gateway::is_wanted()) {
        let [_, seen, _, advice] = Checked::of(&home, &to(&address)).only(4);
        assert!(seen.contains("is not Iggy's TCP port") && seen.contains(service), "{seen}");
        assert!(!advice.contains("firewalls"), "{advice}");
    }
    let [_, seen, _, advice] = Checked::of(&home, &to(&iggy).down("gateway", &*iggy)).only(4);
    assert!(seen.contains("Iggy's own port belongs in `address`"), "{seen}");
    assert!(advice.contains("--listen"), "{advice}");
}

#[test]
fn a_mistyped_topic_is_answered_with_the_nearest_name() {
    let Some(brokers) = Loopbacks::start("a mistyped topic") else { return };
    let home = Home::new();
    let up = &*brokers.pair.up;
    let stream = unique_topic("typo").stream;
    up.create_topic(&TopicName::new(&stream, "orders"), 1);
    let suggestion = format!("did you mean \"{stream}/orders\"?");
    let config =
        |stream: &str, topic| Config::new(&brokers.pair).topic(&TopicName::new(stream, topic));
    let [_, seen, ..] = Checked::of(&home, &config(&stream, "payments")).only(1);
    assert!(!seen.contains("did you mean"), "{seen}");
    for mistyped in [config(&format!("{stream}x"), "orders"), config(&stream, "ordres")] {
        let [_, seen, ..] = Checked::of(&home, &mistyped).only(1);
        assert!(seen.ends_with(&suggestion), "{seen}");
    }
    let file = home.config_file().display().to_string();
    let (_, planned, _) = home.run(&["plan", "mirror", "--config", &file]);
    assert!(planned.contains(&suggestion), "{planned}");
    let daemon = Daemon::start(&home, &config(&stream, "ordres"));
    eventually(SECONDS, "the suggestion in status", || {
        let (_, shown, _) = home.run(&["status", "--source", "mirror", "--config", &file]);
        when(shown.contains(&suggestion))
    });
    daemon.says(&format!("http://{}/console", home.admin()));
    daemon.stop();
}

#[test]
fn of_several_addresses_one_has_to_answer() {
    let Some(brokers) = Loopbacks::start("several addresses") else { return };
    let home = Home::new();
    let up = &*brokers.pair.up;
    let down = &*brokers.pair.down;
    let topic = topic(up, 1, 0);
    let config = Config::new(&brokers.pair).topic(&topic).text(&home);
    let several = |first: &str, second: &str| {
        let one = format!("address = {:?}", down.address());
        assert!(config.contains(&one));
        config.replace(&one, &format!("addresses = [{first:?}, {second:?}]"))
    };
    let dead = "no-such-host.invalid:1";
    for config in [several(dead, &down.address()), several(&down.address(), dead)] {
        Checked::of_text(&home, &config).notes("another address of the cluster answers");
    }
    let checked = Checked::of_text(&home, &several(dead, "no-such-host.invalid:2"));
    assert_eq!((checked.code, checked.list("findings").len()), (4, 2), "{:#}", checked.report);
}

#[test]
fn a_missing_upstream_topic_is_judged_by_its_policy() {
    let Some(brokers) = Loopbacks::start("a missing upstream topic") else { return };
    let home = Home::new();
    let topic = unique_topic("check");
    let config = Config::new(&brokers.pair).topic(&topic);
    for (policy, said) in [("wait", "waits for it"), ("fail", "stop with missing_upstream")] {
        let config = config.clone().source("on_missing_upstream", policy);
        let [subject, seen, _, advice] = Checked::of(&home, &config).only(1);
        assert_eq!(subject, format!("sources.mirror: {topic}"));
        assert_eq!(seen, "does not exist on cluster up");
        assert!(advice.contains(said), "{advice}");
    }
    let config = config.source("on_missing_upstream", "create");
    Checked::of(&home, &config).notes("it will be created with one partition");
}

#[test]
fn a_destination_that_auto_create_would_mend_is_a_note_and_else_a_finding() {
    let Some(brokers) = Loopbacks::start("a destination to be mended") else { return };
    let home = Home::new();
    let up = &*brokers.pair.up;
    let down = &*brokers.pair.down;
    let topic = topic(up, 3, 0);
    let config = Config::new(&brokers.pair).topic(&topic);
    let by_hand = config.clone().source("auto_create", false);
    let [subject, seen, _, advice] = Checked::of(&home, &by_hand).only(1);
    assert_eq!(subject, format!("sources.mirror: {topic}"));
    assert_eq!(seen, "does not exist on cluster down");
    assert!(advice.contains("auto_create = true"), "{advice}");

    down.create_topic(&topic, 1);
    Checked::of(&home, &config).notes("has 1 partitions, upstream has 3; 2 will be added");
    let [_, seen, expected, _] = Checked::of(&home, &by_hand).only(1);
    assert_eq!(seen, "has 1 partitions, upstream has 3");
    assert_eq!(expected, "as many partitions as upstream");
    down.add_partitions(&topic, 2);
    Checked::of(&home, &by_hand).silent();
}

#[test]
fn a_filled_destination_without_saved_positions_is_judged_by_its_policy() {
    let Some(brokers) = Loopbacks::start("a filled destination") else { return };
    let home = Home::new();
    let up = &*brokers.pair.up;
    let down = &*brokers.pair.down;
    let topic = topic(up, 2, 5);
    down.create_topic(&topic, 2);
    fill(down, &topic, 1);
    let config = Config::new(&brokers.pair).topic(&topic);
    let [subject, seen, _, advice] = Checked::of(&home, &config).only(1);
    assert_eq!(subject, format!("sources.mirror: {topic}"));
    assert_eq!(seen, "partition 0 ends at offset 1 and there is no saved position");
    assert!(advice.contains("--partition 0 --append`"), "{advice}");
    assert!(advice.contains("tidegate state rebuild"), "{advice}");
    Checked::of(&home, &config.clone().source("on_nonempty_destination", "append"))
        .notes("the copy is appended after that");
    Checked::of(&home, &config.source("partitions", "balanced")).notes("at least once");
}

#[test]
fn saved_positions_of_another_topic_are_found_on_either_side() {
    let Some(brokers) = Loopbacks::start("saved positions of another topic") else { return };
    let home = Home::new();
    let up = &*brokers.pair.up;
    let down = &*brokers.pair.down;
    let topic = topic(up, 1, 20);
    let config = Config::new(&brokers.pair).topic(&topic);
    copied(&home, &config, up, down, &topic);

    brokers.up.purge(&topic.stream, &topic.topic).expect("a topic");
    let [_, seen, _, advice] = Checked::of(&home, &config).only(1);
    assert!(seen.contains("partition 0 ends at offset 0, below the saved position 20"), "{seen}");
    assert!(advice.contains("on_history_changed = \"follow\""), "{advice}");
    assert!(advice.contains("tidegate state rebuild"), "{advice}");

    brokers.up.recreate(&topic.stream, &topic.topic).expect("a topic");
    let [_, seen, _, advice] = Checked::of(&home, &config).only(1);
    assert!(seen.contains("the saved positions belong to a topic created at"), "{seen}");
    assert!(advice.contains("history_changed"), "{advice}");
    let config = config.source("on_history_changed", "restart");
    let [.., advice] = Checked::of(&home, &config).only(1);
    assert!(advice.contains("nothing if that is intended"), "{advice}");

    up.delete_topic(&topic);
    let [_, seen, _, advice] = Checked::of(&home, &config).only(1);
    assert_eq!(seen, "does not exist on cluster up");
    assert!(advice.contains("counts as another history"), "{advice}");

    let home = Home::new();
    let topic = self::topic(up, 1, 20);
    let config = Config::new(&brokers.pair).topic(&topic);
    copied(&home, &config, up, down, &topic);
    brokers.down.recreate(&topic.stream, &topic.topic).expect("a topic");
    let [_, seen, _, advice] = Checked::of(&home, &config).only(1);
    assert!(seen.contains("messages were copied to a topic created at"), "{seen}");
    assert!(advice.contains("--refill`"), "{advice}");
    down.delete_topic(&topic);
    let [_, seen, ..] = Checked::of(&home, &config).only(1);
    assert_eq!(seen, "does not exist on cluster down");
}

#[test]
fn an_upstream_that_lost_its_tail_and_grew_past_the_position_is_found_as_a_start_finds_it() {
    let Some(brokers) = Loopbacks::start("a lost tail") else { return };
    let home = Home::new();
    let up = &*brokers.pair.up;
    let down = &*brokers.pair.down;
    let topic = topic(up, 1, 20);
    let config = Config::new(&brokers.pair).topic(&topic);
    copied(&home, &config, up, down, &topic);
    fill(up, &topic, 10);
    Checked::of(&home, &config).silent();

    brokers.up.lose_tail(&topic.stream, &topic.topic, 0, 15).expect("a partition");
    fill(up, &topic, 25);
    let [subject, seen, _, advice] = Checked::of(&home, &config).only(1);
    assert_eq!(subject, format!("sources.mirror: {topic}"));
    assert!(seen.contains("partition 0 holds another message at offset 19"), "{seen}");
    let mut daemon = Daemon::start(&home, &config);
    let feed = daemon.wait_for_reason(SECONDS, &topic, 0, "history_changed");
    // Only the advice for a stopped daemon starts one.
    let beside = crate::support::Advice::of(&feed);
    let live = &feed["advice"];
    let (rebuild, _) = advice.split_once(" while the daemon is stopped").expect("a start");
    assert!(beside.contains(rebuild) && !beside.contains("tidegate run"), "{advice}\n{live}");
    daemon.stop();
}

#[test]
fn a_saved_position_that_include_does_not_list_is_kept_and_check_says_so() {
    let Some(brokers) = Loopbacks::start("a position that is not listed") else { return };
    let home = Home::new();
    let up = &*brokers.pair.up;
    let down = &*brokers.pair.down;
    let (first, second) = (topic(up, 1, 20), topic(up, 1, 5));
    copied(&home, &Config::new(&brokers.pair).topic(&first), up, down, &first);
    let other = Config::new(&brokers.pair).topic(&second);
    let words = format!("a position is saved for {first} to {first}, which the source no longer");
    Checked::of(&home, &other).notes(&words);
    Checked::of(&home, &other).notes("it is kept, and applies again if include and the prefixes");
    // A daemon saves meanwhile: the position is still there.
    copied(&home, &other, up, down, &second);
    Checked::of(&home, &other).notes(&words);
}

#[test]
fn beside_a_running_daemon_a_check_is_a_note_and_disturbs_nothing() {
    let Some(brokers) = Loopbacks::start("beside a running daemon") else { return };
    let home = Home::new();
    let up = &*brokers.pair.up;
    let down = &*brokers.pair.down;
    let topic = topic(up, 1, 20);
    let config = Config::new(&brokers.pair).topic(&topic);
    let daemon = Daemon::start(&home, &config);
    eventually(SECONDS, "the copy", || when(down.end(&topic, 0) == 20));
    let checked = Checked::of(&home, &config);
    checked.notes(&format!("in use by process {}", daemon.id()));
    assert_eq!(checked.list("notes").len(), 1, "{:#}", checked.report);
    fill(up, &topic, 20);
    eventually(SECONDS, "the rest", || when(down.end(&topic, 0) == 40));
    daemon.stop();
}

#[test]
fn an_unreadable_state_file_exits_with_3_unless_it_may_be_set_aside() {
    let Some(brokers) = Loopbacks::start("an unreadable state file") else { return };
    let home = Home::new();
    let topic = topic(&*brokers.pair.up, 1, 0);
    std::fs::write(home.state_dir().join("mirror.0.state"), "").expect("a file");
    let config = Config::new(&brokers.pair).topic(&topic);
    let checked = Checked::of(&home, &config);
    assert_eq!(checked.code, 3, "{:#}", checked.report);
    let seen = checked.list("findings")[0]["seen"].as_str().expect("text");
    assert!(seen.contains("mirror.0.state: the file is empty"), "{seen}");
    Checked::of(&home, &config.source("on_corrupt_state", "reset")).notes("sets it aside");
}

#[test]
fn many_topics_need_no_more_buffers_and_get_one_note() {
    let Some(brokers) = Loopbacks::start("many topics") else { return };
    let config =
        Config::new(&brokers.pair).daemon("shards", 1).daemon("max_buffered_bytes", "9MiB");
    let config = (0..250).fold(config, |config, _| config.topic(&topic(&*brokers.pair.up, 2, 0)));
    let checked = Checked::of(&Home::new(), &config);
    checked.notes("will be created");
    let [note] = &checked.list("notes")[..] else { panic!("{:#}", checked.report) };
    assert!(note["subject"].as_str().expect("text").ends_with("and 249 more topics"), "{note}");
}

#[test]
fn options_that_the_destination_does_not_know_are_named() {
    let Some(brokers) = Loopbacks::start("unknown options") else { return };
    let home = Home::new();
    let topic = unique_topic("check");
    let options = [("durability", "persisted"), ("message_expiry", "1h")];
    let created = brokers.up.create_topic_with(&topic.stream, &topic.topic, 1, &options);
    assert_eq!(created, Ok(true));
    let options = ServerOptions { flavour: Flavour::Edge5, ..ServerOptions::default() };
    let edge = Server::start(options).expect("a broker");
    let config = Config::between(brokers.pair.up.address(), edge.address()).topic(&topic);
    Checked::of(&home, &config).notes(&format!(
        "cluster down does not know these options of {topic}: durability, \
         consumer_offset_durability;"
    ));
}

#[test]
fn one_server_under_two_names_is_found_by_what_it_says_of_itself() {
    let Some(brokers) = Loopbacks::start("one server under two names") else { return };
    let home = Home::new();
    let up = &*brokers.pair.up;
    let topic = topic(up, 1, 0);
    let alias = Proxy::start(&up.address());
    let config = Config::between(up.address(), alias.address());
    let [subject, seen, expected, advice] =
        Checked::of(&home, &config.clone().topic(&topic)).only(1);
    assert_eq!(subject, "sources.mirror");
    assert!(seen.contains(&format!("{topic} would be copied onto itself")), "{seen}");
    assert!(expected.contains("no replication loop") && advice.contains("to_topic"));

    let copy = TopicName::new(&topic.stream, "copy");
    let there = config.clone().topic_to(&topic, &copy);
    Checked::of(&home, &there).notes("is the same server as clusters.down");
    let circle = there.clone().topic_to(&copy, &topic);
    let checked = Checked::of(&home, &circle);
    let circles = |f: &&Value| f["seen"].as_str().is_some_and(|seen| seen.contains("in a loop"));
    assert_eq!(checked.list("findings").iter().filter(circles).count(), 2, "{:#}", checked.report);
}

#[test]
fn a_file_is_checked_without_its_secrets_its_state_and_its_ports() {
    let home = Home::new();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let listen = taken.local_addr().expect("an address");
    let absent = home.path().join("absent").display().to_string();
    let good = format!(
        r#"daemon.state_dir = "{absent}"
        [clusters.west]
        address = "${{env:UNSET_ADDRESS}}"
        username = "${{env:UNSET_USER}}"
        password = "${{file:{absent}/password}}"
        [sources.shop]
        kind = "postgres_cdc"
        to = "west"
        connection = "${{env:UNSET_DATABASE}}"
        tables = ["public.events"]
        stream = "shop"
        topic = "events"
        [sources.hooks]
        kind = "http"
        to = "west"
        listen = "{listen}"
        token = "${{env:UNSET_TOKEN}}"
        tls = {{ cert_file = "{absent}/cert.pem", key_file = "{absent}/key.pem" }}
        tests = [{{ payload = '{{"type":"paid"}}', expect = {{ topic = "invoices" }} }}]
        [sources.hooks.transforms.route]
        topic_field = "type"
        default_stream = "hooks"
        default_topic = "other"
        mapping = {{ paid = "invoices" }}
        "#
    );
    let file = home.config_file().display().to_string();
    for (text, switch, expected) in [
        (good.clone(), "--file-only", 0),
        (good.clone(), "--offline", 2),
        (good.replace("topic_field", "topic_feild"), "--file-only", 2),
        (good.replace("env:UNSET_TOKEN", "evn:UNSET_TOKEN"), "--file-only", 2),
        (good.replace("other", "${env:UNSET_TOPIC}"), "--file-only", 2),
        (good.replace("paid = ", "due = "), "--file-only", 1),
    ] {
        std::fs::write(&file, &text).expect("a configuration file");
        let (code, out, err) = home.run(&["check", switch, "--config", &file]);
        assert_eq!(code, expected, "{text}{out}{err}");
    }
}

#[test]
fn a_copy_that_begins_during_the_check_is_not_taken_for_foreign_messages() {
    let Some(brokers) = Loopbacks::start("a check beside a first start") else { return };
    let (up, down) = (&*brokers.pair.up, &*brokers.pair.down);
    let topic = topic(up, 1, 10);
    let home = Home::new();
    let proxy = Proxy::start(&down.address());
    let slow = home.path().join("slow.toml");
    let config = Config::between(up.address(), proxy.address()).topic(&topic);
    std::fs::write(&slow, config.down("connect_timeout", "60s").text(&home)).expect("a file");
    proxy.pause();
    std::thread::scope(|scope| {
        let check = scope.spawn(|| home.run(&["check", "--config", &slow.display().to_string()]));
        eventually(SECONDS, "the check's connection", || when(proxy.accepted() > 0));
        let _daemon = Daemon::start(&home, &Config::new(&brokers.pair).topic(&topic));
        eventually(SECONDS, "the copy", || when(down.end(&topic, 0) == 10));
        proxy.resume();
        let (code, out, err) = check.join().expect("a check");
        assert_eq!(code, 0, "{out}{err}");
    });
}

#[test]
fn the_text_has_the_first_of_many_warnings_and_json_has_all() {
    let home = Home::new();
    let entries = "{ stream = 's', topic = 'x' },\n".repeat(151);
    let config = format!(
        "[daemon]\nstate_dir = 's'\n[clusters.w]\naddress = '127.0.0.1:1'\ntoken = 't'\n\
         [sources.r]\nkind = 'random'\nto = 'w'\nstream = 's'\ntopic = 't'\n\
         [sources.r.routing.admission]\nmode = 'denylist'\ndenylist = [{entries}]"
    );
    std::fs::write(home.config_file(), config).expect("a configuration file");
    let file = home.config_file().display().to_string();
    let (code, text, errors) = home.run(&["check", "--file-only", "--config", &file]);
    assert_eq!((code, text.matches("listed twice").count()), (0, 100), "{text}{errors}");
    assert!(text.contains("and 50 more, which --json lists"), "{text}");
    let (_, json, _) = home.run(&["check", "--file-only", "--json", "--config", &file]);
    assert_eq!(json.matches("listed twice").count(), 150);
}
