//! Two daemons, each with a mirror and a capture, under a steady load and continuous faults. The
//! run is brief in the normal test suite, and takes an hour under `scripts/soak`.
//!
//! One daemon is killed repeatedly. The other survives all other faults, and its memory and
//! descriptors must not grow. At the end both copies are compared with the input, message by
//! message.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fastrand::Rng;
use serde_json::{Value, json};
use tidegate::batch::TopicName;
use tidegate::internals::Signal;
use tidegate::loopback::{Restart, Scope, Times};

use super::capture::{Done, EVENTS, HOT, commit, group, rows, undone, updates};
use super::flat::{self, Sample, Verdict};
use super::mischief::any_fault;
use super::witness::{self, Truth};
use crate::support::stage::got_in;
use crate::support::{
    Daemon, Home, Loopbacks, Postgres, Proxy, Stop, Toward, Writer, compare, eventually, seed,
    unique, when,
};

const PARTITIONS: u32 = 3;
/// Messages a second that the mirrors copy.
const MESSAGES: u64 = 250;
/// Changes come in bursts of some seventy.
const COMMIT_EVERY: Duration = Duration::from_millis(300);
/// After the last fault everything arrives within this time.
const PATIENCE: Duration = Duration::from_secs(180);

/// How long faults go on: `TIDEGATE_SOAK_SECONDS`.
fn span() -> Duration {
    let given = std::env::var("TIDEGATE_SOAK_SECONDS").ok();
    Duration::from_secs(given.map_or(15, |text| text.parse().expect("a number of seconds")))
}

/// A daemon and its files.
struct Resident {
    name: &'static str,
    home: Home,
    program: PathBuf,
    daemon: Daemon,
}

/// The clusters, the database, the proxies to them, and the daemons.
struct World {
    brokers: Loopbacks,
    pg: Arc<Postgres>,
    /// To upstream, the destination and the database.
    ways: [Proxy; 3],
    topic: TopicName,
    rng: Rng,
    mortal: Resident,
    lasting: Resident,
    faults: BTreeMap<&'static str, u64>,
}

#[test]
fn an_endless_run_of_faults_loses_nothing_and_leaves_memory_and_descriptors_flat() {
    let test = "an_endless_run_of_faults_loses_nothing_and_leaves_memory_and_descriptors_flat";
    let Some(brokers) = Loopbacks::start(test) else { return };
    let seed = seed(test);
    let span = span();
    let mut world = World::new(brokers, Rng::with_seed(seed));
    // Rows committed before the slot existed are not captured.
    world.at_rest();
    world.pg.sql(&rows(HOT));
    let before = world.at_rest();
    let up = Arc::clone(&world.brokers.pair.up);
    let writer = Writer::start(up, &world.topic, PARTITIONS, MESSAGES, seed);
    let samples = world.endure(span);
    writer.stop();
    // Clear unused faults, which would otherwise hit the comparison.
    for broker in [&world.brokers.up, &world.brokers.down] {
        broker.clear_all();
    }
    let after = world.at_rest();
    let verdict = flat::judge(&samples, before, after);
    let mut result = world.result(seed, span, &samples, &verdict);
    // Before the comparison, which ends the run if it finds something.
    publish(&result);
    result["copies"] = world.compare();
    result["passed"] = verdict.holds().into();
    publish(&result);
    println!("{:#}", result["verdict"]);
    println!("{:#}", result["copies"]);
    println!("faults: {}", result["faults"]);
    assert!(verdict.holds(), "not flat, see above");
}

/// Writes what is known so far to `TIDEGATE_SOAK_RESULT`, a line for each part.
fn publish(result: &Value) {
    let Some(path) = std::env::var_os("TIDEGATE_SOAK_RESULT") else { return };
    let parts = result.as_object().expect("an object").iter();
    let lines: Vec<String> = parts.map(|(key, part)| format!("  {key:?}: {part}")).collect();
    let text = format!("{{\n{}\n}}\n", lines.join(",\n"));
    std::fs::write(path, text).expect("a place for the result");
}

impl Resident {
    fn start(name: &'static str, sources: &str) -> Resident {
        let home = Home::new();
        // A build meanwhile must not change what is being tested. Another process copies, since
        // a file that a fork of this one has open for writing cannot be run.
        let program = home.path().join("tidegate");
        let copied = Command::new("cp").arg(env!("CARGO_BIN_EXE_tidegate")).arg(&program).status();
        assert!(copied.expect("cp").success());
        // Whoever is not root may only count the descriptors of a process that can be dumped.
        let text = format!(
            "[daemon]\nstate_dir = {:?}\nmax_buffered_bytes = \"64MiB\"\ncore_dumps = true\n\
             [admin]\nlisten = \"{}\"\n{}",
            home.state_dir().display().to_string(),
            home.admin(),
            sources.replace("$name", name),
        );
        std::fs::write(home.config_file(), text).expect("a configuration file");
        let daemon = launch(&program, &home);
        Resident { name, home, program, daemon }
    }
}

/// On a disk that takes files in pieces, and is full as long as the file `full` exists.
fn launch(program: &Path, home: &Home) -> Daemon {
    let mut command = Command::new(program);
    let full = home.path().join("full");
    let rules = format!("write:short=1500;any:enospc:while={}", full.display());
    command.env("TIDEGATE_FAULT_FILES", rules);
    Daemon::start_command(command, home, &[])
}

impl World {
    fn new(brokers: Loopbacks, rng: Rng) -> World {
        let pg = Arc::new(Postgres::start());
        pg.sql(EVENTS);
        witness::begin(&pg);
        let topic = TopicName::new(&unique("soak"), "events");
        brokers.pair.up.create_topic(&topic, PARTITIONS);
        let places = [brokers.pair.up.address(), brokers.pair.down.address(), pg.address()];
        let ways = places.map(|place| Proxy::start(&place));
        let cluster = |name: &str, way: &Proxy| {
            format!(
                "[clusters.{name}]\naddress = \"{}\"\nusername = \"iggy\"\npassword = \"iggy\"\n\
                 allow_untested_server = true\nconnect_timeout = \"2s\"\n\
                 request_timeout = \"2s\"\n",
                way.address()
            )
        };
        let retries = "retry_interval = \"100ms\"\nmax_retry_interval = \"1s\"\n";
        let sources = format!(
            "{}{}[sources.mirror]\nkind = \"iggy\"\nfrom = \"up\"\nto = \"down\"\n{retries}\
             include = [{{ stream = {:?}, topic = \"events\", to_stream = \"$name\" }}]\n\
             [sources.$name]\nkind = \"postgres_cdc\"\nto = \"down\"\n{retries}\
             connection = \"postgresql://postgres@{}/postgres\"\ntables = [\"public.events\"]\n\
             stream = \"$name\"\ntopic = \"rows\"\nmax_batch_bytes = \"64KiB\"\n\
             accept_risks = ['routing_identity']\n\
             [sources.$name.routing]\npartition_key_column = \"grp\"\n\
             on_row_moved = 'update_only'\n\
             [sources.$name.routing.topic_defaults]\npartitions_count = {PARTITIONS}\n",
            cluster("up", &ways[0]),
            cluster("down", &ways[1]),
            topic.stream,
            ways[2].address(),
        );
        let [mortal, lasting] = ["mortal", "lasting"].map(|name| Resident::start(name, &sources));
        World { brokers, pg, ways, topic, rng, mortal, lasting, faults: BTreeMap::new() }
    }

    /// Injects faults one after the other while changes are committed, and returns the samples of
    /// the long-lived daemon.
    fn endure(&mut self, span: Duration) -> Vec<Sample> {
        let stop = AtomicBool::new(false);
        let pid = self.lasting.daemon.id();
        let mut rng = self.rng.fork();
        let pg = Arc::clone(&self.pg);
        // A fault every few seconds for an hour, several a second for moments.
        let longest_pause = (span.as_millis() as u64 / 20).clamp(300, 5_000);
        std::thread::scope(|scope| {
            let done = Done(&stop);
            let stop = &stop;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let begun = Instant::now();
                    commit(&pg, &changes(&mut rng));
                    std::thread::sleep(COMMIT_EVERY.saturating_sub(begun.elapsed()));
                }
            });
            let sampler = scope.spawn(move || flat::samples(pid, span, stop));
            let begun = Instant::now();
            while begun.elapsed() < span {
                std::thread::sleep(Duration::from_millis(self.rng.u64(100..longest_pause)));
                let kind = self.strike();
                *self.faults.entry(kind).or_insert(0) += 1;
                self.lasting.daemon.assert_running();
                self.mortal.daemon.assert_running();
            }
            drop(done);
            sampler.join().expect("no panic")
        })
    }

    /// One fault; its kind.
    fn strike(&mut self) -> &'static str {
        match self.rng.u8(..16) {
            0..4 => self.kill(),
            4 | 5 => self.freeze(),
            6 => {
                self.way().cut();
                "connections cut"
            }
            7..10 => self.half_open(),
            10 => self.slow_down(),
            11 | 12 => self.misbehave(),
            13 => self.restart_broker(),
            14 => self.restart_database(),
            _ => self.fill_disk(),
        }
    }

    fn millis(&mut self, range: std::ops::Range<u64>) -> Duration {
        Duration::from_millis(self.rng.u64(range))
    }

    fn way(&mut self) -> &Proxy {
        &self.ways[self.rng.usize(..3)]
    }

    fn kill(&mut self) -> &'static str {
        let Resident { home, program, daemon, .. } = &mut self.mortal;
        std::mem::replace(daemon, launch(program, home)).kill();
        "SIGKILL"
    }

    fn freeze(&mut self) -> &'static str {
        let time = self.millis(50..3_000);
        let frozen = if self.rng.bool() { &self.mortal } else { &self.lasting };
        frozen.daemon.signal(Signal::Stop);
        std::thread::sleep(time);
        frozen.daemon.signal(Signal::Continue);
        "SIGSTOP"
    }

    /// For long enough to be noticed, or not quite.
    fn half_open(&mut self) -> &'static str {
        let time = self.millis(500..7_000);
        let direction = self.rng.u8(..3);
        let way = self.way();
        let kind = match direction {
            0 => {
                way.pause_toward(Toward::Server);
                "half open, towards the server"
            }
            1 => {
                way.pause_toward(Toward::Client);
                "half open, towards the daemon"
            }
            _ => {
                way.pause();
                "half open, both directions"
            }
        };
        std::thread::sleep(time);
        // Drop the buffered bytes with the connection, as a network would. They must not arrive
        // late.
        way.cut();
        way.resume();
        kind
    }

    fn slow_down(&mut self) -> &'static str {
        let delay = self.millis(5..150);
        let time = self.millis(200..3_000);
        let way = self.way();
        way.delay(delay);
        std::thread::sleep(time);
        way.delay(Duration::ZERO);
        "slow network"
    }

    fn misbehave(&mut self) -> &'static str {
        let scopes = [Scope::sends(), Scope::polls(), Scope::others(), Scope::logins()];
        let scope = scopes[self.rng.usize(..scopes.len())].clone();
        let fault = any_fault(&mut self.rng);
        let times = Times::Next(self.rng.u32(1..4));
        let broker = if self.rng.bool() { &self.brokers.up } else { &self.brokers.down };
        broker.fault(fault, scope, times);
        "requests and replies lost, refused or late"
    }

    fn restart_broker(&mut self) -> &'static str {
        let starting_for = self.millis(0..300);
        let downtime = self.millis(0..3_000);
        let restart = Restart { lose_tail: 0, starting_for, downtime };
        let broker = if self.rng.bool() { &self.brokers.up } else { &self.brokers.down };
        broker.restart(restart).expect("the broker's port");
        "broker restarted"
    }

    fn restart_database(&mut self) -> &'static str {
        match self.rng.u8(..4) {
            0 => self.pg.kill9(),
            1 => self.pg.stop(Stop::Immediate),
            2 => self.pg.stop(Stop::Fast),
            _ => {
                let all = "select pg_terminate_backend(pid) from pg_stat_replication";
                self.pg.sql(all);
                return "walsenders ended";
            }
        }
        self.pg.launch();
        "database restarted"
    }

    fn fill_disk(&mut self) -> &'static str {
        let time = self.millis(100..2_000);
        let resident = if self.rng.bool() { &self.mortal } else { &self.lasting };
        let flag = resident.home.path().join("full");
        std::fs::write(&flag, "").expect("a flag");
        std::thread::sleep(time);
        std::fs::remove_file(&flag).expect("a flag");
        "disk full"
    }

    /// Waits until both daemons have delivered everything and are running, and samples the
    /// long-lived one.
    fn at_rest(&mut self) -> Sample {
        let end = self.pg.value("select pg_current_wal_insert_lsn()");
        self.pg.sql("select pg_switch_wal()");
        let all = format!(
            "select count(*) from pg_replication_slots \
             where slot_name like 'tidegate%' and confirmed_flush_lsn >= '{end}'"
        );
        let pair = &self.brokers.pair;
        let written = pair.up.total(&self.topic, PARTITIONS);
        for Resident { name, daemon, .. } in [&mut self.mortal, &mut self.lasting] {
            eventually(PATIENCE, &format!("the {name} daemon to deliver and to run"), || {
                daemon.assert_running();
                let copied = pair.down.total(&TopicName::new(name, "events"), PARTITIONS);
                let ready = copied >= written && daemon.get("/readyz").is_ok_and(|it| it.0 == 200);
                when(ready && self.pg.value(&all) == "2")
            });
        }
        flat::settled(self.lasting.daemon.id())
    }

    /// Panics unless every written message is at its destination. Returns the counts.
    fn compare(&mut self) -> Value {
        let truth = Truth::of(&self.pg);
        let mut found = serde_json::Map::new();
        for name in [self.mortal.name, self.lasting.name] {
            let (up, down) = (&*self.brokers.pair.up, &*self.brokers.pair.down);
            let [events, table] = ["events", "rows"].map(|topic| TopicName::new(name, topic));
            let mirrored = compare(up, &self.topic, down, &events, PARTITIONS);
            assert!(mirrored.is_exact(), "{name}: {mirrored}");
            let captured = truth.compare(&got_in(down, &table), group);
            found.insert(
                name.to_owned(),
                json!({
                    "mirror": { "messages": mirrored.messages, "lost": 0, "repeated": 0 },
                    "capture": {
                        "changes": captured.changes, "lost": 0, "repeated": captured.repeats
                    },
                }),
            );
        }
        found.into()
    }

    fn result(&self, seed: u64, span: Duration, samples: &[Sample], verdict: &Verdict) -> Value {
        json!({
            "seed": seed,
            "seconds": span.as_secs(),
            "machine": flat::machine(),
            "faults": self.faults,
            "verdict": verdict.json(),
            "passed": false,
            "samples": {
                "columns": ["second", "memory_kib", "descriptors"],
                "rows": samples.iter().map(Sample::row).collect::<Vec<_>>(),
            },
        })
    }
}

/// Random inserts, updates and rollbacks.
fn changes(rng: &mut Rng) -> String {
    let count = rng.u64(1..60);
    let lost = format!("begin;\n{}rollback;\n", undone(count));
    rows(count).repeat(2) + &lost + &updates(rng)
}
