//! A reply of 200 means that Iggy has the message: under kills, outages, pauses and stops.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tidegate::internals::Signal;
use tidegate::loopback::{Fault, Scope, Times};

use super::{BOUND, Rig, head};
use crate::support::stage::limit;
use crate::support::{Daemon, eventually, when};

#[test]
fn every_webhook_that_was_answered_200_survives_kills_and_stops() {
    let rig = Rig::new(BOUND);
    let is_over = AtomicBool::new(false);
    let begun = std::time::Instant::now();
    let send = |sender: usize| {
        let mut acked = Vec::new();
        let mut numbers = 0..;
        while !is_over.load(Ordering::Relaxed) && begun.elapsed() < limit() {
            let Ok(mut connection) = rig.try_connect() else {
                std::thread::sleep(Duration::from_millis(5));
                continue;
            };
            for body in numbers.by_ref().take(100).map(|number| format!("{sender}-{number}")) {
                match connection.post("/events", "", body.as_bytes()) {
                    Ok(reply) if reply.status == 200 => acked.push(body),
                    Ok(reply) => reply.assert(503, "retry-after: 1"),
                    Err(_) => break,
                }
            }
        }
        acked
    };
    let acked: Vec<String> = std::thread::scope(|scope| {
        let senders: Vec<_> = (0..4).map(|sender| scope.spawn(move || send(sender))).collect();
        for end in [Daemon::kill, Daemon::stop, Daemon::kill, Daemon::stop] {
            let before = rig.broker.acked().messages;
            let daemon = rig.start();
            eventually(limit(), "traffic", || when(rig.broker.acked().messages > before + 200));
            end(daemon);
        }
        is_over.store(true, Ordering::Relaxed);
        senders.into_iter().flat_map(|sender| sender.join().unwrap()).collect()
    });
    let stored: BTreeSet<String> = rig.payloads("all").into_iter().collect();
    assert!(acked.len() > 700 && acked.iter().all(|body| stored.contains(body)));
}

#[test]
fn an_outage_is_answered_503_and_ends_by_itself() {
    let rig = Rig::new(&format!("{BOUND}ack_timeout = \"300ms\""));
    let _daemon = rig.start();
    let accepted = |body| eventually(limit(), "a 200", || when(rig.post("", body).status == 200));
    accepted("before");
    rig.broker.stop();
    rig.post("", "during").assert(503, "retry-after: 1");
    rig.post("", [b'x'; 100_000]).assert(503, "retry-after: 1");
    rig.broker.start().unwrap();
    accepted("after");
    assert_eq!(rig.payloads("all").last().unwrap(), "after");
}

#[test]
fn an_idle_source_is_not_ready_while_its_destination_is_down() {
    let rig = Rig::new(BOUND);
    let daemon = rig.start();
    let readiness = |code: u16, words: &str| {
        let is_it = |seen: &(u16, String)| seen.0 == code && seen.1.contains(words);
        eventually(limit(), words, || daemon.get("/readyz").ok().filter(is_it));
    };
    rig.broker.stop();
    readiness(503, "destination_unreachable");
    rig.broker.start().unwrap();
    readiness(200, "ready");
}

#[test]
fn a_paused_source_answers_503_until_it_is_resumed() {
    let rig = Rig::new(&format!("{BOUND}ack_timeout = \"1h\""));
    let daemon = rig.start();
    assert_eq!(daemon.order("/sources/hooks/pause").unwrap().0, 200);
    eventually(limit(), "a 503", || when(rig.post("", "early").status == 503));
    daemon.stop();
    let daemon = Daemon::start_written(&rig.home, &[]);
    eventually(limit(), "the pause", || when(daemon.get("/status").ok()?.1.contains("paused")));
    rig.post("", "paused").assert(503, "retry-after: 1");
    rig.post("", [b'x'; 100_000]).assert(503, "retry-after: 1");
    assert_eq!(daemon.order("/sources/hooks/resume").unwrap().0, 200);
    eventually(limit(), "a 200", || when(rig.post("", "resumed").status == 200));
    let late: Vec<_> = rig.payloads("all").into_iter().filter(|it| it != "early").collect();
    assert_eq!(late, ["resumed"]);
}

#[test]
fn a_stop_refuses_new_requests_and_answers_those_in_flight() {
    let rig = Rig::new(&format!("{BOUND}ack_timeout = \"1h\""));
    let mut daemon = rig.start();
    let held = rig.broker.fault(Fault::HoldReply, Scope::sends(), Times::UntilCleared);
    let mut waiting = rig.connect();
    let _idle = rig.connect();
    waiting.send(head("/events", "", 1) + "x").unwrap();
    eventually(limit(), "a held ack", || when(rig.broker.held() > 0));
    daemon.signal(Signal::Term);
    eventually(limit(), "the drain", || when(daemon.get("/status").ok()?.1.contains("Stopping")));
    rig.post("", "late").assert(503, "stopping");
    rig.broker.clear(held);
    rig.broker.release_held();
    assert!(daemon.wait(limit()).expect("an exit").status.success());
    waiting.reply().unwrap().assert(200, "");
    assert_eq!(rig.payloads("all"), ["x"]);
}

#[test]
fn a_source_that_cannot_start_answers_503() {
    let rig = Rig::new(&format!("{BOUND}ack_timeout = \"1h\""));
    std::fs::create_dir_all(rig.home.state_dir()).unwrap();
    std::fs::write(rig.home.state_dir().join("hooks.0.state"), "damaged").unwrap();
    let daemon = Daemon::start_written(&rig.home, &[]);
    daemon.says("state_unreadable");
    rig.post("", "x").assert(503, "is not running");
}

#[test]
fn a_topic_that_acks_from_memory_is_refused_at_the_start_until_it_is_replaced() {
    let timing = "ack_timeout = '1h'";
    let rig = Rig::new(&format!("{timing}\n{BOUND}"));
    assert!(rig.broker.create_topic("hooks", "all", 1));
    let daemon = Daemon::start_written(&rig.home, &[]);
    let shows = |words: &str| rig.run(&["status"]).1.contains(words);
    eventually(limit(), "a refusal", || when(shows("Degraded (not_durable)")));
    rig.post("", "refused").assert(503, "not_durable");
    rig.broker.delete_topic("hooks", "all").expect("a topic");
    eventually(limit(), "a durable topic", || when(!shows("Degraded")));
    rig.post("", "taken").assert(200, "");
    assert_eq!(rig.payloads("all"), ["taken"]);
    daemon.stop();
}

#[test]
fn a_topic_that_acks_from_memory_is_named_and_its_loss_is_found_after_a_restart() {
    let rig = Rig::new(&format!("require_durable = 'warn'\n{BOUND}"));
    assert!(rig.broker.create_topic("hooks", "all", 1));
    let daemon = rig.start();
    rig.post("", "first").assert(200, "");
    let says = |words: &str| {
        eventually(limit(), words, || when(rig.run(&["status"]).1.contains(words)));
    };
    says("warning (not_durable), hooks/all");
    daemon.stop();
    let crash = tidegate::loopback::Crash { lose_tail: 1, ..Default::default() };
    rig.broker.crash(crash).expect("a restart");
    let daemon = rig.start();
    rig.post("", "second").assert(200, "");
    says("1 lost (destination_lost_tail)");
    says("Degraded (destination_lost_tail)");
    assert_eq!(rig.run(&["status"]).0, 1);

    daemon.stop();
    let _daemon = rig.start();
    says("hooks --through 1`");
    eventually(limit(), "exit code 0", || when(rig.run(&["status"]).0 == 0));
    assert_eq!(rig.run(&["acknowledge", "hooks"]).0, 0);
    assert!(!rig.run(&["status"]).1.contains("1 lost"));
}

#[test]
fn the_webhook_port_tells_a_load_balancer_whether_its_sources_can_deliver() {
    let rig = Rig::new(BOUND);
    let keys = format!("{BOUND}token = \"t0ken\"");
    rig.configure(&[("hooks", "/events", &keys), ("other", "/other", &keys)]);
    let daemon = rig.start();
    let await_probe = |path: &str, status: u16| {
        eventually(limit(), &format!("{status} at {path}"), || {
            let mut sender = rig.connect();
            sender.send(format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n")).unwrap();
            when(sender.reply().unwrap().status == status)
        });
    };
    await_probe("/readyz", 200);
    await_probe("/readyz/unknown", 404);
    rig.broker.stop();
    await_probe("/readyz", 503);
    rig.broker.start().unwrap();
    await_probe("/readyz", 200);
    assert_eq!(daemon.order("/sources/other/pause").unwrap().0, 200);
    await_probe("/readyz/other", 503);
    await_probe("/readyz", 503);
    await_probe("/readyz/hooks", 200);
    assert!(!daemon.get("/status").unwrap().1.contains("http_503"), "a probe is no refusal");
}
