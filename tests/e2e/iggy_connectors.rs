//! `--iggy-connectors` and `config convert` with the real binary, on files as Iggy's runtime has.

use std::fs;
use std::process::Command;
use std::sync::{Arc, Mutex};

use tidegate::batch::TopicName;

use crate::pollers::mock::Mock;
use crate::support::stage::{got_in, limit};
use crate::support::{ADMIN_TOKEN, Daemon, Home, Pair, eventually, unique_topic, when};

/// A working directory with the runtime's file, a good source, a refused one and a sink.
struct Rig {
    home: Home,
    pair: Pair,
    topic: TopicName,
}

impl Rig {
    fn new() -> Rig {
        let rig = Rig { home: Home::new(), pair: Pair::start(), topic: unique_topic("switch") };
        fs::create_dir(rig.home.path().join("connectors")).expect("created");
        let admin = rig.home.admin();
        let iggy = rig.pair.down.address();
        rig.write(
            "runtime.toml",
            &format!(
                "[http]\naddress = \"{admin}\"\n[iggy]\naddress = {iggy:?}\npassword = \"wrong\"\n\
                 [connectors]\nconfig_dir = \"connectors\"\n\
                 [tidegate]\nadmin.token = {ADMIN_TOKEN:?}\n\
                 clusters.iggy.allow_untested_server = true\n"
            ),
        );
        rig.write(".env", "IGGY_CONNECTORS_IGGY_PASSWORD=iggy\n");
        rig.write("connectors/load.toml", &rig.source("load", "json"));
        rig.write("connectors/typed.toml", &rig.source("typed", "avro"));
        rig.write("connectors/out.toml", "type = \"sink\"\nkey = \"printer\"\n");
        rig
    }

    fn source(&self, key: &str, schema: &str) -> String {
        let TopicName { stream, topic } = &self.topic;
        format!(
            "type = \"source\"\nkey = {key:?}\nenabled = true\nversion = 3\nname = \"Load\"\n\
             path = \"lib/libiggy_connector_random_source\"\n\
             [[streams]]\nstream = {stream:?}\ntopic = {topic:?}\nschema = {schema:?}\n\
             [plugin_config]\ninterval = \"10 ms\"\nmax_count = 20\n\
             [transforms.add_fields]\nenabled = true\n\
             fields = [{{ key = \"note\", value.static = \"${{env:HOME}}\" }}]\n"
        )
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.home.path().join(name), text).expect("written");
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tidegate"));
        command.current_dir(self.home.path()).args(line.split(' '));
        command.env("IGGY_CONNECTORS_CONFIG_PATH", "runtime.toml");
        command
    }

    /// The standard output of a command that must exit with `code`.
    #[track_caller]
    fn output(&self, line: &str, code: i32) -> String {
        let output = self.command(line).output().expect("the binary");
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        String::from_utf8(output.stdout).expect("text")
    }
}

#[test]
fn the_other_sources_run_beside_a_refused_one() {
    let rig = Rig::new();
    let daemon = Daemon::spawn(rig.command("run --iggy-connectors runtime.toml"), &rig.home);
    let count = || rig.pair.down.topic(&rig.topic).map_or(0, |_| rig.pair.down.end(&rig.topic, 0));
    eventually(limit(), "20 messages", || when(count() == 20));
    for message in got_in(&*rig.pair.down, &rig.topic).concat() {
        assert_eq!(message.payload["note"], "${env:HOME}");
    }
    daemon.says("the schema");
    daemon.says("printer");
    let refused = eventually(limit(), "the refusal", || {
        Some(daemon.status()?["sources"][1].clone()).filter(|it| it["reason"] == "source_refused")
    });
    assert_eq!((&refused["key"], &refused["status"]), (&"typed".into(), &"Error".into()));
    rig.output("restart --iggy-connectors runtime.toml typed", 1);
    let shown = rig.output("status --iggy-connectors", 1);
    assert!(shown.contains("connectors/typed.toml:10:1"), "{shown}");
    assert!(shown.contains("tidegate reload --iggy-connectors /"), "{shown}");
    let listed = daemon.get("/sources/typed").expect("an answer").1;
    assert!(listed.contains("\"error\"") && listed.contains("source_refused"), "{listed}");
    daemon.stop();
    assert!(rig.home.path().join("local_state/tidegate/load.0.state").exists());
    assert!(rig.output("state show --iggy-connectors runtime.toml", 0).contains("load"));
}

#[test]
fn a_reload_reads_the_connector_files_and_refuses_a_new_error() {
    let rig = Rig::new();
    let daemon = Daemon::spawn(rig.command("run --iggy-connectors"), &rig.home);
    eventually(limit(), "a status", || daemon.status());
    assert!(rig.output("reload --iggy-connectors", 0).contains("unchanged: load\n"));
    rig.write("connectors/load.toml", &rig.source("load", "avro"));
    rig.write("connectors/typed.toml", &rig.source("typed", "json"));
    assert!(rig.output("reload --iggy-connectors --json", 2).contains("connectors/load.toml"));
    rig.write("connectors/load.toml", &rig.source("load", "json"));
    let said = rig.output("reload --iggy-connectors", 0);
    assert!(said.contains("added:     typed\n") && said.contains("unchanged: load\n"), "{said}");
    eventually(limit(), "readiness", || when(daemon.get("/readyz").ok()?.0 == 200));
    daemon.stop();
}

#[test]
fn the_api_key_restarts_a_source_and_opens_no_other_command() {
    let rig = Rig::new();
    let runtime = fs::read_to_string(rig.home.path().join("runtime.toml")).expect("read");
    let runtime = runtime.replace(&format!("admin.token = {ADMIN_TOKEN:?}\n"), "");
    rig.write(
        "runtime.toml",
        &runtime.replace("[http]", &format!("[http]\napi_key = {ADMIN_TOKEN:?}")),
    );
    let daemon = Daemon::spawn(rig.command("run --iggy-connectors"), &rig.home);
    eventually(limit(), "a status", || daemon.status());
    assert_eq!(daemon.order("/sources/load/restart").expect("an answer").0, 200);
    assert_eq!(daemon.order("/sources/load/cdc/abandon-batch").expect("an answer").0, 403);
    let said = rig.command("pause --iggy-connectors runtime.toml load").output().expect("run");
    assert!(String::from_utf8_lossy(&said.stderr).contains("set token in [admin]"), "{said:?}");
    daemon.stop();
}

#[test]
fn check_and_convert_refuse_a_risk_without_the_flag() {
    let rig = Rig::new();
    let topic = format!("topic = {:?}", rig.topic.topic);
    rig.write("connectors/typed.toml", &rig.source("typed", "json").replace(&topic, "topic = '7'"));
    let said = rig.output("check --offline --iggy-connectors", 2);
    assert!(said.contains("--accept-risk numeric_name"), "{said}");
    rig.output("check --offline --iggy-connectors --accept-risk numeric_name", 0);
    rig.output("config convert", 2);
    let converted = rig.output("config convert --accept-risk numeric_name", 0);
    assert!(
        converted.contains("accept_risks") && converted.contains("numeric_name"),
        "{converted}"
    );
}

#[test]
fn check_and_convert_fail_for_a_refused_source_and_create_nothing() {
    let rig = Rig::new();
    let said = rig.output("check --offline --iggy-connectors runtime.toml", 2);
    assert!(said.contains("streams[0].schema on line 10 in connectors/typed.toml"), "{said}");
    assert!(said.ends_with("\nruntime.toml: 1 finding, 1 warning\n"), "{said}");
    assert!(rig.output("config convert", 2).contains("# The source typed is refused"));
    fs::remove_file(rig.home.path().join("connectors/typed.toml")).expect("removed");
    rig.output("check --iggy-connectors runtime.toml", 0);
    let converted = rig.output("config convert --iggy-connectors runtime.toml", 0);
    assert!(converted.contains("password = \"${env:IGGY_CONNECTORS_IGGY_PASSWORD}\""));
    assert!(!rig.home.path().join("local_state").exists());

    rig.write("tidegate.toml", &converted);
    let mut native = rig.command("config show --config tidegate.toml");
    let native = native.env("IGGY_CONNECTORS_IGGY_PASSWORD", "iggy").output().expect("the binary");
    let translated = rig.output("config show --iggy-connectors runtime.toml", 0);
    assert_eq!(String::from_utf8_lossy(&native.stdout), translated, "{native:?}");
}

#[test]
fn a_provider_supplies_the_sources_and_a_mapping_at_the_start_and_at_a_reload() {
    let rig = Rig::new();
    let route = "[transforms.route]\ntopic_field = \"title\"\nmapping_url = \"/routes\"";
    let source: toml::Table = (rig.source("load", "json") + route).parse().expect("TOML");
    let active =
        |key: &str| serde_json::json!({ "data": { "sources": { key: source } } }).to_string();
    let reply = Arc::new(Mutex::new((503, String::new())));
    let current = reply.clone();
    let provider = Mock::start(None, move |request| match request.path.as_str() {
        _ if request.authorization != "Key hush" => (401, String::new()),
        "/api/configs/active" => current.lock().expect("the lock").clone(),
        "/api/routes" => (200, r#"{"Hello":"greetings"}"#.to_owned()),
        _ => (404, String::new()),
    });
    let keys = format!(
        "config_type = \"http\"\nbase_url = \"http://{}/api\"\nresponse.data_path = \"data\"\n\
         request_headers.Authorization = \"Key hush\"\nretry.initial_backoff = \"1ms\"",
        provider.address
    );
    let runtime = fs::read_to_string(rig.home.path().join("runtime.toml")).expect("read");
    rig.write("runtime.toml", &runtime.replace("config_dir = \"connectors\"", &keys));
    rig.output("run --iggy-connectors", 4);

    *reply.lock().expect("the lock") = (200, active("load"));
    assert!(!rig.output("config show --iggy-connectors", 0).contains("hush"));
    let daemon = Daemon::spawn(rig.command("run --iggy-connectors"), &rig.home);
    let topic = TopicName::new(&rig.topic.stream, "greetings");
    let count = || rig.pair.down.topic(&topic).map_or(0, |_| rig.pair.down.end(&topic, 0));
    eventually(limit(), "20 messages", || when(count() == 20));
    *reply.lock().expect("the lock") = (500, String::new());
    assert!(rig.output("reload --iggy-connectors --json", 2).contains("(4 tries)"));
    *reply.lock().expect("the lock") = (200, active("next"));
    assert!(rig.output("reload --iggy-connectors", 0).contains("added:     next\n"));
    eventually(limit(), "40 messages", || when(count() == 40));
    daemon.stop();
}

#[test]
fn avro_is_encoded_after_the_transforms_and_a_misfit_is_held_or_dead_lettered() {
    let rig = Rig::new();
    fs::remove_file(rig.home.path().join("connectors/typed.toml")).expect("removed");
    let schema = |kind: &str| {
        let field = serde_json::json!({ "name": "note", "type": kind });
        let record = serde_json::json!({ "type": "record", "name": "r", "fields": [field] });
        rig.write("note.avsc", &record.to_string());
    };
    let source = rig.source("load", "avro");
    let source =
        source.replace("[plugin_config]", "avro_schema_path = \"note.avsc\"\n[plugin_config]");
    rig.write("connectors/load.toml", &source);
    schema("int");
    let daemon = Daemon::spawn(rig.command("run --iggy-connectors"), &rig.home);
    eventually(limit(), "a held message", || {
        let detail = daemon.status()?["sources"][0]["detail"].as_str()?.to_owned();
        when(detail.contains("the field \"note\" does not fit"))
    });
    daemon.stop();

    let payloads = |topic: &TopicName| {
        eventually(limit(), "20 messages", || {
            rig.pair.down.topic(topic)?;
            let all = rig.pair.down.dump(topic, 0, 0).into_iter().map(|it| it.payload.to_vec());
            Some(all.collect::<Vec<_>>()).filter(|all| all.len() == 20)
        })
    };
    schema("string");
    let daemon = Daemon::spawn(rig.command("run --iggy-connectors"), &rig.home);
    assert_eq!(payloads(&rig.topic), [b"\x16${env:HOME}"; 20]);

    schema("int");
    let admission = format!(
        "[plugin_config.routing.admission]\non_admission_failure = \"dead_letter\"\n\
         dead_letter = {{ stream = {:?}, topic = \"dead\" }}",
        rig.topic.stream
    );
    rig.write("connectors/load.toml", &(source.replace("count = 20", "count = 40") + &admission));
    rig.output("reload --iggy-connectors", 0);
    for payload in payloads(&TopicName::new(&rig.topic.stream, "dead")) {
        assert!(String::from_utf8_lossy(&payload).contains("\"title\":\"Hello\""));
    }
    daemon.stop();
}
