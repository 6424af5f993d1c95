//! A mosquitto on a reserved port of the loopback interface, and its command-line publisher.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use crate::support::stage::limit;
use crate::support::{Port, eventually, require_program};

pub struct Broker {
    pub port: Port,
    pub dir: tempfile::TempDir,
    /// The further arguments of each publisher.
    pub login: Vec<String>,
    child: Option<Child>,
}

impl Broker {
    /// It does not run yet.
    pub fn new() -> Broker {
        require_program("mosquitto");
        require_program("mosquitto_pub");
        let dir = tempfile::tempdir().expect("a directory");
        Broker { port: Port::hold(), dir, login: Vec::new(), child: None }
    }

    pub fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.dir.path().join(name);
        fs::write(&path, text).expect("written");
        path
    }

    /// Starts it with these further lines. Only an orderly stop saves the sessions.
    pub fn start(&mut self, lines: &str) {
        // Under root it would change to a user who cannot read the directory.
        let text = format!(
            "user root\nlog_dest none\npersistence true\npersistence_location {}/\n\
             max_queued_messages 0\nset_tcp_nodelay true\nlistener {} 127.0.0.1\n{lines}\n",
            self.dir.path().display(),
            self.port.number(),
        );
        let mut command = Command::new(require_program("mosquitto"));
        command.arg("-c").arg(self.write("mosquitto.conf", &text));
        self.child = Some(command.spawn().expect("mosquitto"));
        eventually(limit(), "mosquitto", || TcpStream::connect(self.port.address()).ok());
    }

    pub fn stop(&mut self) {
        let mut child = self.child.take().expect("a running broker");
        assert!(
            Command::new(require_program("kill"))
                .arg(child.id().to_string())
                .status()
                .expect("kill")
                .success()
        );
        child.wait().expect("its end");
    }

    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().and_then(|()| child.wait()).expect("its end");
        }
    }

    /// Runs `mosquitto_pub` at QoS 1 with these arguments and this input.
    pub fn publish_with(&self, topic: &str, arguments: &[&str], input: &str) {
        let port = self.port.number().to_string();
        let mut command = Command::new(require_program("mosquitto_pub"));
        command.args(["-h", "127.0.0.1", "-p", &port, "-q", "1", "-t", topic]);
        let child = command.args(&self.login).args(arguments).stdin(Stdio::piped()).spawn();
        let mut child = child.expect("mosquitto_pub");
        child.stdin.take().expect("a pipe").write_all(input.as_bytes()).expect("written");
        assert!(child.wait().expect("its end").success());
    }

    pub fn publish(&self, topic: &str, payload: &str) {
        self.publish_with(topic, &["-s"], payload);
    }

    /// Publishes each number, padded with zeros to `width`.
    pub fn publish_numbers(&self, topic: &str, numbers: std::ops::Range<u32>, width: usize) {
        let lines: String = numbers.map(|number| format!("{number:0width$}\n")).collect();
        self.publish_with(topic, &["-l"], &lines);
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        self.kill();
    }
}
