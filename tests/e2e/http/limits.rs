//! Slow, idle and numerous senders, and the memory of large bodies.

use tidegate::loopback::{Fault, Scope, Times};

use super::{BOUND, Rig, head};
use crate::support::stage::limit;
use crate::support::{eventually, when};

#[test]
fn headers_bodies_and_idle_connections_have_their_limits() {
    let keys = "header_timeout = \"1s\"\nbody_timeout = \"1s\"\nmax_header_bytes = \"2KiB\"";
    let rig = Rig::new(&format!("{BOUND}{keys}\nidle_timeout = \"1h\""));
    let daemon = rig.start();
    let [mut idle, mut second_head] = [(); 2].map(|()| {
        let mut sender = rig.connect();
        sender.post("/events", "", b"x").unwrap().assert(200, "");
        sender
    });
    let mut silent = rig.connect();
    let mut slow_body = rig.connect();
    second_head.send("POST /eve").unwrap();
    slow_body.send(head("/events", "", 10) + "123").unwrap();
    assert_eq!(rig.post(&format!("X-Pad: {}\r\n", "x".repeat(2_048)), "x").status, 431);
    assert_eq!(rig.post(&"X: y\r\n".repeat(100), "x").status, 431);
    slow_body.reply().unwrap().assert(408, "body_timeout");
    for sender in [&mut silent, &mut second_head, &mut slow_body] {
        sender.assert_closed();
    }
    idle.post("/events", "", b"x").unwrap().assert(200, "");
    daemon.stop();

    rig.configure(&[("hooks", "/events", &format!("{BOUND}idle_timeout = \"100ms\""))]);
    let _daemon = rig.start();
    let mut idle = rig.connect();
    idle.post("/events", "", b"x").unwrap().assert(200, "");
    idle.assert_closed();
}

#[test]
fn slow_senders_give_way_and_those_that_wait_for_an_ack_do_not() {
    let keys = "max_connections = 4\nheader_timeout = \"1h\"\nbody_timeout = \"1h\"";
    let rig = Rig::new(&format!("{BOUND}{keys}\nack_timeout = \"1h\""));
    let _daemon = rig.start();
    let beginnings = [String::new(), "POST /eve".to_owned(), head("/events", "", 100_000)];
    let mut slow = Vec::new();
    for beginning in beginnings.iter().cycle().take(12) {
        let mut sender = rig.connect();
        sender.send(beginning).unwrap();
        slow.push(sender);
    }
    rig.post("", "x").assert(200, "");
    slow[..4].iter_mut().for_each(|sender| sender.assert_closed());
    drop(slow);

    let held = rig.broker.fault(Fault::HoldReply, Scope::sends(), Times::UntilCleared);
    let mut waiting = [(); 4].map(|()| {
        let mut sender = rig.connect();
        // The reply shows that the listener reads this connection.
        sender.post("/events", "", b"").unwrap().assert(400, "");
        sender.send(head("/events", "", 1) + "y").unwrap();
        sender
    });
    eventually(limit(), "a held ack", || when(rig.broker.held() > 0));
    rig.post("", "z").assert(503, "max_connections");
    rig.broker.clear(held);
    rig.broker.release_held();
    waiting.iter_mut().for_each(|sender| sender.reply().unwrap().assert(200, ""));
    assert_eq!(rig.payloads("all"), ["x", "y", "y", "y", "y"]);
}

#[test]
fn requests_that_end_early_return_their_memory() {
    let rig = Rig::new(&format!("{BOUND}max_body_bytes = \"16MiB\""));
    let _daemon = rig.start();
    // Together they reserve several times `max_buffered_bytes`.
    for _ in 0..40 {
        let mut gone = rig.connect();
        gone.send(head("/events", "Expect: 100-continue\r\n", 16 << 20)).unwrap();
        assert_eq!(gone.reply().unwrap().status, 100);
        drop(gone);
        rig.post("Content-Encoding: gzip\r\n", [b'x'; 20_000]).assert(400, "not gzip");
    }
    rig.post("", vec![b'x'; 16 << 20]).assert(200, "");
}

#[test]
fn small_requests_pass_while_slow_bodies_hold_all_the_memory() {
    let rig = Rig::new(&format!("{BOUND}max_body_bytes = \"32MiB\"\nbody_timeout = \"1h\""));
    let _daemon = rig.start();
    let slow = [(); 8].map(|()| {
        let mut sender = rig.connect();
        sender.send(head("/events", "", 32 << 20)).unwrap();
        sender
    });
    (0..20).for_each(|_| rig.post("", "small").assert(200, ""));
    drop(slow);
    rig.post("", vec![b'x'; 1 << 20]).assert(200, "");
}

#[test]
fn many_large_bodies_stay_within_the_buffer_budget() {
    let rig = Rig::new(&format!("{BOUND}ack_timeout = \"5m\"\nbody_timeout = \"5m\""));
    let text = std::fs::read_to_string(rig.home.config_file()).unwrap();
    let text = text.replace("[daemon]\n", "[daemon]\nmax_buffered_bytes = \"16MiB\"\n");
    std::fs::write(rig.home.config_file(), text).unwrap();
    let daemon = rig.start();
    let request = head("/events", "", 1 << 20) + &"x".repeat(1 << 20);
    std::thread::scope(|scope| {
        for _ in 0..128 {
            scope.spawn(|| {
                let mut sender = rig.connect();
                sender.send(&request).unwrap();
                sender.reply().unwrap().assert(200, "");
            });
        }
    });
    assert_eq!(rig.broker.end("hooks", "all", 0), Ok(128));
    assert!(daemon.most_memory() < (16 + 64) << 20, "{} bytes", daemon.most_memory());
}
