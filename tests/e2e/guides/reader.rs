//! Does with each block what a reader does, on servers and in a directory of the test's own.
//!
//! | block | action |
//! |---|---|
//! | `toml` | saved under the name in its first line, or else appended to the last file |
//! | `toml` | a `tidegate.toml` without `[daemon]` continues the starter file of `install.md` |
//! | `toml` | if the last file has its first table already, it replaces the file from there on |
//! | `sql` | run by psql as the superuser, in the database of the last `\connect` |
//! | `sh` | run by bash, and must succeed; a last line `tidegate run …` keeps running |
//! | `sh` | if it is one line `tidegate gateway …`, that keeps running too |
//! | `text` | the `sh` block before it is repeated until it prints this; `…` is any text |

use std::fs;
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use tidegate::internals::Process;

use super::page::Page;
use super::places::Places;
use crate::support::stage::limit;
use crate::support::{Daemon, Home, Loopbacks, Port, Postgres, eventually, require_program, when};

/// All that a block finds in its `PATH`, beside `tidegate`.
const PROGRAMS: [&str; 13] = [
    "bash",
    "cat",
    "chmod",
    "curl",
    "cut",
    "date",
    "install",
    "jq",
    "mosquitto_pub",
    "openssl",
    "rm",
    "script",
    "sed",
];

pub struct Reader {
    daemon: Option<Daemon>,
    gateway: Option<Process>,
    /// `east` is upstream, and `west` the destination.
    pub brokers: Loopbacks,
    /// The server that runs `sql` blocks.
    pub postgres: Option<Postgres>,
    database: String,
    pub home: Home,
    places: Places,
    config: PathBuf,
    _ports: [Port; 2],
}

impl Reader {
    /// `None` on real servers, because the guides use fixed names.
    pub fn new(test: &str, postgres: Option<Postgres>) -> Option<Reader> {
        Some(Reader::at(Loopbacks::start(test)?, postgres))
    }

    pub fn at(brokers: Loopbacks, postgres: Option<Postgres>) -> Reader {
        let home = Home::new();
        let webhooks = Port::hold();
        let closed = Port::hold();
        let mut addresses = vec![
            ("10.0.0.1:8090", brokers.pair.up.address()),
            ("10.1.0.1:8090", brokers.pair.down.address()),
            ("127.0.0.1:8090", brokers.pair.down.address()),
            ("127.0.0.1:8099", home.admin().to_string()),
            ("127.0.0.1:8100", webhooks.address().to_string()),
        ];
        addresses.extend(postgres.as_ref().map(|it| ("localhost:5432", it.address())));
        let root = home.path().to_owned();
        let places = Places { addresses: addresses.into_iter().collect(), root: root.clone() };
        fs::write(root.join(".curlrc"), places.curlrc(&closed.address().to_string()))
            .expect("a file");
        // The guides create it, or `completed` does.
        fs::remove_dir(home.state_dir()).expect("an empty directory");
        fs::create_dir(root.join("bin")).expect("a directory");
        symlink(env!("CARGO_BIN_EXE_tidegate"), root.join("bin/tidegate")).expect("a link");
        for name in PROGRAMS {
            symlink(require_program(name), root.join("bin").join(name)).expect("a link");
        }
        let database = "postgres".to_owned();
        let config = home.config_file();
        let _ports = [webhooks, closed];
        Reader {
            daemon: None,
            gateway: None,
            brokers,
            postgres,
            database,
            home,
            places,
            config,
            _ports,
        }
    }

    /// Lets one more address of a guide stand for a server of the test.
    pub fn replace_address(&mut self, shown: &'static str, own: SocketAddr) {
        self.places.addresses.insert(shown, own.to_string());
    }

    /// The text with the test's own addresses and directories in place of a guide's.
    #[track_caller]
    pub fn localize(&self, text: &str) -> String {
        let local = self.places.localize(text);
        local.unwrap_or_else(|it| panic!("{it:?} could leave the test:\n{text}"))
    }

    /// Follows the next `count` blocks, which must be in this section. Returns the last output.
    #[track_caller]
    pub fn follow(&mut self, page: &mut Page, heading: &str, count: usize) -> String {
        let mut output = String::new();
        for _ in 0..count {
            let block = page.take(heading);
            let text = self.localize(&self.completed(&block.text));
            output = match (block.language.as_str(), page.take_output()) {
                ("toml", None) => self.save(&text),
                ("sql", None) => self.sql(&text),
                ("sh", None) if text.starts_with("tidegate gateway ") => self.start_gateway(&text),
                ("sh", None) => self.shell(&text),
                ("sh", Some(shown)) => self.shell_until(&text, &shown),
                _ => panic!("cannot run {block:#?}"),
            };
        }
        output
    }

    /// Follows the rest of a page, and stops the daemon before each further start.
    #[track_caller]
    pub fn follow_all(&mut self, mut page: Page) {
        while let Some(heading) = page.next_heading() {
            if page.starts_next() && self.daemon.is_some() {
                self.stop();
            }
            self.follow(&mut page, &heading, 1);
        }
    }

    /// Adds what `config init` provides to a file that shows only sources, or also clusters.
    /// Mirrors that show no clusters have those of `mirror.md`.
    fn completed(&self, text: &str) -> String {
        const NAME: &str = "# tidegate.toml\n";
        let Some(rest) = text.strip_prefix(NAME).filter(|it| !it.contains("[daemon]")) else {
            return text.to_owned();
        };
        let between = |page: &'static str, start: &str, end: &str| {
            let page = &page[page.find(start).expect("the start of a part")..];
            &page[..page.find(end).expect("the end of a part")]
        };
        let install = include_str!("../../../docs/guides/install.md");
        let mirror = include_str!("../../../docs/guides/mirror.md");
        let clusters = match (rest.contains("[clusters."), rest.contains("from = \"east\"")) {
            (true, _) => "",
            (false, true) => between(mirror, "[clusters.", "[sources."),
            (false, false) => between(install, "[clusters.", "```"),
        };
        let mut directory = fs::DirBuilder::new();
        directory.recursive(true).mode(0o700).create(self.home.state_dir()).expect("a directory");
        format!("{}{clusters}\n{rest}", between(install, NAME, "[clusters."))
    }

    /// Returns the whole file.
    fn save(&mut self, text: &str) -> String {
        let mut whole = String::new();
        match text.lines().next().and_then(|line| line.strip_prefix("# ")) {
            Some(name) => self.config = self.home.path().join(name),
            None => whole = fs::read_to_string(&self.config).expect("an earlier block"),
        }
        let table = text.lines().next().filter(|it| it.starts_with('[') && !it.starts_with("[["));
        if let Some(at) = table.and_then(|header| whole.find(&format!("\n{header}\n"))) {
            whole.truncate(at + 1);
        }
        whole.push_str(text);
        let config = toml::Value::Table(whole.parse().expect("TOML"));
        assert_eq!(self.places.foreign_in("", &config), None, "not the test's address");
        fs::create_dir_all(self.config.parent().expect("a parent")).expect("a directory");
        fs::write(&self.config, &whole).expect("a configuration file");
        whole
    }

    /// Returns a line per row, with `|` between the values.
    #[track_caller]
    pub fn sql(&mut self, text: &str) -> String {
        let database = self.database.clone();
        for command in text.split('\\').skip(1).filter_map(|rest| rest.lines().next()) {
            let name = command.strip_prefix("connect ");
            let name = name.filter(|name| name.chars().all(char::is_alphanumeric));
            name.expect("only `\\connect NAME`").clone_into(&mut self.database);
        }
        let rows = self.postgres().sql_in(&database, text).into_iter();
        rows.map(|row| row.into_iter().flatten().collect::<Vec<_>>().join("|") + "\n").collect()
    }

    pub fn postgres(&self) -> &Postgres {
        self.postgres.as_ref().expect("a database")
    }

    /// Runs localized commands, and returns their standard output.
    #[track_caller]
    pub fn shell(&mut self, text: &str) -> String {
        let (before, last) = text.trim_end().rsplit_once('\n').unwrap_or(("", text));
        let starts = last.starts_with("tidegate run ");
        let output = self.try_shell(if starts { before } else { text });
        let output = output.unwrap_or_else(|said| panic!("{text}failed: {said}"));
        if starts {
            assert!(self.daemon.is_none(), "a daemon runs already");
            let mut command = self.program("bash");
            command.args(["-c", &format!(". ./first.env; exec {last}")]);
            self.daemon = Some(Daemon::spawn(command, &self.home));
            self.source("a start", |_| true);
        }
        output
    }

    /// Returns what the gateway has logged by the time that it listens.
    #[track_caller]
    fn start_gateway(&mut self, line: &str) -> String {
        let mut command = self.program("bash");
        command.args(["-c", &format!("exec {line}")]);
        let gateway = self.gateway.insert(Process::spawn(command).expect("a shell"));
        eventually(limit(), "a gateway's start", || {
            assert!(gateway.try_wait().is_none(), "{}", gateway.last_lines(20));
            when(gateway.lines().iter().any(|line| line.contains("started")))
        });
        gateway.last_lines(20)
    }

    #[track_caller]
    fn shell_until(&self, text: &str, shown: &str) -> String {
        // These fail when they show a source that does not run, or a refusal.
        let may_fail = text.starts_with("tidegate status") || text.contains("--dry-run");
        let begun = Instant::now();
        loop {
            match self.try_shell(text) {
                Ok(output) if matches(&output, shown) => return output,
                Err(output) if may_fail && matches(&output, shown) => return output,
                other => assert!(begun.elapsed() < limit(), "{text}gave {other:?}, not {shown:?}"),
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// The daemon occupies the first terminal, and each terminal has its own variables.
    fn try_shell(&self, text: &str) -> Result<String, String> {
        let terminal = if self.daemon.is_some() { "second.env" } else { "first.env" };
        let restore = format!("[ ! -e {terminal} ] || . ./{terminal}");
        let script = format!("{restore}\nset -aeuo pipefail\n{text}\nexport -p >{terminal}");
        fs::write(self.home.path().join("block.sh"), script).expect("a file");
        // These commands ask at a terminal, which `script` provides.
        let questions =
            ["state rebuild", "state reset", "abandon-batch"].map(|it| text.matches(it).count());
        let answers = "y\n".repeat(questions.iter().sum());
        let (program, arguments): (_, &[&str]) = match answers.is_empty() {
            true => ("bash", &["block.sh"]),
            false => ("script", &["-qec", "bash block.sh", "/dev/null"]),
        };
        let mut command = self.program(program);
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("a shell");
        let mut keyboard = child.stdin.take().expect("piped");
        keyboard.write_all(answers.as_bytes()).expect("a pipe");
        let output = child.wait_with_output().expect("a shell");
        let [out, err] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
        if output.status.success() { Ok(out.into_owned()) } else { Err(format!("{out}{err}")) }
    }

    /// Inherits no variable, so no proxy and no `PGHOST` either.
    fn program(&self, name: &str) -> Command {
        let root = self.home.path();
        let bin = self.home.path().join("bin");
        let mut command = Command::new(bin.join(name));
        command.env_clear().env("HOME", root).env("SHELL", bin.join("bash")).env("PATH", bin);
        command.current_dir(root);
        command
    }

    /// Waits until the first source's status meets the condition, and returns it.
    #[track_caller]
    pub fn source(&mut self, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
        let daemon = self.daemon.as_mut().expect("a daemon");
        eventually(limit(), what, || {
            daemon.assert_running();
            daemon.status().map(|status| status["sources"][0].clone()).filter(&holds)
        })
    }

    pub fn stop(&mut self) {
        self.daemon.take().expect("a daemon").stop();
    }

    pub fn stop_gateway(&mut self) {
        drop(self.gateway.take().expect("a gateway"));
    }

    pub fn kill(&mut self) {
        self.daemon.take().expect("a daemon").kill();
    }
}

/// Whether the output is the shown text, in which `…` stands for any text and columns may widen.
pub fn matches(output: &str, shown: &str) -> bool {
    let pattern = regex::escape(shown).replace('…', "(?s:.*)").replace(' ', " +");
    let pattern = regex::Regex::new(r"( \+)+").expect("a pattern").replace_all(&pattern, " +");
    regex::Regex::new(&format!("^{pattern}$")).expect("a pattern").is_match(output)
}
