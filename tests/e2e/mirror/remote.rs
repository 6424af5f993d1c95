//! `tidegate status`, `top` and the commands, against running daemons and servers of the test.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde_json::Value;

use super::{Rig, limit, ready};
use crate::support::{
    ADMIN_TOKEN, Config, Daemon, Home, Pair, Port, Proxy, eventually, require_program, when,
};

const PROGRAM: &str = env!("CARGO_BIN_EXE_tidegate");
const LEAVES_SCREEN: &str = "\u{1b}[?1049l";

/// A command in the daemon's directory, with none of the test's variables.
fn command(home: &Home, line: &str) -> Command {
    let mut command = Command::new(PROGRAM);
    command.args(line.split(' ')).env_clear().current_dir(home.path()).stdin(Stdio::null());
    command
}

/// Requires the exit code and the words, and returns both outputs.
#[track_caller]
fn expect(command: &mut Command, code: i32, words: &str) -> String {
    let output = command.output().expect("the binary");
    let said = String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8");
    assert!(output.status.code() == Some(code) && said.contains(words), "{command:?}: {said}");
    said
}

#[track_caller]
fn run(home: &Home, line: &str, code: i32, words: &str) -> String {
    expect(&mut command(home, &format!("{line} --config tidegate.toml")), code, words)
}

/// A process that writes to a file, and is killed with its handle.
struct Background(Child, PathBuf);

impl Background {
    fn spawn(command: &mut Command, output: PathBuf) -> Background {
        let file = File::create(&output).expect("a file");
        command.stdout(file.try_clone().expect("a descriptor")).stderr(file);
        Background(command.spawn().expect("the program"), output)
    }

    #[track_caller]
    fn shows(&self, words: &str) -> String {
        let output = || String::from_utf8_lossy(&fs::read(&self.1).expect("a file")).into_owned();
        eventually(limit(), words, || Some(output()).filter(|text| text.contains(words)))
    }

    #[track_caller]
    fn code(&mut self) -> Option<i32> {
        eventually(limit(), "the end", || self.0.try_wait().expect("a child")).code()
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
fn an_operator_sees_pauses_and_resumes_a_source() {
    let rig = Rig::new(&Pair::start(), 2);
    let home = &rig.home;
    let mut daemon = rig.start();
    rig.write_all(0..30);
    rig.copied(&mut daemon);
    ready(&mut daemon);
    run(home, "status mirror", 0, &rig.topic.to_string());
    run(home, "pause miror", 2, "did you mean \"mirror\"?");
    run(home, "abandon-batch mirror", 2, "only postgres_cdc");
    run(home, "abandon-batch mirror --yes", 2, "--oldest");
    run(home, "top", 2, "needs a terminal");

    let admin = |line: &str| command(home, &format!("{line} --admin {}", home.admin()));
    let closed = Port::hold();
    let proxy = format!("http://{}", closed.address());
    expect(admin("status").env("http_proxy", &proxy).env("ALL_PROXY", &proxy), 0, "Running");
    expect(&mut admin("pause mirror"), 2, "needs the admin token");
    expect(admin("pause mirror").env("TIDEGATE_ADMIN_TOKEN", "wrong"), 4, "refuses the token");
    expect(&mut admin("pause mirror --token-file absent"), 2, "cannot be read");
    fs::write(home.path().join("token"), format!("{ADMIN_TOKEN}\n")).expect("a file");
    let done = expect(&mut admin("pause mirror --token-file token --json"), 0, "done");
    assert_eq!(done.parse::<Value>().expect("JSON")["source"], "mirror");

    rig.source_reason(&mut daemon, "paused");
    run(home, "status", 1, "to do: resume it with `tidegate resume ");
    run(home, "status --wait-caught-up", 1, "will not catch up by itself");
    let status: Value = run(home, "status --json", 1, "").parse().expect("JSON");
    assert_eq!(status["sources"][0]["reason"], "paused");
    run(home, "resume mirror", 0, "mirror: ");
    let status = daemon.status().expect("a status");
    assert_ne!(status["sources"][0]["reason"], "paused", "the command waits for its effect");
    ready(&mut daemon);
    run(home, "restart mirror", 0, "mirror: ");
    daemon.stop();
    run(home, "status", 4, "no daemon answers at");
}

#[test]
fn a_unix_socket_is_reached_without_the_secrets_of_the_sources() {
    let rig = Rig::new(&Pair::start(), 1);
    let home = &rig.home;
    let socket = rig.home.path().join("admin.sock");
    let text = rig.config.text(home).replace("password = \"iggy\"", "password = \"${env:PW}\"");
    let text = text.replace(&home.admin().to_string(), &format!("unix:{}", socket.display()));
    fs::write(home.config_file(), text.replace(ADMIN_TOKEN, "${env:TOKEN}")).expect("a file");
    let daemon = Daemon::start_written(home, &[("PW", "iggy"), ("TOKEN", ADMIN_TOKEN)]);
    run(home, "status --wait-caught-up --timeout 2m", 0, "Running");
    run(home, "pause mirror", 2, "environment variable TOKEN is not set");
    let mut pause = command(home, &format!("pause mirror --admin unix:{}", socket.display()));
    expect(pause.env("TIDEGATE_ADMIN_TOKEN", ADMIN_TOKEN), 0, "mirror: ");
    daemon.stop();
    fs::write(home.config_file(), "[daemon]\n").expect("a file");
    run(home, "status", 2, "has no [admin]");
}

#[test]
fn a_silent_upstream_is_not_caught_up_and_the_wait_outlasts_a_restart() {
    let pair = Pair::start();
    let mut rig = Rig::new(&pair, 2);
    let proxy = Proxy::start(&pair.up.address());
    let config = Config::between(proxy.address(), pair.down.address());
    rig.config = config.topic(&rig.topic).up("request_timeout", "20s");
    let home = &rig.home;
    let mut daemon = rig.start();
    ready(&mut daemon);
    eventually(limit(), "a lag of zero", || {
        let totals = daemon.status()?["sources"][0]["totals"].clone();
        when(totals["lag_messages"] == 0 && totals["lag_as_of"].is_string())
    });
    proxy.pause();
    rig.write_all(0..20);
    run(home, "status --wait-caught-up --timeout 4s", 1, "not caught up within 4s");

    daemon.kill();
    let mut wait = command(home, "status --wait-caught-up --config tidegate.toml");
    let mut wait = Background::spawn(&mut wait, home.path().join("wait.out"));
    wait.shows("no daemon answers");
    proxy.resume();
    let daemon = rig.start();
    assert_eq!(wait.code(), Some(0));
    assert_eq!((rig.down_end(0), rig.down_end(1)), (20, 20));
    daemon.stop();
}

#[test]
fn another_server_is_named_as_such_and_gets_neither_token_nor_command() {
    let home = Home::new();
    let elsewhere = Port::hold();
    let redirect = format!("302 Found\r\nlocation: http://{}/", elsewhere.address());
    let http = |status: &str| format!("HTTP/1.1 {status}\r\ncontent-length: 2\r\n\r\n{{}}");
    for (reply, words) in [
        (http("200 OK"), "its reply is not understood"),
        (http(&redirect), "it answers with HTTP status 302"),
        ("220 mail server ready\r\n\r\n".to_owned(), "the reply is not HTTP"),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let line = format!("pause s --admin {}", listener.local_addr().expect("an address"));
        let server = std::thread::spawn(move || {
            let (mut socket, _) = listener.accept().expect("a client");
            let lines = BufReader::new(&socket).lines().map_while(Result::ok);
            let request: String = lines.take_while(|line| !line.is_empty()).collect();
            socket.write_all(reply.as_bytes()).expect("a reply");
            request
        });
        let words = format!("is not the admin interface of a Tidegate daemon: {words}");
        expect(command(&home, &line).env("TIDEGATE_ADMIN_TOKEN", "hunter2"), 4, &words);
        let request = server.join().expect("the server");
        assert!(request.starts_with("GET ") && !request.contains("hunter2"), "{request}");
    }
}

/// Starts `top` in a pseudo-terminal, whose modes are saved before and after.
fn top(dir: &Path, name: &str) -> Background {
    let line = format!(
        "stty rows 30 cols 120; stty -g >{name}.before; \
         sh -c 'echo $$ >{name}.pid; exec \"$PROGRAM\" top --config tidegate.toml'; \
         code=$?; stty -g >{name}.after; exit $code"
    );
    let mut script = Command::new(require_program("script"));
    script.args(["-qefc", &line, "/dev/null"]).env("PROGRAM", PROGRAM).env("SHELL", "/bin/sh");
    let top = Background::spawn(script.current_dir(dir).stdin(Stdio::piped()), dir.join(name));
    top.shows("PARTITION");
    top
}

#[test]
fn top_shows_the_daemon_and_restores_the_terminal_after_a_key_or_a_signal() {
    let rig = Rig::new(&Pair::start(), 1);
    let dir = rig.home.path();
    let mut daemon = rig.start();
    ready(&mut daemon);
    let tops = ["q", "control-c", "signal"].map(|name| (name, top(dir, name)));
    daemon.stop();
    for (name, mut top) in tops {
        let read = |part: &str| fs::read_to_string(dir.join(format!("{name}.{part}"))).expect(part);
        top.shows("STALE");
        if name == "signal" {
            let kill = format!("kill -TERM {}", read("pid"));
            assert!(Command::new("sh").args(["-c", &kill]).status().expect("sh").success());
        } else {
            let key = if name == "q" { b"q" } else { b"\x03" };
            top.0.stdin.as_mut().expect("piped").write_all(key).expect("a key");
        }
        assert_eq!(top.code(), Some(0), "{name}");
        top.shows(LEAVES_SCREEN);
        assert_eq!(read("before"), read("after"), "{name}");
    }
}
