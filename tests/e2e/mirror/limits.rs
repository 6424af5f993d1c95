//! A daemon that lacks io_uring, locked memory, descriptors, memory or a steady clock.

use std::io::{self, Write};
use std::net::TcpStream;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;
use std::time::{Duration, Instant, UNIX_EPOCH};

use socket2::{Domain, SockAddr, Socket, Type};
use tidegate::internals::{forgo_huge_pages, read_state_files};
use tidegate::loopback::Message;

use super::{Rig, THEN, limit, loopbacks, number, ready, source};
use crate::support::{
    Clock, Daemon, Pair, Switches, eventually, require_program, skipped, soak, throughout, when,
};

/// Between two moments of rest.
const DESCRIPTORS: usize = 5;
/// Bytes between two such moments: what the allocator keeps at hand.
const GROWTH: u64 = 4 << 20;

/// A rig whose daemon's descriptors may be counted by anybody.
fn rig(pair: &Pair, partitions: u32) -> Rig {
    // The daemon inherits this. With huge pages its memory grows in steps of 2 MiB, and two such
    // steps would exceed `GROWTH` although only some kilobytes are used.
    forgo_huge_pages();
    Rig::new(pair, partitions).with(|config| config.daemon("core_dumps", true))
}

/// Every shard uses this driver, and what keeps io_uring away is told at most once.
fn drivers(daemon: &mut Daemon, wanted: &str) {
    eventually(limit(), &format!("every shard on {wanted}"), || {
        daemon.assert_running();
        let status = daemon.status()?;
        when(status["shards"].as_array()?.iter().all(|shard| shard["io_driver"] == wanted))
    });
    let lines = daemon.lines();
    let told = lines.iter().filter(|line| line.contains("io_uring is not used")).count();
    assert_eq!(told, usize::from(wanted == "epoll"), "{}", lines.join("\n"));
}

/// From now on the calling thread and what it starts get this error from every call of io_uring,
/// as in a container.
fn forbid_io_uring(errno: i32) -> io::Result<()> {
    let numbers = [libc::SYS_io_uring_setup, libc::SYS_io_uring_register];
    let [first, last] = numbers.map(|number| u32::try_from(number).expect("a small number"));
    let step = |code: u32, k: u32, jt: u8, jf: u8| libc::sock_filter {
        code: u16::try_from(code).expect("a code"),
        jt,
        jf,
        k,
    };
    let refuse = libc::SECCOMP_RET_ERRNO | u32::try_from(errno).expect("an error");
    let mut filter = [
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K, first, 0, 2),
        step(libc::BPF_JMP | libc::BPF_JGT | libc::BPF_K, last, 1, 0),
        step(libc::BPF_RET | libc::BPF_K, refuse, 0, 0),
        step(libc::BPF_RET | libc::BPF_K, libc::SECCOMP_RET_ALLOW, 0, 0),
    ];
    let program = libc::sock_fprog { len: 5, filter: filter.as_mut_ptr() };
    // SAFETY: the first call takes integers alone; the second one reads a live program of the
    // length it names. Both concern the calling thread only.
    let result = unsafe {
        match libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) {
            0 => libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program),
            failed => failed,
        }
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[test]
fn a_full_copy_runs_where_seccomp_forbids_io_uring() {
    let pair = Pair::start();
    for (errno, cause) in [(libc::EPERM, "seccomp"), (libc::ENOSYS, "seccomp")] {
        let rig = rig(&pair, 4);
        rig.write_all(0..1_000);
        let work = || {
            forbid_io_uring(errno)?;
            let mut daemon = rig.start();
            rig.copied(&mut daemon);
            drivers(&mut daemon, "epoll");
            assert!(daemon.lines().iter().any(|line| line.contains(cause)));
            daemon.kill();
            rig.write_all(1_000..1_050);
            let mut daemon = rig.start();
            rig.copied(&mut daemon);
            daemon.stop();
            rig.assert_exact();
            Ok(())
        };
        let done: io::Result<()> = std::thread::scope(|scope| match scope.spawn(work).join() {
            Ok(done) => done,
            Err(panic) => std::panic::resume_unwind(panic),
        });
        if let Err(error) = done {
            return skipped("io_uring behind seccomp", &error.to_string());
        }
    }
}

#[test]
fn without_locked_memory_a_full_copy_runs() {
    let pair = Pair::start();
    for kib in [0, 64] {
        let rig = rig(&pair, 4);
        rig.write_all(0..1_000);
        // Root can lock unlimited memory unless it drops that capability.
        let give_up = "test $(id -u) != 0 || set -- setpriv --bounding-set=-ipc_lock \"$@\"";
        let script = format!("{{ {give_up}; }} && ulimit -l {kib}");
        let mut daemon = Daemon::start_after(&script, &rig.home, &rig.config);
        rig.copied(&mut daemon);
        ready(&mut daemon);
        let limits = std::fs::read_to_string(format!("/proc/{}/limits", daemon.id()));
        let limits = limits.expect("it runs");
        let line = limits.lines().find(|line| line.starts_with("Max locked")).expect("a line");
        let allowed = (kib * 1_024).to_string();
        assert_eq!(line.split_whitespace().nth(3), Some(allowed.as_str()), "{line}");
        assert!(!daemon.lines().iter().any(|line| line.contains("panicked")));
        daemon.stop();
        rig.assert_exact();
    }
}

#[test]
fn a_daemon_out_of_memory_ends_and_the_next_one_loses_and_repeats_nothing() {
    let pair = Pair::start();
    // It may buffer more than it can get.
    let rig = rig(&pair, 2).with(|config| config.daemon("max_buffered_bytes", "512MiB"));
    rig.write_all(0..500);
    // The program's code counts against the limit, and its size depends on how it was built.
    let program = std::fs::metadata(env!("CARGO_BIN_EXE_tidegate")).unwrap().len();
    let ulimit = format!("ulimit -v {}", program / 1024 + 50_000);
    let mut daemon = Daemon::start_after(&ulimit, &rig.home, &rig.config);
    rig.copied(&mut daemon);
    for partition in 0..2 {
        let large = Message {
            id: 1,
            origin_timestamp: THEN,
            payload: vec![7; 55 << 20].into(),
            user_headers: Default::default(),
        };
        pair.up.append(&rig.topic, partition, &[large]);
    }
    let ended = eventually(limit(), "an end", || daemon.try_wait());
    // It has ended; what it wrote is read to the end.
    (*daemon).kill();
    let said = daemon.last_lines(5);
    assert!(ended.status.signal().is_some() || !ended.status.success(), "{ended:?}");
    assert!(said.contains("memory"), "it says why: {said}");
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    ready(&mut daemon);
    daemon.stop();
    rig.assert_exact();
}

/// Changes a limit of a running process.
fn restrict(daemon: &Daemon, limit: &str) {
    let mut prlimit = Command::new(require_program("prlimit"));
    let output = prlimit.args(["--pid", &daemon.id().to_string(), limit]).output();
    let output = output.expect("prlimit, of util-linux");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// The descriptor count once all connections are up and two samples agree.
fn at_rest(daemon: &mut Daemon) -> usize {
    ready(daemon);
    let mut before = daemon.descriptors();
    eventually(limit(), "a steady number of descriptors", || {
        std::thread::sleep(Duration::from_millis(700));
        let now = daemon.descriptors();
        std::mem::replace(&mut before, now).eq(&now).then_some(now)
    })
}

/// What was freed goes back to the system within moments.
#[track_caller]
fn assert_no_growth(daemon: &Daemon, before: u64) {
    let what = format!("{} bytes of memory to be {before} again", daemon.memory());
    eventually(limit(), &what, || when(daemon.memory() <= before + GROWTH));
}

#[test]
fn callers_that_hang_up_and_restarts_leave_no_descriptor() {
    let rig = rig(&Pair::start(), 2);
    let (callers, restarts) = if soak() { (2_000, 500) } else { (500, 25) };
    rig.write_all(0..100);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    let before = at_rest(&mut daemon);
    let memory = daemon.memory();
    for caller in 0..callers {
        let mut socket = TcpStream::connect(rig.home.admin()).expect("a connection");
        let request = b"GET /status HTTP/1.1\r\nHost: here\r\n\r\n";
        // Some clients close during the request, and some before the response.
        socket.write_all(&request[..request.len().min(1 + caller % 60)]).expect("a socket");
    }
    for round in 0..restarts {
        assert_eq!(daemon.order("/sources/mirror/restart").expect("an answer").0, 200);
        rig.write_all(100 + round * 10..110 + round * 10);
        if round % 5 == 0 {
            rig.copied(&mut daemon);
        }
    }
    rig.copied(&mut daemon);
    let after = at_rest(&mut daemon);
    assert!(before.abs_diff(after) <= DESCRIPTORS, "{before} descriptors became {after}");
    assert_no_growth(&daemon, memory);
    daemon.stop();
    rig.assert_exact();
}

/// A local address that neither accepts nor refuses connections.
fn silent_address() -> io::Result<(Vec<Socket>, std::net::SocketAddr)> {
    let socket = || Socket::new(Domain::IPV4, Type::STREAM, None);
    let listener = socket()?;
    listener.bind(&SockAddr::from(std::net::SocketAddr::from(([127, 0, 0, 1], 0))))?;
    listener.listen(0)?;
    let address = listener.local_addr()?;
    let mut sockets = vec![listener];
    // Once its queue is full, the kernel answers nobody.
    for _ in 0..4 {
        let caller = socket()?;
        let called = caller.connect_timeout(&address, Duration::from_millis(200));
        sockets.push(caller);
        if called.is_err() {
            return Ok((sockets, address.as_socket().expect("an address")));
        }
    }
    Err(io::Error::other("a queue of no length takes every caller"))
}

#[test]
fn dials_that_nobody_answers_leave_no_descriptor() {
    let brokers = Switches::start();
    let (sockets, silent) = silent_address().expect("a silent address");
    // Every connection is first tried where nobody answers.
    let addresses = [silent.to_string(), brokers.down.address().to_string()];
    let rig = rig(&brokers.pair, 2)
        .with(|config| config.down_addresses(&addresses).down("connect_timeout", "100ms"));
    let mut daemon = rig.start();
    let mut before = None;
    for round in 0..if soak() { 200 } else { 15 } {
        rig.write_all(round * 10..round * 10 + 10);
        rig.copied(&mut daemon);
        before = before.or_else(|| Some((at_rest(&mut daemon), daemon.memory())));
        brokers.down.disconnect_all();
    }
    rig.write_all(20_000..20_010);
    rig.copied(&mut daemon);
    let (before, memory) = before.expect("a first round");
    let after = at_rest(&mut daemon);
    assert!(before.abs_diff(after) <= DESCRIPTORS, "{before} descriptors became {after}");
    assert_no_growth(&daemon, memory);
    daemon.stop();
    drop(sockets);
    rig.assert_exact();
}

#[test]
fn callers_without_end_and_no_free_descriptor_spoil_nothing() {
    let brokers = Switches::start();
    let rig = rig(&brokers.pair, 2);
    rig.write_all(0..100);
    let mut daemon = Daemon::start_after("ulimit -n 128", &rig.home, &rig.config);
    rig.copied(&mut daemon);
    let used = at_rest(&mut daemon);
    let call = |_| TcpStream::connect(rig.home.admin()).expect("a place in the queue");
    let callers: Vec<TcpStream> = (0..100).map(call).collect();
    let held = Duration::from_secs(if soak() { 60 } else { 3 });
    let begun = Instant::now();
    let cpu = daemon.cpu_so_far();
    let lines = daemon.lines().len();
    let mut next = 100;
    while begun.elapsed() < held {
        rig.write_all(next..next + 10);
        next += 10;
        rig.copied(&mut daemon);
        std::thread::sleep(Duration::from_millis(50));
    }
    // Nothing at all can be opened any more, and every connection is lost.
    restrict(&daemon, "--nofile=3:128");
    brokers.up.disconnect_all();
    brokers.down.disconnect_all();
    rig.write_all(next..next + 100);
    eventually(limit(), "a dial that gets no descriptor", || {
        when(daemon.lines().iter().any(|line| line.contains("Too many open files")))
    });
    std::thread::sleep(held);
    let took = begun.elapsed();
    let spent = daemon.cpu_so_far().saturating_sub(cpu);
    assert!(spent < took / 4, "{spent:?} of processor time in {took:?}");
    let said = daemon.lines().len() - lines;
    assert!(said < 60 + took.as_secs() as usize, "{said} lines in {took:?}");
    drop(callers);
    restrict(&daemon, "--nofile=128:128");
    rig.copied(&mut daemon);
    let after = at_rest(&mut daemon);
    assert!(used.abs_diff(after) <= DESCRIPTORS, "{used} descriptors became {after}");
    daemon.stop();
    rig.assert_exact();
}

#[test]
fn a_clock_that_is_set_moves_no_position_and_no_wait() {
    let rig = rig(&Pair::start(), 2);
    let Some(clock) = Clock::new(rig.home.path()) else { return };
    rig.write_all(0..100);
    let mut daemon = Daemon::start_with(&rig.home, &rig.config, &clock.environment());
    rig.copied(&mut daemon);
    ready(&mut daemon);
    let started = source(&daemon, "mirror").expect("a source");
    const DAY: i64 = 86_400;
    for (round, ahead) in (1..).zip([DAY, -400 * DAY, 3_650 * DAY, -1]) {
        clock.step_to(ahead);
        rig.write_all(round * 100..round * 100 + 100);
        rig.copied(&mut daemon);
        eventually(limit(), "a save that is dated by the clock as it was set", || {
            let now = UNIX_EPOCH.elapsed().ok()?.as_secs().checked_add_signed(ahead)?;
            let files = read_state_files(&rig.home.state_dir()).ok()?;
            let mut states = files.iter().filter_map(|file| file.state.clone().ok());
            when(states.any(|state| (state.saved_at / 1_000_000).abs_diff(now) < 600))
        });
        (0..2).for_each(|partition| drop(rig.reason(&mut daemon, partition, "")));
        ready(&mut daemon);
        throughout(Duration::from_millis(600), "it is ready", || {
            daemon.get("/readyz").is_ok_and(|(code, _)| code == 200)
        });
        let shown = source(&daemon, "mirror").expect("a source");
        for count in ["resets", "gaps"] {
            let of = |source: &serde_json::Value| number(&source["feeds"][0][count]);
            assert_eq!(of(&shown), of(&started), "{shown:#}");
        }
        if round == 2 {
            // What was saved a year later is no less true.
            daemon.kill();
            daemon = Daemon::start_with(&rig.home, &rig.config, &clock.environment());
        }
    }
    daemon.stop();
    rig.assert_exact();
}

#[test]
fn the_default_buffers_carry_4096_partitions_on_one_shard_at_every_start() {
    let Some(brokers) = loopbacks("the_default_buffers_carry_4096") else { return };
    let mut rig = Rig::without_topic(&brokers.pair, 4096);
    rig.set(|config| config.daemon("shards", 1));
    rig.pair.up.create_topic(&rig.topic, 512);
    (1..8).for_each(|_| rig.pair.up.add_partitions(&rig.topic, 512));
    for start in 0..2 {
        rig.write_all(start..start + 1);
        let mut daemon = rig.start();
        (0..4096).for_each(|partition| rig.ends_at(&mut daemon, partition, start + 1));
        daemon.stop();
    }
    rig.assert_exact();
}
