//! How the daemon and its commands reach etcd: TLS, logins, permissions and dead endpoints.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};

use serde_json::Value;

use crate::support::stage::limit;
use crate::support::{
    Authority, Config, Daemon, Etcd, Home, Pair, Port, eventually, unique, unique_topic, when,
};

const ADMIN: &str = "--user=root:secret";

/// An etcd that requires a client certificate, and a configuration with one `random` source.
struct Rig {
    etcd: Etcd,
    home: Home,
    pair: Pair,
    stream: String,
}

impl Rig {
    fn start() -> Rig {
        let authority = Authority::new("etcd");
        let home = Home::new();
        let client = authority.issue_client("stranger");
        for (name, text) in [
            ("ca.pem", authority.certificate_pem()),
            ("other.pem", Authority::new("other").certificate_pem()),
            ("client.pem", client.certificate_pem),
            ("client.key", client.key_pem),
            ("password", "hunter2".to_owned()),
        ] {
            fs::write(home.path().join(name), text).unwrap();
        }
        let etcd = Etcd::start_with(Some(&authority), &[]);
        Rig { etcd, home, pair: Pair::start(), stream: unique("etcd") }
    }

    /// Adds the user `tidegate`, with this permission on the keys of the group `test` only.
    fn require_login(&self, permission: &str) {
        let grant = format!("role grant-permission group {permission} /tidegate/test/ --prefix");
        for command in [
            "user add root:secret",
            "user grant-role root root",
            "user add tidegate:hunter2",
            "role add group",
            grant.as_str(),
            "user grant-role tidegate group",
            "auth enable",
        ] {
            self.etcd.ctl(&command.split(' ').collect::<Vec<_>>());
        }
    }

    /// Writes the configuration with these replacements.
    fn configure(&self, changes: &[(&str, &str)]) {
        let dir = self.home.path().display();
        let down = self.pair.down.address();
        let mut text = format!(
            "[daemon]\nstate_dir = '{dir}/state'\n{}member = 'first'\n\
             username = 'tidegate'\npassword = '${{file:{dir}/password}}'\n\
             [coordination.tls]\nca_file = '{dir}/ca.pem'\n\
             cert_file = '{dir}/client.pem'\nkey_file = '{dir}/client.key'\n\
             [clusters.down]\naddress = '{down}'\nusername = 'iggy'\npassword = 'iggy'\n\
             allow_untested_server = true\n\
             [sources.load]\nkind = 'random'\nto = 'down'\nstream = '{}'\ntopic = 'events'\n\
             interval = '100ms'\n",
            self.etcd.table("8s"),
            self.stream
        );
        for (old, new) in changes {
            assert!(text.contains(old), "{old}");
            text = text.replace(old, new);
        }
        fs::write(self.home.config_file(), text).unwrap();
    }

    /// The exit code and the output of a command.
    fn run(&self, command: &[&str]) -> (i32, String) {
        let file = self.home.config_file();
        let (code, out, errors) =
            self.home.run(&[command, &["--config", file.to_str().unwrap()][..]].concat());
        let output = out + &errors;
        assert!(!output.contains("hunter2"), "{output}");
        (code, output)
    }

    /// Repeats a command until it prints the words. A busy etcd can make any one run time out.
    #[track_caller]
    fn expect(&self, command: &[&str], code: i32, words: &str) {
        eventually(limit(), &format!("exit code {code} and {words:?}"), || {
            let (seen, output) = self.run(command);
            println!("{output}");
            when(seen == code && output.contains(words))
        });
    }

    /// The revision of the source's checkpoint, or 0.
    fn checkpoint(&self) -> i64 {
        let found = self.etcd.ctl(&[ADMIN, "get", "/tidegate/test/state/load", "-w", "json"]);
        let found: Value = serde_json::from_str(&found).unwrap();
        found["kvs"][0]["mod_revision"].as_i64().unwrap_or(0)
    }
}

#[test]
fn check_names_a_wrong_certificate_login_or_permission_and_writes_nothing() {
    let rig = Rig::start();
    let check = |changes: &[(&str, &str)], code, words: &str| {
        rig.configure(changes);
        rig.expect(&["check"], code, words);
    };
    let no_login = [("username = 'tidegate'", ""), ("password = '${", "# ")];
    check(&no_login, 0, ": ok");
    check(&[("ca.pem", "other.pem")], 4, "not signed by a trusted authority");
    check(&[("cert_file", "# "), ("key_file", "# ")], 4, "cert_file and key_file");
    for (file, words) in [("absent.key", "absent.key"), ("other.pem", "a certificate and its key")]
    {
        rig.configure(&[("client.key", file)]);
        rig.expect(&["check", "--offline"], 2, words);
    }

    rig.require_login("read");
    check(&[("password = '${", "password = 'not-hunter2' # ")], 4, "authentication failed");
    check(&[], 4, "may write the keys below /tidegate/test/");
    let grant = "role grant-permission group readwrite /tidegate/test/ --prefix";
    rig.etcd.ctl(&grant.split(' ').chain([ADMIN]).collect::<Vec<_>>());
    check(&[], 0, ": ok");
    check(&[("\"test\"", "'other'")], 4, "permission denied");
    // The name in the certificate is then the user.
    check(&no_login, 4, "permission denied");
    assert_eq!(rig.etcd.ctl(&[ADMIN, "get", "", "--prefix"]), "");
}

#[test]
fn a_daemon_passes_over_dead_endpoints_logs_in_and_replaces_its_token() {
    let rig = Rig::start();
    rig.require_login("readwrite");
    let refusing = Port::hold();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let (first, second) = (refusing.address(), silent.local_addr().unwrap());
    let dead = format!("etcd = ['https://{first}', 'https://{second}', ");
    rig.configure(&[("etcd = [", dead.as_str())]);
    let daemon = Daemon::start_written(&rig.home, &[]);
    eventually(limit(), "a checkpoint in etcd", || when(rig.checkpoint() > 0));

    // etcd forgets all tokens.
    rig.etcd.ctl(&[ADMIN, "auth", "disable"]);
    rig.etcd.ctl(&["auth", "enable"]);
    let before = rig.checkpoint();
    eventually(limit(), "a later checkpoint", || when(rig.checkpoint() > before));

    rig.configure(&[("100ms", "200ms")]);
    rig.expect(&["check"], 0, "warning: sources.load: member \"first\"");
    let log = daemon.lines().join("\n");
    assert!(!log.contains("hunter2"), "{log}");
    daemon.stop();
}

/// Answers every gRPC call with an empty message. etcdrs panics at a reply without a header.
fn answer_with_empty_messages(mut socket: TcpStream) -> io::Result<()> {
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const SETTINGS: u8 = 4;
    const END_STREAM: u8 = 1;
    const END_HEADERS: u8 = 4;
    let frame = |kind, flags, stream: &[u8], body: &[u8]| {
        [&[0, 0, body.len() as u8, kind, flags][..], stream, body].concat()
    };
    socket.read_exact(&mut [0; 24])?;
    socket.write_all(&frame(SETTINGS, 0, &[0; 4], b""))?;
    loop {
        let mut head = [0; 9];
        socket.read_exact(&mut head)?;
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        socket.read_exact(&mut vec![0; length as usize])?;
        if head[3] == DATA && head[4] & END_STREAM != 0 {
            let reply = [
                frame(HEADERS, END_HEADERS, &head[5..], b"\x88"),
                frame(DATA, 0, &head[5..], &[0; 5]),
                frame(HEADERS, END_HEADERS | END_STREAM, &head[5..], b"\0\x0bgrpc-status\x010"),
            ];
            socket.write_all(&reply.concat())?;
        }
    }
}

#[test]
fn a_panic_in_a_task_that_nobody_joins_ends_the_daemon_with_1() {
    let home = Home::new();
    let pair = Pair::start();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let etcd = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            std::thread::spawn(|| answer_with_empty_messages(socket));
        }
    });
    let text = Config::new(&pair).topic(&unique_topic("panic")).text(&home);
    let group = format!("[coordination]\netcd = ['http://{etcd}']\ngroup = 'test'\n");
    fs::write(home.config_file(), text + &group).unwrap();
    let mut daemon = Daemon::start_written(&home, &[]);
    let ended = daemon.wait(limit()).expect("the daemon ends by itself");
    assert_eq!(ended.status.code(), Some(1));
    assert!(daemon.says("stopped after a panic").contains("thread tidegate-etcd panicked at"));
}
