//! What a gateway allows a stranger, and how many connections and how much memory it uses.

use std::io::Write;

use super::{
    BLOCK, Bench, EVICTION, LOGIN, PATIENCE, address_of, bytes_before_reset, connect, greet,
    plain_block, read, send,
};
use crate::support::{eventually, when};

#[test]
fn a_gateway_allows_only_small_frames_until_iggy_has_accepted_a_login() {
    let bench = Bench::start(&[]);
    // Compressed blocks of 20 bytes that announce a whole block, and 4 GiB.
    let inflating = |len: u32| [&[1, 20, 0, 0][..], &len.to_le_bytes(), &[0; 8]].concat();
    let large_frame = plain_block(&send(5000)[..300]);
    let inputs = [inflating(BLOCK as u32), inflating(u32::MAX), large_frame];
    for input in &inputs {
        let mut ends = bench.stranger();
        ends.pass_request(LOGIN);
        ends.pass_plain_reply(EVICTION);
        ends.daemon.write_all(input).expect("a write");
        assert_eq!(bytes_before_reset(&mut ends.node), 0);
        assert_eq!(bytes_before_reset(&mut ends.daemon), 0);
    }
    assert_eq!(bench.gateway.metric("resets_total{cause=\"bad_input\"}"), 3);
    bench.logged_in().pass_request(&send(5000));
}

#[test]
fn a_gateway_limits_the_time_until_a_login() {
    let bench = Bench::start(&["--login-timeout=200ms"]);
    assert_eq!(bytes_before_reset(&mut connect(&bench.gateway)), 0);
    assert_eq!(bench.gateway.metric("resets_total{cause=\"login_timeout\"}"), 1);
}

#[test]
fn idle_strangers_give_way_to_a_daemon_at_a_gateway() {
    let bench = Bench::start(&["--login-timeout=10m", "--max-connections=2"]);
    let mut first = bench.logged_in();
    let mut idle = Vec::new();
    for count in (64..=512).step_by(64) {
        idle.resize_with(count, || connect(&bench.gateway));
        let opening = || bench.gateway.metric("connections{state=\"opening\"}");
        eventually(PATIENCE, "the strangers", || when(opening() == count as u64));
    }
    let second = bench.logged_in();
    assert_eq!(bytes_before_reset(&mut idle[0]), 0);
    assert_eq!(bench.gateway.metric("resets_total{cause=\"crowded\"}"), 1);
    first.pass_request(&send(5000));

    let (code, why) = greet(&mut connect(&bench.gateway), 1, &address_of(&bench.node));
    assert!(code == 4 && why.contains("--max-connections 2"), "{code} {why}");
    drop(second);
    let logged_in = || bench.gateway.metric("connections{state=\"logged_in\"}");
    eventually(PATIENCE, "a free place", || when(logged_in() == 1));
    bench.logged_in().pass_request(&send(5000));
}

#[test]
fn a_gateway_streams_a_large_frame_in_bounded_memory() {
    const SIZE: usize = 40 << 20;
    let bench = Bench::start(&[]);
    let resident = || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", bench.gateway.id()));
        let status = status.expect("it runs");
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("a line");
        line.trim().trim_end_matches(" kB").parse::<usize>().expect("a number") << 10
    };
    let mut ends = bench.logged_in();
    let before = resident();
    let mut frame = send(SIZE);
    // Each block arrives before the next one is written.
    frame.chunks(BLOCK).for_each(|part| ends.pass_request(part));

    frame[60] = 8;
    frame[208] = 2;
    let mut packed = 0;
    std::thread::scope(|scope| {
        scope.spawn(|| ends.node.write_all(&frame).expect("a write"));
        let mut original = 0;
        while original < SIZE {
            let header = read(&mut ends.daemon, 16);
            let word = |at: usize| u32::from_le_bytes(*header[at..].first_chunk().unwrap());
            assert!(word(4) as usize <= BLOCK);
            packed += read(&mut ends.daemon, word(0) as usize >> 8).len();
            original += word(4) as usize;
        }
    });
    assert!(packed < SIZE / 2, "{packed} bytes on the link");
    let grown = resident().saturating_sub(before);
    assert!(grown < SIZE / 2, "{grown} more bytes are resident");
}
