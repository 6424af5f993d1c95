//! The system call filters of the units and of the container, applied to a working daemon.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;

use super::{PROGRAM, TEMPLATE, UNIT, path, setting};
use crate::support::stage::limit;
use crate::support::{
    Config, Daemon, Etcd, Home, Pair, Port, Workload, compare, eventually, require_program,
    require_python, skipped, unique_topic, when,
};

const PROFILE: &str = "packaging/container/seccomp.json";

/// Runs its further arguments under the filter of `file`. Any call outside it kills the process.
fn confined(file: &str) -> Command {
    require_program("systemd-analyze");
    let mut command = Command::new(require_python("seccomp"));
    command.arg(path("tests/support/confine.py")).arg(path(file));
    command
}

/// Runs a mirror, a file source, a webhook source and a plug-in to an orderly stop, and returns the
/// I/O driver that ran. `command` ends with the program.
fn works(mut command: Command) -> String {
    let home = Home::new();
    let pair = Pair::start();
    let hooks = Port::hold();
    let [mirrored, lines, posted, plugged] = ["mirror", "lines", "post", "plug"].map(unique_topic);
    let library = crate::plugin::compile(&home, "SOUND");
    let workload = Workload::new(1);
    let messages: Vec<_> = (0..100).map(|number| workload.message(0, number, 9_000)).collect();
    pair.up.create_topic(&mirrored, 1);
    pair.up.append(&mirrored, 0, &messages);
    let log = home.path().join("app.log");
    fs::write(&log, "one\ntwo\n").expect("a file");
    // A name in the place of an address brings in the C library's resolver.
    let up = pair.up.address().replace("127.0.0.1", "localhost");
    let config = format!(
        "{}[sources.lines]\nkind = \"file\"\nto = \"down\"\npaths = [{log:?}]\n\
         stream = {:?}\ntopic = \"events\"\n\
         [sources.plug]\nkind = \"plugin\"\nabi = \"iggy\"\nto = \"down\"\npath = {library:?}\n\
         stream = {:?}\ntopic = \"events\"\n\
         [sources.hooks]\nkind = \"http\"\nto = \"down\"\nlisten = \"{}\"\npath = \"/in\"\n\
         allow_unauthenticated = true\nstream = {:?}\ntopic = \"events\"\n",
        Config::between(up, pair.down.address()).topic(&mirrored).text(&home),
        lines.stream,
        plugged.stream,
        hooks.address(),
        posted.stream,
    );
    fs::write(home.config_file(), config).expect("a file");
    let notify = home.path().join("notify");
    let _manager = UnixDatagram::bind(&notify).expect("a socket");
    command.env("NOTIFY_SOCKET", notify);

    let mut daemon = Daemon::start_command(command, &home, &[]);
    eventually(limit(), "the messages of the mirror, the file and the plug-in", || {
        daemon.assert_running();
        let count = |topic| pair.down.topic(topic).map_or(0, |_| pair.down.total(topic, 1));
        when(count(&mirrored) == 100 && count(&lines) >= 2 && count(&plugged) == 3)
    });
    eventually(limit(), "an accepted webhook", || {
        daemon.assert_running();
        let mut socket = TcpStream::connect(hooks.address()).ok()?;
        let head = "POST /in HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: 2";
        write!(socket, "{head}\r\n\r\n{{}}").ok()?;
        let mut answer = String::new();
        socket.read_to_string(&mut answer).ok()?;
        when(answer.starts_with("HTTP/1.1 200"))
    });
    eventually(limit(), "metrics", || daemon.get("/metrics").ok().filter(|it| it.0 == 200));
    // A pause writes a file, and a resume removes it.
    for order in ["pause", "resume"] {
        let order = format!("/sources/mirror/{order}");
        eventually(limit(), &order, || daemon.order(&order).ok().filter(|it| it.0 < 300));
    }
    let driver = eventually(limit(), "the shard's driver", || {
        daemon.status()?["shards"][0]["io_driver"].as_str().map(str::to_owned)
    });
    daemon.stop();
    assert!(compare(&*pair.up, &mirrored, &*pair.down, &mirrored, 1).is_exact());
    driver
}

/// The driver is io_uring unless this machine refuses it anyway.
fn default_driver() -> &'static str {
    if io_uring::IoUring::new(8).is_ok() { "io_uring" } else { "epoll" }
}

fn works_with_both_drivers(file: &str) {
    for driver in [default_driver(), "epoll"] {
        let mut command = confined(file);
        command.arg(PROGRAM).env("TIDEGATE_IO_DRIVER", driver);
        assert_eq!(works(command), driver);
    }
}

#[test]
fn the_daemon_makes_no_call_outside_the_units_filter() {
    works_with_both_drivers(UNIT);
}

#[test]
fn the_daemon_makes_no_call_outside_the_containers_profile() {
    works_with_both_drivers(PROFILE);
}

#[test]
fn a_member_of_a_group_makes_no_call_outside_either_filter() {
    let etcd = Etcd::start();
    let pair = Pair::start();
    for file in [UNIT, PROFILE] {
        let home = Home::new();
        let topic = unique_topic("member");
        pair.up.create_topic(&topic, 1);
        let table = etcd.table("4s").replace("127.0.0.1", "localhost");
        let table = table.replace("test", &topic.stream);
        fs::write(home.config_file(), Config::new(&pair).topic(&topic).text(&home) + &table)
            .expect("a file");
        let mut command = confined(file);
        command.arg(PROGRAM);
        let mut daemon = Daemon::start_command(command, &home, &[]);
        eventually(limit(), "the copy of the topic, and its owner", || {
            daemon.assert_running();
            pair.down.topic(&topic)?;
            let owners = format!("/tidegate/{}/owners/", topic.stream);
            when(!etcd.ctl(&["get", &owners, "--prefix"]).is_empty())
        });
        daemon.stop();
    }
}

#[test]
fn numactl_and_the_daemon_make_no_call_outside_the_templates_filter() {
    let start = setting(TEMPLATE, "ExecStart").replace("%i", "0");
    let numactl: Vec<_> = start.split(' ').take_while(|it| *it != "/usr/bin/tidegate").collect();
    let trial = Command::new(require_program(numactl[0])).args(&numactl[1..]).arg("true").output();
    if !trial.expect("numactl is installed").status.success() {
        return skipped("the template's filter", "numactl cannot bind to node 0 here");
    }
    let mut command = confined(TEMPLATE);
    command.args(numactl).arg(PROGRAM);
    works(command);
}

#[test]
fn each_filter_refuses_what_the_daemon_does_not_need() {
    for file in [UNIT, TEMPLATE, PROFILE] {
        // `nice` calls setpriority. The limit keeps its end from leaving a core file.
        let mut command = confined(file);
        let ended = command.args(["prlimit", "--core=0", "nice", "true"]).status().expect("Python");
        assert_eq!(ended.signal(), Some(libc::SIGSYS), "{file}: {ended}");
    }
}
