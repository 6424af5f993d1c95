//! A state directory that release 0.6.0 has written opens whole.
//!
//! Its mirror `dr` has copied two topics, of which `scratch` was then deleted and retired. Its
//! capture `shop` was stopped in a repair, between the TRUNCATE of `users` and that table's rows.
//! `0.6.0.json` is what `state show --json` of that release has printed, without `files`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use tidegate::batch::TopicName;

use crate::support::{Daemon, Home, Port};

const SOURCES: &str = r#"
[sources.dr]
kind = "iggy"
from = "east"
to = "destination"
include = [{ stream = "live", topic = "*" }]
reset_grace = "10m"

[sources.shop]
kind = "postgres_cdc"
to = "destination"
connection = "postgresql://tidegate@$POSTGRES/shop"
tables = ["public.*"]
snapshot = "initial"
row_headers = true
max_repair_bytes = "256MiB"
routing = { stream_template = "shop", topic_template = "{table}" }
"#;

/// A home with that state. The ports stand for its servers, all of which are down.
fn released_home([east, destination, postgres]: &[Port; 3]) -> Home {
    let home = Home::new();
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/state/0.6.0");
    for file in fs::read_dir(golden).unwrap().map(Result::unwrap) {
        fs::copy(file.path(), home.state_dir().join(file.file_name())).unwrap();
    }
    let mut text = format!("[daemon]\nstate_dir = {:?}\nshards = 2\n", home.state_dir());
    text += &format!("[admin]\nlisten = '{}'\n", home.admin());
    text += &SOURCES.replace("$POSTGRES", &postgres.address().to_string());
    for (cluster, port) in [("east", east), ("destination", destination)] {
        text += &format!("[clusters.{cluster}]\naddress = '{}'\n", port.address());
        text += "username = 'iggy'\npassword = 'iggy'\n";
    }
    fs::write(home.config_file(), text).unwrap();
    home
}

fn shown(home: &Home) -> Value {
    let config = home.config_file().display().to_string();
    let (code, out, err) = home.run(&["state", "show", "--json", "--config", &config]);
    assert_eq!(code, 0, "{out}{err}");
    serde_json::from_str(&out).unwrap()
}

/// Later releases may add fields. Those in `changing` are not compared.
#[track_caller]
fn assert_contains(seen: &Value, released: &Value, changing: &[&str]) {
    match released {
        Value::Object(fields) => {
            for (name, value) in fields.iter().filter(|it| !changing.contains(&it.0.as_str())) {
                assert_contains(&seen[name], value, changing);
            }
        }
        Value::Array(items) => {
            assert_eq!(seen.as_array().map(Vec::len), Some(items.len()), "{seen} for {released}");
            for (index, item) in items.iter().enumerate() {
                assert_contains(&seen[index], item, changing);
            }
        }
        _ => assert_eq!(seen, released),
    }
}

#[test]
fn a_retired_topic_and_an_unfinished_repair_of_0_6_0_outlast_a_run() {
    let ports = std::array::from_fn(|_| Port::hold());
    let home = released_home(&ports);
    let released = serde_json::from_str(include_str!("../golden/state/0.6.0.json")).unwrap();
    assert_contains(&shown(&home), &released, &[]);

    let mut daemon = Daemon::start_written(&home, &[]);
    // With upstream down, only the saved mark can tell the daemon of the deletion.
    let retired = TopicName::new("live", "scratch");
    daemon.wait_for_reason(Duration::from_secs(60), &retired, 0, "upstream_deleted");
    daemon.stop();
    assert_contains(&shown(&home), &released, &["shard", "sequence", "clean_stop", "errors"]);
}
