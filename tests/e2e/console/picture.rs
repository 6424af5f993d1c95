//! Takes the README's picture of the console, from a healthy daemon under traffic.
//! `scripts/picture` runs this.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use tidegate::batch::TopicName;

use super::browser::Browser;
use crate::support::{Daemon, Groups, Home, Loopbacks, Writer};

const CONFIG: &str = r#"
[daemon]
state_dir = "$home/state"
[admin]
listen = "$admin"
[clusters.frankfurt]
address = "$up"
username = "iggy"
password = "iggy"
[clusters.dublin]
address = "$down"
username = "iggy"
password = "iggy"

[sources.standby]
kind = "iggy"
from = "frankfurt"
to = "dublin"
include = [{ stream = "commerce", topic = "orders" }, { stream = "commerce", topic = "shipments" }]
sync_consumer_offsets = true

[sources.access-log]
kind = "file"
to = "frankfurt"
paths = ["$home/access.log"]
stream = "logs"
topic = "access"

[sources.load-test]
kind = "random"
to = "frankfurt"
stream = "staging"
topic = "payments"
interval = "100ms"
"#;

#[test]
#[ignore = "takes two minutes, and only makes a picture"]
fn for_the_readme() {
    let Some(brokers) = Loopbacks::start("for_the_readme") else { return };
    let home = Home::new();
    let text = CONFIG
        .replace("$home", &home.path().display().to_string())
        .replace("$admin", &home.admin().to_string())
        .replace("$up", &brokers.pair.up.address())
        .replace("$down", &brokers.pair.down.address());
    std::fs::write(home.config_file(), text).expect("a configuration file");
    let mut log = File::create(home.path().join("access.log")).expect("a file");
    let browser = Browser::start();
    let _writers = [("orders", 2, 900), ("shipments", 1, 200)].map(|(topic, partitions, rate)| {
        let topic = TopicName::new("commerce", topic);
        brokers.pair.up.create_topic(&topic, partitions);
        Writer::start(Arc::clone(&brokers.pair.up), &topic, partitions, rate, 1)
    });
    let daemon = Daemon::start_written(&home, &[]);
    daemon.says("running");
    let mut groups = Groups::at(&brokers.pair.up.address());
    for second in 0..112 {
        match second {
            5 => {
                for group in ["billing", "search", "warehouse"] {
                    groups.commit(&TopicName::new("commerce", "orders"), group, 0, 0);
                }
            }
            // A short outage of the standby gives the plots something to show.
            45 => brokers.down.pause(),
            53 => brokers.down.resume(),
            _ => {}
        }
        let lines = "GET /cart 200\n".repeat(fastrand::usize(200..600));
        log.write_all(lines.as_bytes()).expect("written");
        std::thread::sleep(Duration::from_secs(1));
    }
    browser.resize(1200, 800);
    browser.devtools("Emulation.setScrollbarsHidden", &json!({ "hidden": true }));
    browser.open(&format!("http://{}/", home.admin()));
    browser.shows("#standby", "Clients can move");
    browser.shows("#findings", "None");
    let height = browser.eval("Math.ceil($('#plots').getBoundingClientRect().bottom) + 12");
    browser.resize(1200, height.as_u64().expect("a height"));
    let picture = browser.devtools("Page.captureScreenshot", &json!({}));
    let png = STANDARD.decode(picture["data"].as_str().expect("text")).expect("base64");
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join("console.png");
    std::fs::write(path, png).expect("written");
}
