//! The thread of a shard with its pipeline, over io_uring and over epoll.

use std::collections::BTreeMap;
use std::io::Read;
use std::net::TcpListener;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::mirror::setup;
use crate::batch::FeedId;
use crate::config::{ClusterPlan, Config, Credentials, MirrorPlan, SystemSecrets};
use crate::control::saved::SavedRouted;
use crate::loopback::{Message, Server, ServerOptions};
use crate::net::resolve::ResolverThread;
use crate::os::mailbox::{ChannelSender, Inbox, mailbox};
use crate::os::pin;
use crate::os::runtime::{IoDriver, Runtimes};
use crate::shard::driver::event_loop::{ShardStart, start_thread};
use crate::shard::event::{FeedSpec, Input};
use crate::shard::message::{ShardCommand, ShardMessage};
use crate::shard::pipeline::PipelineConfig;
use crate::shard::pipeline::paths::Pacing;
use crate::state_dir::{FileFaults, StateDir};
use crate::statefile::format;
use crate::status::report::{FeedReport, ShardReport};

const PATIENCE: Duration = Duration::from_secs(10);
const BUFFER_LIMIT: u64 = 64 << 20;
/// How often a test wakes the shard.
const ROUNDS: usize = 30;

struct Rig {
    commands: ChannelSender<ShardCommand>,
    messages: Inbox<(u16, ShardMessage)>,
    bell: UnixStream,
    thread: JoinHandle<()>,
    reports: Vec<ShardReport>,
    dir: tempfile::TempDir,
}

impl Rig {
    fn start(driver: IoDriver, clusters: &[Arc<ClusterPlan>]) -> Rig {
        let (commands, inbox, heard) = mailbox(2048).expect("sockets");
        let (to_control, messages, bell) = mailbox(64).expect("sockets");
        bell.set_read_timeout(Some(PATIENCE)).expect("a socket");
        let dir = tempfile::tempdir().expect("a directory");
        let pacing = Pacing::SharedBy(1);
        let start = ShardStart {
            pipeline: PipelineConfig { shard: 7, buffer_limit: BUFFER_LIMIT, seed: 1, pacing },
            cpu: pin::allowed_cpus().expect("a mask").first().copied(),
            runtimes: Runtimes::new(driver),
            clusters: BTreeMap::from_iter(clusters.iter().map(|it| (it.key.clone(), it.clone()))),
            state_dir: Arc::new(StateDir::new(dir.path())),
            faults: FileFaults::default(),
            resolver: ResolverThread::start().expect("a thread"),
            inside: None,
            inbox: (inbox, heard),
            post: to_control,
        };
        let thread = start_thread(start).expect("a thread");
        Rig { commands, messages, bell, thread, reports: Vec::new(), dir }
    }

    fn send(&self, command: impl Into<ShardCommand>) {
        assert!(self.commands.send(command.into()).is_ok(), "no room");
    }

    /// Waits for the next message. A status report is kept, and returned as `None`.
    fn next(&mut self) -> Option<ShardMessage> {
        loop {
            match self.messages.take() {
                Some((7, ShardMessage::Status(report))) => {
                    self.reports.push(*report);
                    return None;
                }
                Some((7, message)) => return Some(message),
                Some((shard, _)) => panic!("a message from shard {shard}"),
                None => {
                    let _ = self.bell.read(&mut [0; 16]).expect("a message in time");
                    self.messages.clear_bell();
                }
            }
        }
    }

    /// The source whose removal the next message confirms.
    fn removed(&mut self) -> String {
        loop {
            match self.next() {
                Some(ShardMessage::Removed(removed)) => return removed.source.to_string(),
                Some(other) => panic!("{other:?}"),
                None => {}
            }
        }
    }

    /// Waits for the report of a feed whose position is on disk, and lets every save proceed.
    fn feed_at(&mut self, position: u64) -> FeedReport {
        let deadline = Instant::now() + 6 * PATIENCE;
        loop {
            assert!(Instant::now() < deadline, "the feed has not reached {position}");
            match self.next() {
                Some(ShardMessage::Save(save)) => self.send(ShardCommand::Shared(save, Ok(()))),
                Some(ShardMessage::Ended(result)) => panic!("the thread has ended: {result:?}"),
                _ => {}
            }
            let mut feeds = self.reports.last().into_iter().flat_map(|report| &report.feeds);
            if let Some(feed) = feeds.find(|feed| feed.durable_position == position) {
                return feed.clone();
            }
        }
    }

    fn ended(&mut self) -> Result<(), String> {
        loop {
            if let Some(ShardMessage::Ended(result)) = self.next() {
                return result;
            }
        }
    }

    fn stop(mut self) -> Vec<ShardReport> {
        self.send(ShardCommand::Stop);
        assert_eq!(self.ended(), Ok(()));
        self.thread.join().expect("ended");
        self.reports
    }
}

fn both(test: impl Fn(IoDriver)) {
    test(IoDriver::Uring);
    test(IoDriver::Epoll);
}

/// An input that a shard without sources confirms at once.
fn remove(source: impl ToString) -> Input {
    Input::Remove(source.to_string().into(), Duration::ZERO)
}

fn cluster(key: &str, address: impl ToString) -> Arc<ClusterPlan> {
    Arc::new(ClusterPlan {
        addresses: vec![address.to_string()],
        credentials: Credentials::Password { username: "iggy".into(), password: "iggy".into() },
        ..ClusterPlan::clone(&setup::cluster(key))
    })
}

fn feed(plan: MirrorPlan) -> FeedSpec {
    FeedSpec {
        id: FeedId(0),
        plan: Arc::new(plan),
        topic: 0,
        partition: 0,
        saved: None,
        first_count: 1,
        generation: 0,
        upstream_created_at: 1,
        downstream_created_at: 1,
    }
}

/// A shard with a capture that reads from `database`, and writes to `destination`.
fn start_capture(driver: IoDriver, database: &TcpListener, destination: &Server) -> Rig {
    let text = format!(
        "daemon.state_dir = '/nowhere'\n\
         clusters.west = {{ address = '{}', username = 'iggy', password = 'iggy' }}\n\
         [sources.shop]\nkind = 'postgres_cdc'\nto = 'west'\ntables = ['orders']\n\
         connection = 'host=127.0.0.1 port={} user=u sslmode=disable'\n\
         retry_interval = '10ms'\nrouting = {{ default_stream = 's', default_topic = 't' }}",
        destination.control().address(),
        database.local_addr().expect("bound").port(),
    );
    let config = Config::parse(&text, "test", &SystemSecrets).unwrap_or_else(|it| panic!("{it}"));
    let rig = Rig::start(driver, &[config.clusters["west"].clone()]);
    let opened = SavedRouted::default().open(FeedId(0), &config.routed[0], false);
    rig.send(Input::AddRouted(Box::new(opened.expect("no checkpoint").0)));
    rig
}

/// A shard also wakes to send its periodic report. If nothing else woke it, each of the [`ROUNDS`]
/// would have waited for a report.
fn assert_not_woken_by_reports(rig: Rig) {
    let reports = rig.stop().len();
    assert!(reports < ROUNDS * 2 / 3, "{reports} reports in {ROUNDS} rounds");
}

#[test]
fn a_command_wakes_a_sleeping_shard() {
    both(|driver| {
        let mut rig = Rig::start(driver, &[]);
        for order in 0..ROUNDS as u64 {
            std::thread::sleep(Duration::from_millis(3));
            rig.send(remove(order));
            assert_eq!(rig.removed(), order.to_string());
            // The shard reports before each removal, which says nothing about its timer.
            rig.reports.pop();
        }
        assert_not_woken_by_reports(rig);
    });
}

#[test]
fn a_timer_wakes_the_shard_and_a_failed_dial_is_repeated() {
    both(|driver| {
        let upstream = TcpListener::bind("127.0.0.1:0").expect("a port");
        let from = cluster("east", upstream.local_addr().expect("bound"));
        let rig = Rig::start(driver, std::slice::from_ref(&from));
        let retry_interval = Duration::from_millis(12);
        let max_retry_interval = retry_interval;
        let plan = MirrorPlan { from, retry_interval, max_retry_interval, ..setup::plan() };
        rig.send(Input::AddFeed(Box::new(feed(plan))));
        for _ in 0..ROUNDS {
            drop(upstream.accept().expect("a dial"));
        }
        assert_not_woken_by_reports(rig);
    });
}

#[test]
fn a_lost_connection_to_postgres_is_dialled_again_and_closed_at_a_stop() {
    both(|driver| {
        let database = TcpListener::bind("127.0.0.1:0").expect("a port");
        let destination = Server::start(ServerOptions::default()).expect("a broker");
        let rig = start_capture(driver, &database, &destination);
        // A capture has two connections, so the fifth belongs to a later attempt.
        (0..4).for_each(|_| drop(database.accept().expect("a dial")));
        let (mut peer, _) = database.accept().expect("a dial");
        peer.set_read_timeout(Some(PATIENCE)).expect("a socket option");
        rig.stop();
        // A reset is an end, too; a timeout is none.
        if let Err(error) = peer.read_to_end(&mut Vec::new()) {
            assert_eq!(error.raw_os_error(), Some(libc::ECONNRESET), "{error}");
        }
    });
}

#[test]
fn reports_come_twice_a_second_and_show_a_turning_pinned_loop() {
    both(|driver| {
        let started = Instant::now();
        let mut rig = Rig::start(driver, &[]);
        (0..3).for_each(|_| assert!(rig.next().is_none()));
        let reports = rig.stop();
        // One comes at the start, one at the end, and one at each half second of a shared clock.
        let most = 2 + started.elapsed().as_millis().div_ceil(500) as usize;
        assert!((4..=most).contains(&reports.len()), "{} reports of {most}", reports.len());
        let first = reports[0].figures;
        let last = reports[reports.len() - 1].figures;
        assert!(last.loop_turns > first.loop_turns);
        assert_eq!((last.buffered, last.buffer_limit, last.shard), (0, BUFFER_LIMIT, 7));
        assert_eq!(last.cpu, pin::allowed_cpus().expect("a mask").first().copied());
        assert!(driver == IoDriver::Uring || last.io_driver == "epoll");
    });
}

#[test]
fn messages_beyond_the_mailbox_are_kept_in_order_and_none_is_lost() {
    both(|driver| {
        let mut rig = Rig::start(driver, &[]);
        let sources = (0..1000).map(|number| format!("{number:04}"));
        sources.clone().for_each(|source| rig.send(remove(source)));
        std::thread::sleep(Duration::from_millis(50));
        sources.for_each(|source| assert_eq!(rig.removed(), source));
        rig.stop();
    });
}

#[test]
fn a_panic_is_the_threads_last_message() {
    both(|driver| {
        let mut rig = Rig::start(driver, &[]);
        rig.send(Input::AddFeed(Box::new(FeedSpec { topic: 9, ..feed(setup::plan()) })));
        let why = rig.ended().expect_err("the plan has no such topic");
        assert!(why.starts_with("panicked: index out of bounds"), "{why}");
    });
}

#[test]
fn a_position_that_is_reported_as_durable_is_on_disk_also_after_a_gap() {
    both(|driver| {
        let servers = [(); 2].map(|()| Server::start(ServerOptions::default()).expect("a broker"));
        let [up, down] = servers.each_ref().map(Server::control);
        let [from, to] = [("east", &up), ("west", &down)].map(|(key, server)| {
            assert!(server.create_topic("orders", "events", 1));
            cluster(key, server.address())
        });
        let append = |id| {
            let payload = "text".into();
            let user_headers = Default::default();
            let message = Message { id, origin_timestamp: 1, payload, user_headers };
            up.append("orders", "events", 0, &[message]).expect("a partition");
        };
        append(1);
        let mut rig = Rig::start(driver, &[from.clone(), to.clone()]);
        rig.send(Input::AddFeed(Box::new(FeedSpec {
            upstream_created_at: up.created_at("orders", "events").expect("a topic"),
            downstream_created_at: down.created_at("orders", "events").expect("a topic"),
            ..feed(MirrorPlan { from, to, ..setup::plan() })
        })));
        rig.feed_at(1);
        up.stop();
        (2..=4).for_each(append);
        up.retain_from("orders", "events", 0, 3).expect("a partition");
        up.start().expect("the same address");
        assert_eq!(rig.feed_at(4).counters.gap_messages, 2);
        let image = std::fs::read(rig.dir.path().join("test.7.state")).expect("the file");
        assert_eq!(format::decode(&image, "test.7.state").expect("whole").feeds[0].position, 4);
        rig.stop();
    });
}
