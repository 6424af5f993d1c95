//! Captures that three daemons share through a real etcd.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use super::switches::{once, row_ids};
use crate::support::fleet::{ALL, Fleet, SHORT_LEASE};
use crate::support::stage::{Got, Stage};
use crate::support::{Daemon, Postgres};

const ORDERS: &str = "create table orders (id bigint primary key)";
const BOUND: &str = "tables = [\"public.orders\"]\nstream = \"$stream\"\ntopic = \"orders\"\n";
/// Each captures the same table to a stream of its own.
const SOURCES: [&str; 3] = ["shop", "second", "third"];
const LOST: &str = "coordination_lost";

struct Rig<'a> {
    fleet: Fleet,
    stage: &'a Stage,
    /// The id of the last committed row.
    written: &'a AtomicI64,
}

impl Rig<'_> {
    /// Waits until each source runs on one of `members`, and each of them runs one at least.
    #[track_caller]
    fn spread(&mut self, members: &[usize]) {
        self.fleet.until(&format!("equal shares on {members:?}"), |fleet| {
            let share = |member: &usize| -> Vec<&str> {
                let runs = |key: &&str| {
                    let source = fleet.source(*member, key);
                    source["status"] == "Running" && source["reason"] != "standby"
                };
                SOURCES.into_iter().filter(runs).collect()
            };
            let shares: Vec<_> = members.iter().map(share).collect();
            let all = shares.concat();
            shares.iter().all(|share| !share.is_empty())
                && all.len() == SOURCES.len()
                && SOURCES.iter().all(|key| all.contains(key))
        });
    }

    /// Waits until the sources are spread, and have delivered every row that is committed now.
    #[track_caller]
    fn shared_by(&mut self, members: &[usize]) {
        self.spread(members);
        let stage = self.stage;
        let last = self.written.load(Ordering::Relaxed);
        for source in SOURCES {
            let what = format!("row {last} of {source}");
            self.fleet.until(&what, |_| row_ids(&got(stage, source)).contains(&last));
            let ids = row_ids(&once(got(stage, source)));
            assert!(ids.iter().copied().eq(1..=ids.len() as i64), "{source}: {ids:?}");
        }
    }

    fn suffer(&mut self) {
        self.shared_by(&ALL);
        for member in ALL {
            self.fleet.stop(member);
            self.fleet.start(member);
            self.shared_by(&ALL);
        }

        self.fleet.kill(0);
        self.shared_by(&[1, 2]);
        self.fleet.start(0);
        self.shared_by(&ALL);

        self.fleet.freeze(1);
        self.shared_by(&[0, 2]);
        self.fleet.thaw(1);
        self.shared_by(&ALL);

        self.fleet.proxies[2].pause();
        self.fleet.until_reason(&[2], SOURCES[0], LOST);
        self.shared_by(&[0, 1]);
        self.fleet.etcd.kill();
        self.fleet.proxies[2].resume();
        SOURCES.iter().for_each(|source| self.fleet.until_reason(&ALL, source, LOST));
        self.stage.released();
        self.fleet.etcd.restart();
        self.shared_by(&ALL);
    }
}

fn got(stage: &Stage, source: &str) -> Vec<Got> {
    if source == SOURCES[0] { stage.got("orders") } else { stage.got_of(source, "orders") }
}

/// Sets the flag also when the test fails.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn captures_are_complete_through_restarts_a_kill_a_freeze_and_outages_of_etcd() {
    // By the server's own setting, a frozen member would hold its slot for ever.
    let pg = Postgres::start_with(&[("wal_sender_timeout", "0")]);
    let mut stage = Stage::on(pg, ORDERS, BOUND);
    SOURCES[1..].iter().for_each(|key| stage.add_source(key, BOUND));
    let mut fleet = Fleet::new(SHORT_LEASE);
    for member in ALL {
        std::mem::swap(&mut stage.home, &mut fleet.homes[member]);
        let text = stage.config();
        std::mem::swap(&mut stage.home, &mut fleet.homes[member]);
        fleet.configure(member, &text);
        fleet.start(member);
    }
    let written = AtomicI64::new(1);
    let is_over = AtomicBool::new(false);
    let mut rig = Rig { fleet, stage: &stage, written: &written };
    // A capture begins where its slot is created.
    rig.spread(&ALL);
    let mut session = stage.pg.session("postgres");
    session.sql("insert into orders values (1)");
    std::thread::scope(|scope| {
        let _ending = SetOnDrop(&is_over);
        scope.spawn(|| {
            for id in (2..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                session.sql(&format!("insert into orders values ({id})"));
                written.store(id, Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(100));
            }
        });
        rig.suffer();
    });
    rig.shared_by(&ALL);
}

#[test]
fn a_member_with_a_stale_password_takes_no_capture_and_a_standby_forgets_accept_gap() {
    let mut stage = Stage::new(ORDERS, BOUND);
    let mut fleet = Fleet::new(SHORT_LEASE);
    for member in ALL {
        std::mem::swap(&mut stage.home, &mut fleet.homes[member]);
        let text = stage.config();
        std::mem::swap(&mut stage.home, &mut fleet.homes[member]);
        let password = if member == 1 { "password = \"stale\"" } else { "password = \"iggy\"" };
        fleet.configure(member, &text.replace("password = \"iggy\"", password));
    }
    fleet.start(0);
    fleet.until_reason(&[0], SOURCES[0], "");
    fleet.start(1);
    fleet.until_reason(&[1], SOURCES[0], "login_refused");
    let standby = Daemon::start_as(&fleet.homes[2], &["--accept-gap"], &[]);
    standby.says("--accept-gap is ignored");
    fleet.stop(0);
    stage.pg.session("postgres").sql("insert into orders values (1)");
    fleet.until("the row", |_| row_ids(&stage.got("orders")) == [1]);
    assert!(!fleet.daemon(1).lines().concat().contains("streaming from slot"));
}
