//! A real etcd of one member, on ports of its own.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;
use tidegate::internals::Process;

use super::{Authority, Port, eventually, require_program, when};

const PATIENCE: Duration = Duration::from_secs(120);

/// Killed when it is dropped.
pub struct Etcd {
    dir: TempDir,
    client: Port,
    peer: Port,
    has_tls: bool,
    flags: Vec<String>,
    child: Option<Child>,
}

impl Etcd {
    /// Returns when it serves requests.
    pub fn start() -> Etcd {
        Etcd::start_with(None, &[])
    }

    /// With further flags. With an `authority` it speaks TLS, and requires a client certificate.
    pub fn start_with(authority: Option<&Authority>, flags: &[&str]) -> Etcd {
        let dir = tempfile::tempdir().expect("a directory");
        if let Some(authority) = authority {
            let server = authority.issue(&["127.0.0.1"]);
            let root = authority.issue_client("root");
            for (name, pem) in [
                ("ca.pem", authority.certificate_pem()),
                ("server.pem", server.certificate_pem),
                ("server.key", server.key_pem),
                ("root.pem", root.certificate_pem),
                ("root.key", root.key_pem),
            ] {
                fs::write(dir.path().join(name), pem).expect("a file");
            }
        }
        let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let client = Port::hold();
        let peer = Port::hold();
        let has_tls = authority.is_some();
        let mut etcd = Etcd { dir, client, peer, has_tls, flags, child: None };
        etcd.restart();
        etcd
    }

    /// Where clients connect.
    pub fn address(&self) -> SocketAddr {
        self.client.address()
    }

    /// The address with its scheme.
    pub fn url(&self) -> String {
        format!("{}://{}", if self.has_tls { "https" } else { "http" }, self.address())
    }

    /// Sends SIGKILL, and waits for the end.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Kills it if it runs, and starts it with the same data and port.
    pub fn restart(&mut self) {
        self.kill();
        let url = self.url();
        let peer = format!("http://{}", self.peer.address());
        let log = self.dir.path().join("log");
        let mut command = self.command("etcd");
        command.args(["--name=test", "--data-dir=data", "--enable-grpc-gateway=false"]);
        command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.arg(format!("--initial-cluster=test={peer}"));
        // A single member cannot lose an election, so a short timeout only speeds up its start.
        command.args(["--heartbeat-interval=50", "--election-timeout=250", "--bcrypt-cost=4"]);
        // The page cache survives a kill.
        command.arg("--unsafe-no-fsync");
        if self.has_tls {
            command.args(["--cert-file=server.pem", "--key-file=server.key"]);
            command.args(["--client-cert-auth", "--trusted-ca-file=ca.pem"]);
        }
        command.args(&self.flags).stdout(Stdio::null()).stderr(File::create(&log).expect("a log"));
        let child = self.child.insert(command.spawn().expect("install the package etcd-server"));
        eventually(PATIENCE, "etcd to start", || {
            let has_ended = child.try_wait().expect("a child").is_some();
            let log = fs::read_to_string(&log).unwrap_or_default();
            assert!(!has_ended, "etcd has ended:\n{log}");
            when(log.contains("ready to serve client requests"))
        });
    }

    /// Starts `etcd grpc-proxy` in front of it, and returns without waiting.
    pub fn grpc_proxy(&self, port: &Port) -> Process {
        let mut command = self.command("etcd");
        let listen = port.address().to_string();
        command.args(["grpc-proxy", "start", "--endpoints", &self.address().to_string()]);
        command.args(["--listen-addr", &listen, "--advertise-client-url", &listen]);
        Process::spawn(command).expect("install the package etcd-server")
    }

    /// The output of `etcdctl`, which must succeed.
    pub fn ctl(&self, args: &[&str]) -> String {
        let mut command = self.command("etcdctl");
        command.args(["--endpoints", &self.url(), "--dial-timeout=60s", "--command-timeout=60s"]);
        if self.has_tls {
            command.args(["--cacert=ca.pem", "--cert=root.pem", "--key=root.key"]);
        }
        let output = command.args(args).output().expect("install the package etcd-client");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "etcdctl {args:?}: {errors}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Stores any bytes, which an argument of `etcdctl` cannot hold.
    pub fn put(&self, key: &str, value: &[u8]) {
        let file = self.dir.path().join("value");
        fs::write(&file, value).expect("a file");
        let mut command = self.command("etcdctl");
        command.args(["--endpoints", &self.url(), "--command-timeout=60s", "put", key]);
        let output = command.stdin(File::open(file).expect("a file")).output();
        assert!(output.is_ok_and(|it| it.status.success()), "etcdctl cannot put {key}");
    }

    /// `[coordination]` for the group `test`.
    pub fn table(&self, lease: &str) -> String {
        format!("[coordination]\netcd = [{:?}]\ngroup = \"test\"\nlease = {lease:?}\n", self.url())
    }

    /// Without the environment, whose `ETCD_*` and proxy variables would apply.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(require_program(program));
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.current_dir(self.dir.path()).stdin(Stdio::null());
        command
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        self.kill();
    }
}
