//! PgBouncer in front of a server, where the package is installed.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use tempfile::TempDir;
use tidegate::internals::guard;

use super::{Port, Postgres, eventually, skipped, when};

const PROGRAMS: [&str; 2] = ["/usr/sbin/pgbouncer", "/usr/bin/pgbouncer"];

/// A pooler in transaction mode; it ends with its handle or with this process.
pub struct Pooler {
    process: Child,
    guard: Child,
    port: Port,
    _dir: TempDir,
}

impl Pooler {
    /// In front of database `postgres`; `None`, with the reason printed, where there is none.
    pub fn start(pg: &Postgres, test: &str) -> Option<Pooler> {
        let Some(program) = PROGRAMS.into_iter().find(|path| Path::new(path).exists()) else {
            skipped(test, "the package pgbouncer is not installed");
            return None;
        };
        let dir = tempfile::Builder::new().prefix("tidegate-pooler-").tempdir().expect("a folder");
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).expect("permissions");
        let port = Port::hold();
        let text = format!(
            "[databases]\npostgres = host=127.0.0.1 port={} user=postgres\n\n\
             [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {}\nunix_socket_dir =\n\
             auth_type = any\npool_mode = transaction\n",
            pg.port(),
            port.number()
        );
        let file = dir.path().join("pgbouncer.ini");
        fs::write(&file, text).expect("a file");
        let mut process = pg
            .command(program)
            .arg(&file)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("pgbouncer runs");
        let guard = guard(process.id(), dir.path()).expect("sh runs");
        eventually(Duration::from_secs(30), "the pooler to listen", || {
            assert!(process.try_wait().expect("our child").is_none(), "pgbouncer ended");
            when(TcpStream::connect(port.address()).is_ok())
        });
        Some(Pooler { process, guard, port, _dir: dir })
    }

    /// Where it listens.
    pub fn address(&self) -> String {
        self.port.address().to_string()
    }

    /// The superuser's connection string through it.
    pub fn url(&self) -> String {
        format!("postgresql://postgres@{}/postgres", self.port.address())
    }
}

impl Drop for Pooler {
    fn drop(&mut self) {
        // Each fails only if it has ended already.
        for child in [&mut self.process, &mut self.guard] {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
