//! Follows the advice of a routed source to the letter, beside its running daemon.

use tidegate::loopback::{Server, ServerOptions};

use crate::support::stage::limit;
use crate::support::{ADMIN_TOKEN, Advice, Daemon, Home, eventually, when};

#[test]
fn advice_releases_a_line_that_routing_or_admission_holds() {
    for (line, reason, words, topic) in [
        ("starting up", "no_destination", "default_topic", ("s", "unmatched")),
        (r#"{"level":"warn"}"#, "destination_refused", "dead_letter", ("logs", "dead_letters")),
    ] {
        let server = Server::start(ServerOptions::default()).unwrap();
        let home = Home::new();
        let broker = server.control();
        let log = home.path().join("app.log");
        std::fs::write(&log, format!("{line}\n")).unwrap();
        let config = format!(
            r#"daemon.state_dir = {:?}
            admin = {{ listen = "{}", token = {ADMIN_TOKEN:?} }}
            clusters.west = {{ address = "{}", username = "iggy", password = "iggy" }}
            [sources.logs]
            kind = "file"
            to = "west"
            paths = [{log:?}]
            commit_stop_grace = "100ms"
            [sources.logs.transforms.route]
            topic_field = "level"
            default_stream = "s"
            mapping = {{ info = "info", warn = "warn" }}
            [sources.logs.routing.admission]
            mode = "allowlist"
            allowlist = [{{ stream = "s", topic = "info" }}]"#,
            home.state_dir(),
            home.admin(),
            broker.address(),
        );
        std::fs::write(home.config_file(), config).unwrap();
        let daemon = Daemon::start_written(&home, &[]);
        let source = eventually(limit(), reason, || {
            Some(daemon.status()?["sources"][0].clone()).filter(|it| it["reason"] == reason)
        });
        let _daemon = Advice::of(&source).choose(words).follow(&home, Some(daemon), None);
        eventually(limit(), "the line", || when(broker.end(topic.0, topic.1, 0) == Ok(1)));
    }
}
