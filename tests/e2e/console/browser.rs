//! Headless Chromium, driven over WebDriver.
//!
//! `TIDEGATE_TEST_CHROMEDRIVER` and `TIDEGATE_TEST_CHROMIUM` name the programs. By default the
//! driver is found on `PATH` and finds the browser itself.

use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;
use tidegate::internals::Process;
use ureq::Agent;

use crate::support::{Port, eventually, require_program};

/// For a start, a command or a condition, on an overloaded machine.
const LIMIT: Duration = Duration::from_secs(180);
/// The pause between two checks of a condition.
const LOOK_EVERY: Duration = Duration::from_millis(250);
const FLAGS: [&str; 10] = [
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--disable-dev-shm-usage",
    "--no-first-run",
    "--no-proxy-server",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    // The browser ends when this pipe closes, and the kernel kills the driver with the test.
    "--remote-debugging-pipe",
];
/// WebDriver's code of the key.
pub const ENTER: char = '\u{e007}';

/// One browser with one tab. It ends with this handle.
pub struct Browser {
    agent: Agent,
    /// The URL of the session.
    session: String,
    _driver: Process,
    _port: Port,
    _profile: TempDir,
}

impl Browser {
    /// Starts the driver and the browser, with an empty profile.
    pub fn start() -> Browser {
        let port = Port::hold();
        let profile = tempfile::tempdir().expect("a directory");
        let program = std::env::var_os("TIDEGATE_TEST_CHROMEDRIVER");
        let mut command =
            Command::new(program.unwrap_or_else(|| require_program("chromedriver").into()));
        command.arg(format!("--port={}", port.number()));
        command.env("XDG_CONFIG_HOME", profile.path()).env("XDG_CACHE_HOME", profile.path());
        let driver = Process::spawn(command)
            .expect("chromedriver: install chromium-driver, or set TIDEGATE_TEST_CHROMEDRIVER");
        let config = Agent::config_builder().proxy(None).http_status_as_error(false);
        let agent: Agent = config.timeout_global(Some(LIMIT)).build().into();
        let base = format!("http://{}", port.address());
        eventually(LIMIT, "chromedriver", || agent.get(format!("{base}/status")).call().ok());

        let mut flags = FLAGS.map(str::to_owned).to_vec();
        flags.push(format!("--user-data-dir={}", profile.path().join("profile").display()));
        if profile.path().metadata().expect("a directory").uid() == 0 {
            // Chromium refuses to start its sandbox as root.
            flags.push("--no-sandbox".to_owned());
        }
        let mut options = json!({ "args": flags });
        if let Ok(binary) = std::env::var("TIDEGATE_TEST_CHROMIUM") {
            options["binary"] = binary.into();
        }
        let wanted = json!({ "capabilities": { "alwaysMatch": {
            "goog:chromeOptions": options,
            "goog:loggingPrefs": { "browser": "ALL" },
            // A test makes the certificate of its own daemon.
            "acceptInsecureCerts": true,
            "timeouts": { "script": LIMIT.as_secs() * 1000 },
            // An alert fails the next command, and with it the test.
            "unhandledPromptBehavior": "dismiss and notify",
        }}});
        let started = post(&agent, &format!("{base}/session"), &wanted);
        let session = format!("{base}/session/{}", started["sessionId"].as_str().expect("an id"));
        Browser { agent, session, _driver: driver, _port: port, _profile: profile }
    }

    /// Sends a WebDriver command, and returns its value.
    #[track_caller]
    pub fn command(&self, path: &str, body: &Value) -> Value {
        post(&self.agent, &format!("{}/{path}", self.session), body)
    }

    /// Loads a page.
    pub fn open(&self, url: &str) {
        self.command("url", &json!({ "url": url }));
    }

    /// Sets the size of the viewport, in CSS pixels.
    pub fn resize(&self, width: u64, height: u64) {
        let size =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", &size);
    }

    /// Sends a command of the DevTools protocol.
    pub fn devtools(&self, command: &str, parameters: &Value) -> Value {
        self.command("goog/cdp/execute", &json!({ "cmd": command, "params": parameters }))
    }

    /// The value of a JavaScript expression, awaited. `$` and `$$` find one element and all.
    #[track_caller]
    pub fn eval(&self, expression: &str) -> Value {
        let script = format!(
            "const $ = (css) => document.querySelector(css);
             const $$ = (css) => [...document.querySelectorAll(css)];
             return ({expression});"
        );
        self.command("execute/sync", &json!({ "script": script, "args": [] }))
    }

    /// Waits until a JavaScript expression is true.
    #[track_caller]
    pub fn until(&self, expression: &str) {
        let begun = Instant::now();
        while self.eval(expression) != true {
            if begun.elapsed() > LIMIT {
                let page = self.eval("document.body.innerText");
                panic!("waited in vain for {expression}\npage: {page}\nlog: {:#?}", self.log());
            }
            std::thread::sleep(LOOK_EVERY);
        }
    }

    /// Waits until the element is visible and shows these words.
    #[track_caller]
    pub fn shows(&self, css: &str, words: &str) {
        let element = format!("$({})", json!(css));
        let words = json!(words);
        self.until(&format!(
            "{element}?.checkVisibility() && {element}.innerText.includes({words})"
        ));
    }

    /// Focuses an element and presses keys.
    #[track_caller]
    pub fn press(&self, css: &str, keys: &str) {
        let found = self.command("element", &json!({ "using": "css selector", "value": css }));
        let id = found.as_object().and_then(|found| found.values().next()?.as_str());
        self.command(&format!("element/{}/value", id.expect("an id")), &json!({ "text": keys }));
    }

    /// The messages in the browser's console since the last call.
    pub fn log(&self) -> Vec<String> {
        let entries = self.command("se/log", &json!({ "type": "browser" }));
        let entries = entries.as_array().expect("a list").iter();
        entries.map(|entry| entry["message"].as_str().expect("a message").to_owned()).collect()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // An orderly end lets the browser remove its temporary files.
        let _ = self.agent.delete(&self.session).call();
    }
}

#[track_caller]
fn post(agent: &Agent, url: &str, body: &Value) -> Value {
    let request = agent.post(url).content_type("application/json");
    let mut response = request.send(body.to_string()).expect("an answer of chromedriver");
    let text = response.body_mut().read_to_string().expect("a body");
    assert_eq!(response.status(), 200, "{body}: {text}");
    serde_json::from_str::<Value>(&text).expect("JSON")["value"].take()
}
