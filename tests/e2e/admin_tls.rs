//! The admin interface with TLS, and the commands that call it.

use std::fs;

use crate::support::stage::limit;
use crate::support::{
    ADMIN_TOKEN, Authority, Daemon, Home, Pair, eventually, require_program, unique, when,
};

/// A configuration with one idle source. `admin` has `listen` and `tls`.
fn configure(home: &Home, down: &str, admin: &str) {
    let text = format!(
        "[daemon]\nstate_dir = {:?}\n[admin]\ntoken = {ADMIN_TOKEN:?}\n{admin}\n\
         [clusters.down]\naddress = {down:?}\nusername = \"iggy\"\npassword = \"iggy\"\n\
         allow_untested_server = true\n[sources.load]\nkind = \"random\"\nto = \"down\"\n\
         stream = {:?}\ntopic = \"t\"\nmax_count = 1\n",
        home.state_dir(),
        unique("tls"),
    );
    fs::write(home.config_file(), text).expect("written");
}

pub fn tls(home: &Home) -> String {
    let [cert, key] = ["cert.pem", "key.pem"].map(|name| home.path().join(name));
    format!("tls = {{ cert_file = {cert:?}, key_file = {key:?} }}")
}

/// Writes a certificate for `name`, its key, and its new authority as the file `ca`.
pub fn issue(home: &Home, name: &str, ca: &str) {
    let authority = Authority::new(ca);
    let leaf = authority.issue(&[name]);
    let pem = authority.certificate_pem();
    for (file, text) in [("cert.pem", leaf.certificate_pem), ("key.pem", leaf.key_pem), (ca, pem)] {
        fs::write(home.path().join(file), text).expect("written");
    }
}

/// Runs a command line, in which `~` is the directory of `home` and `@` its admin address.
pub fn run(home: &Home, line: &str) -> (i32, String) {
    let line = line.replace("CONFIG", &home.config_file().to_string_lossy());
    let line = line.replace('@', &home.admin().to_string());
    let line = line.replace('~', &home.path().to_string_lossy());
    let (code, out, err) = home.run(&Vec::from_iter(line.split(' ')));
    (code, out + &err)
}

#[track_caller]
fn assert_run(home: &Home, line: &str, code: i32, words: &str) {
    let (seen, said) = run(home, line);
    assert!(seen == code && said.contains(words), "{line}: {seen} {said}");
}

#[test]
fn commands_verify_the_daemons_certificate_also_after_it_is_renewed() {
    let home = Home::new();
    let pair = Pair::start();
    let admin = format!("listen = \"{}\"\n{}", home.admin(), tls(&home));
    configure(&home, &pair.down.address(), &admin);
    issue(&home, "gate.invalid", "old");
    let daemon = Daemon::start_written(&home, &[]);
    eventually(limit(), "a status", || when(run(&home, "status --config CONFIG").0 == 0));
    assert_run(&home, "status --admin @ --ca-file ~/old", 4, "a name that the certificate has");
    assert_run(&home, "status --admin @", 2, "expects TLS; use an https:// address");
    assert_eq!(daemon.order("/sources/load/pause").expect("an answer").0, 400);

    issue(&home, "127.0.0.1", "new");
    assert_run(&home, "reload --config CONFIG", 0, "unchanged: load");
    assert_run(&home, "status --admin https://@ --ca-file ~/new", 0, "Running");
    assert_run(&home, "status --admin @ --ca-file ~/absent", 2, "no certificate to trust");
    assert_run(&home, "pause load --config CONFIG --ca-file ~/old", 4, "authority of the daemon's");

    fs::write(home.path().join("key.pem"), "damaged").expect("written");
    assert_run(&home, "pause load --config CONFIG --ca-file ~/new", 0, "");
    daemon.says("keeps its earlier certificate");
    daemon.stop();
    assert_run(&home, "check --offline --config CONFIG", 2, "admin.tls");
    assert_run(&home, "run --config CONFIG", 2, "the admin interface cannot serve TLS");
}

#[test]
fn tls_to_a_plain_port_is_explained() {
    let home = Home::new();
    let pair = Pair::start();
    configure(&home, &pair.down.address(), &format!("listen = \"{}\"", home.admin()));
    issue(&home, "127.0.0.1", "ca");
    let daemon = Daemon::start_written(&home, &[]);
    eventually(limit(), "a status", || daemon.status());
    assert_run(&home, "status --admin @ --ca-file ~/ca", 4, "runs without [admin.tls]");
    daemon.stop();
}

/// Nothing here listens or connects.
#[test]
fn check_refuses_a_token_in_clear_text_on_a_public_address_and_tls_on_a_unix_socket() {
    let home = Home::new();
    issue(&home, "127.0.0.1", "ca");
    for (listen, more, code, is_exposed) in [
        ("192.0.2.1:8099", String::new(), 2, true),
        ("0.0.0.0:8099", String::new(), 0, false),
        ("0.0.0.0:8099", tls(&home), 0, false),
        ("127.0.0.1:8099", String::new(), 0, false),
        ("unix:/run/admin", tls(&home), 2, false),
    ] {
        configure(&home, "down.invalid:1", &format!("listen = {listen:?}\n{more}"));
        let (seen, said) = run(&home, "check --offline --config CONFIG");
        assert_eq!((seen, said.contains("in clear text")), (code, is_exposed), "{said}");
    }
}

#[test]
fn the_command_that_a_tls_failure_advises_makes_a_certificate_that_works() {
    require_program("openssl");
    let home = Home::new();
    let pair = Pair::start();
    let shell = |line: &str| {
        let mut command = std::process::Command::new("sh");
        let output = command.args(["-c", line]).current_dir(home.path()).output().expect("sh");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    };
    let admin = format!("listen = \"{}\"\n{}", home.admin(), tls(&home));
    configure(&home, &pair.down.address(), &admin);
    issue(&home, "127.0.0.1", "other");
    shell("openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=a -keyout key.pem -out cert.pem");
    let daemon = Daemon::start_written(&home, &[]);
    eventually(limit(), "a status", || when(run(&home, "status --config CONFIG").0 == 0));
    let said = run(&home, "status --admin https://@ --ca-file ~/other").1;
    assert!(said.contains("marked as that of an authority"), "{said}");
    let advised = said.split('`').find(|step| step.contains("-keyout")).expect("a command");
    shell(&advised.replace("DNS:HOST", "IP:127.0.0.1"));
    shell("mv new-key.pem key.pem && mv new-cert.pem cert.pem");
    assert_run(&home, "status --admin https://@ --ca-file ~/cert.pem", 0, "load");

    // A handshake record with an empty ClientHello.
    let mut client = std::net::TcpStream::connect(home.admin()).expect("a connection");
    std::io::Write::write_all(&mut client, b"\x16\x03\x01\x00\x04\x01\x00\x00\x00").expect("sent");
    daemon.says("the client sends something other than TLS");
}
