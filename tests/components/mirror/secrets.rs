//! No freed memory contains a password, from the configuration file to the socket.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use crate::config::Config;
use crate::iggy_wire::session::{Credentials, Session};

use crate::components::heap::freed_with;

/// Long enough to outgrow a buffer several times.
const PASSWORD: &str = "Xk4vQ9w-of-a-length-that-no-small-first-buffer-would-ever-hold-as-a-whole";
/// Its beginning, which is what a growing buffer leaves behind. No other test may use this text,
/// because the tests share a heap, and a new block still contains what its last owner wrote.
const SOUGHT: &str = "Xk4vQ9w-";

/// Writes `text` with the password for `{password}` and the directory for `{dir}`, and makes no
/// copy of the password itself.
fn write(dir: &Path, name: &str, text: &str) {
    let text = text.replace("{dir}", dir.to_str().expect("text"));
    let mut options = OpenOptions::new();
    let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(dir.join(name));
    let file = file.as_mut().expect("a file");
    for (index, part) in text.split("{password}").enumerate() {
        write!(file, "{}{part}", if index > 0 { PASSWORD } else { "" }).expect("room");
    }
}

#[test]
fn the_allocator_sees_what_is_not_wiped() {
    let text = "this text is not wiped";
    assert_eq!(freed_with(text, || drop(std::hint::black_box(text.to_owned()))), 1);
}

#[test]
fn reading_a_configuration_leaves_no_password_in_freed_memory() {
    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path();
    write(dir, "secret", "{password}\n");
    write(dir, "pgpass", "*:*:shop:tide:{password}\n");
    let connections = [
        "postgresql://tide:{password}@db/shop",
        "postgresql://tide:{password}%40@db/shop",
        "postgresql://tide@db/shop?password={password}",
        "host=db dbname=shop user=tide password='{password}'",
        "host=db dbname=shop user=tide password=${file:{dir}/secret} application_name=behind-it",
        "host=db dbname=shop user=tide passfile={dir}/pgpass",
    ];
    for connection in connections {
        let text = r#"
            daemon.state_dir = "/var/lib/tidegate"
            admin = { listen = "127.0.0.1:8099", token = "${file:{dir}/secret}" }
            clusters.east = { address = "east:8090", token = "${file:{dir}/secret}" }
            clusters.west = { address = "west:8090", username = "iggy", password = "{password}" }
            [sources.shop]
            kind = "postgres_cdc"
            to = "west"
            connection = "{connection}"
            tables = "*"
            stream = "commerce"
            topic = "changes"
        "#;
        write(dir, "config", &text.replace("{connection}", connection));
        let left = freed_with(SOUGHT, || {
            let plan =
                Config::load(&dir.join("config")).unwrap_or_else(|errors| panic!("{errors}"));
            let password = plan.captures().next().unwrap().postgres.password_of(0);
            assert!(password.is_some_and(|password| password.starts_with(PASSWORD)));
        });
        assert_eq!(left, 0, "{connection}");
    }
}

#[test]
fn a_login_leaves_no_password_in_freed_memory() {
    let password = Credentials::Password { username: "iggy".into(), password: PASSWORD.into() };
    for credentials in [password, Credentials::Token(PASSWORD.into())] {
        let left = freed_with(SOUGHT, || {
            let login = Session::new(1, 1, credentials).login().expect("a frame");
            assert!(login.head.windows(PASSWORD.len()).any(|some| some == PASSWORD.as_bytes()));
        });
        assert_eq!(left, 0);
    }
}
