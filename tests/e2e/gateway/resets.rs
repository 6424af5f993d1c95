//! How a connection through a gateway ends, and that nothing reaches the node afterwards.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use socket2::SockRef;
use tidegate::internals::Signal;

use super::{
    ACCEPTED, BLOCK, Bench, EVICTION, Ends, LOGIN, PATIENCE, bytes_before_reset, plain_block, send,
};
use crate::support::{Gateway, eventually, when};

/// Returns when every thread has stopped.
fn freeze(gateway: &Gateway) {
    gateway.signal(Signal::Stop);
    eventually(PATIENCE, "a frozen gateway", || {
        let threads = std::fs::read_dir(format!("/proc/{}/task", gateway.id())).expect("it runs");
        let stat = |thread: std::fs::DirEntry| std::fs::read_to_string(thread.path().join("stat"));
        when(threads.flatten().flat_map(stat).all(|stat| stat.contains(") T ")))
    });
}

#[test]
fn a_send_that_the_daemon_has_given_up_does_not_pass_the_gateway() {
    let bench = Bench::start(&[]);
    let whole = bench.logged_in();
    let mut begun = bench.logged_in();
    let frame = send(5000);
    begun.pass_request(&frame[..4000]);
    freeze(&bench.gateway);
    let nodes = [(whole, &frame[..]), (begun, &frame[4000..])].map(|(mut ends, rest)| {
        ends.write_request(rest);
        ends.node
    });
    bench.gateway.signal(Signal::Continue);
    for mut node in nodes {
        assert_eq!(bytes_before_reset(&mut node), 0);
    }
}

#[test]
fn a_gateway_that_was_stalled_drops_its_requests_without_having_seen_a_reset() {
    let bench = Bench::start(&[]);
    let mut ends = bench.logged_in();
    freeze(&bench.gateway);
    ends.write_request(&send(5000));
    std::thread::sleep(Duration::from_millis(2100));
    bench.gateway.signal(Signal::Continue);
    assert_eq!(bytes_before_reset(&mut ends.node), 0);
    assert_eq!(bench.gateway.metric("resets_total{cause=\"stalled\"}"), 1);
}

#[test]
fn a_gateway_that_waits_for_its_node_notices_the_daemons_reset() {
    let bench = Bench::start(&[]);
    let Ends { mut daemon, mut node } = bench.logged_in();
    daemon.set_write_timeout(Some(Duration::from_millis(200))).expect("a socket option");
    let block = plain_block(&send(BLOCK));
    while daemon.write_all(&block).is_ok() {}
    drop(daemon);
    let logged_in = || bench.gateway.metric("connections{state=\"logged_in\"}");
    eventually(PATIENCE, "the end of the connection", || when(logged_in() == 0));
    let taken = bench.gateway.metric("original_bytes_total{direction=\"requests\"}");
    assert!((bytes_before_reset(&mut node) + LOGIN.len()) < taken as usize);
}

#[test]
fn a_gateway_passes_on_a_damaged_block_as_a_reset() {
    let bench = Bench::start(&[]);
    let mut ends = bench.logged_in();
    let mut block = plain_block(&send(5000));
    block[3000] ^= 1;
    ends.daemon.write_all(&block).expect("a write");
    assert_eq!(bytes_before_reset(&mut ends.node), 0);
    assert_eq!(bytes_before_reset(&mut ends.daemon), 0);
}

#[test]
fn a_gateway_ends_a_connection_as_its_node_does() {
    let bench = Bench::start(&[]);
    let Ends { mut daemon, node } = bench.logged_in();
    SockRef::from(&node).set_linger(Some(Duration::ZERO)).expect("a socket option");
    drop(node);
    assert_eq!(bytes_before_reset(&mut daemon), 0);

    let Ends { mut daemon, mut node } = bench.logged_in();
    node.write_all(EVICTION).expect("a write");
    drop(node);
    let mut last = Vec::new();
    daemon.read_to_end(&mut last).expect("an orderly end");
    assert_eq!(last, plain_block(EVICTION));
}

#[test]
fn a_gateway_counts_every_reset_and_logs_the_first_ones_of_each_cause() {
    let mut bench = Bench::start(&[]);
    // A daemon ends every connection like this, so it is not the gateway's reset.
    let Ends { daemon, mut node } = bench.logged_in();
    drop(daemon);
    assert_eq!(bytes_before_reset(&mut node), 0);
    for _ in 0..12 {
        let Ends { mut daemon, node } = bench.logged_in();
        SockRef::from(&node).set_linger(Some(Duration::ZERO)).expect("a socket option");
        drop(node);
        assert_eq!(bytes_before_reset(&mut daemon), 0);
    }
    assert_eq!(bench.gateway.metric("resets_total{cause=\"node_failed\"}"), 12);
    assert_eq!(bench.gateway.metric("resets_total{cause=\"link_failed\"}"), 0);

    let stranger = bench.stranger();
    bench.gateway.signal(Signal::Term);
    bench.gateway.wait(PATIENCE).expect("an end");
    let peer = stranger.daemon.local_addr().expect("an address");
    let line = format!("\"peer\":\"{peer}\",\"cause\":\"stopping\"");
    let log = eventually(PATIENCE, &line, || {
        Some(bench.gateway.lines().concat()).filter(|log| log.contains(&line))
    });
    assert_eq!(log.matches("node_failed").count(), tidegate::internals::BURST as usize, "{log}");
}

#[test]
fn a_gateway_names_a_node_that_takes_no_requests() {
    let bench = Bench::start(&[]);
    let mut ends = bench.logged_in();
    ends.daemon.set_write_timeout(Some(PATIENCE)).expect("a socket option");
    let block = plain_block(&send(BLOCK));
    while ends.daemon.write_all(&block).is_ok() {}
    assert_eq!(bench.gateway.metric("resets_total{cause=\"node_failed\"}"), 1);
    let is_named = |line: &String| line.contains("has not taken a request within 2s");
    eventually(PATIENCE, "the cause", || when(bench.gateway.lines().iter().any(is_named)));
}

#[test]
fn a_killed_gateway_resets_both_sides() {
    let mut bench = Bench::start(&[]);
    let mut ends = bench.logged_in();
    bench.gateway.kill();
    assert_eq!(bytes_before_reset(&mut ends.node), 0);
    assert_eq!(bytes_before_reset(&mut ends.daemon), 0);
}

#[test]
fn a_gateway_that_stops_lets_a_request_be_answered_and_begins_no_other() {
    let mut bench = Bench::start(&[]);
    let mut busy = bench.logged_in();
    let mut idle = bench.logged_in();
    busy.pass_request(&send(5000));
    bench.gateway.signal(Signal::Term);
    assert_eq!(idle.daemon.read(&mut [0]).expect("an orderly end"), 0);
    assert!(TcpStream::connect(bench.gateway.address()).is_err());
    busy.write_request(&send(5000));
    busy.pass_plain_reply(ACCEPTED);
    assert_eq!(bytes_before_reset(&mut busy.node), 0);
    drop((busy, idle));
    let ended = bench.gateway.wait(PATIENCE).expect("an end");
    assert!(ended.status.success(), "{}", ended.status);
}
