//! `[admin] iggy_api`: the routes and metrics of Iggy's connectors runtime.

use std::io::BufReader;
use std::net::TcpStream;

use serde_json::{Value, json};

use super::{BOUND, Reply, Rig, Sender, head};
use crate::support::stage::limit;
use crate::support::{eventually, when};

const KEY: &str = "api-key: hunter2\r\n";
const IDENTITY: &str = "iggy_connector = { key = \"Hooks.V2\", name = \"Shop hooks\", \
                        path = \"libhooks\", schema = \"raw\" }";

fn with_admin_keys(keys: &str) -> Rig {
    let rig = Rig::new(&format!("{BOUND}{IDENTITY}"));
    let text = std::fs::read_to_string(rig.home.config_file()).unwrap();
    let text = text.replace("[admin]\n", &format!("[admin]\n{keys}\n"));
    std::fs::write(rig.home.config_file(), text).unwrap();
    rig
}

fn ask(rig: &Rig, request: &str, headers: &str) -> Reply {
    let socket = TcpStream::connect(rig.home.admin()).unwrap();
    socket.set_read_timeout(Some(limit())).unwrap();
    let mut client = Sender(BufReader::new(socket));
    client.send(format!("{request} HTTP/1.1\r\nHost: x\r\n{headers}\r\n")).unwrap();
    let reply = client.reply().unwrap();
    assert!(!reply.body.contains("hunter2"), "{reply:?}");
    reply
}

fn get(rig: &Rig, path: &str) -> Value {
    serde_json::from_str(&ask(rig, &format!("GET {path}"), KEY).body).unwrap()
}

#[test]
fn the_runtimes_routes_and_metrics_have_its_shapes() {
    let rig = with_admin_keys("iggy_api = true\napi_key = \"hunter2\"");
    let daemon = rig.start();
    rig.post("", "one").assert(200, "");
    rig.post("", "two").assert(200, "");
    let mut row = json!({
        "id": 1, "key": "Hooks.V2", "name": "Shop hooks", "path": "libhooks", "enabled": true,
        "status": "running",
    });
    assert_eq!(get(&rig, "/sources"), json!([row]));
    row["streams"] = json!([{ "stream": "hooks", "topic": "all", "schema": "raw" }]);
    assert_eq!(get(&rig, "/sources/Hooks.V2"), row);
    let stats = eventually(limit(), "the count", || {
        Some(get(&rig, "/stats")).filter(|it| it["connectors"][0]["messages_sent"] == 2)
    });
    assert_eq!((&stats["sources_running"], &stats["sinks_total"]), (&json!(1), &json!(0)));
    for figure in ["process_id", "memory_usage", "total_memory", "available_memory", "run_time"] {
        assert!(stats[figure].as_u64().unwrap() > 0, "{figure}");
    }
    assert!(stats["cpu_usage"].is_f64() && stats["total_cpu_usage"].is_f64(), "{stats}");
    let metrics = daemon.get("/metrics").unwrap().1;
    let labels = "connector_key=\"Hooks.V2\",connector_type=\"source\"";
    for line in [
        "# TYPE iggy_connectors_sources_total gauge\niggy_connectors_sources_total 1\n".into(),
        "iggy_connector_messages_routed_total{connector_key=\"Hooks.V2\"} 2\n".into(),
        format!("iggy_connector_messages_produced_total{{{labels}}} 2\n"),
        format!("iggy_connector_messages_sent_total{{{labels}}} 2\n"),
        format!("iggy_connector_messages_filtered_total{{{labels}}} 0\n"),
        format!("iggy_connector_errors_total{{{labels}}} "),
        format!("iggy_connector_stage_duration_seconds_count{{{labels},stage=\"iggy_send\"}} "),
    ] {
        assert!(metrics.contains(&line), "{line}\n{metrics}");
    }

    for (request, headers, status, words) in [
        ("GET /health", "", 200, "healthy"),
        ("GET /status", "", 200, "hooks"),
        ("GET /stats", "", 401, "api-key"),
        ("GET /sources/Hooks.V2", "api-key: wrong\r\n", 401, "api-key"),
        ("GET /sources/hooks", KEY, 404, "source_not_found"),
        ("GET /sources/Hooks.V2/configs/plugin", KEY, 403, "configuration_not_served"),
        ("POST /sources/Hooks.V2/configs", KEY, 403, "configuration_not_served"),
        ("POST /sources/Hooks.V2/restart", "api-key: wrong\r\n", 401, ""),
        ("POST /sources/other/restart", KEY, 404, "source_not_found"),
        ("POST /sources/hooks/pause", KEY, 401, "Bearer"),
        ("POST /sources/hooks/cdc/abandon-batch", KEY, 401, "Bearer"),
    ] {
        ask(&rig, request, headers).assert(status, words);
    }
    assert_eq!(ask(&rig, "GET /", "").body, "Connector Runtime API");
    assert_eq!(ask(&rig, "POST /sources/Hooks.V2/restart", KEY).status, 204);
    let status_is = |status: &str| {
        eventually(limit(), status, || when(get(&rig, "/sources")[0]["status"] == status));
    };
    status_is("running");
    assert_eq!(daemon.order("/sources/hooks/restart").unwrap().0, 200);
    eventually(limit(), "a pause", || when(daemon.order("/sources/hooks/pause").ok()?.0 == 200));
    status_is("stopped");
}

#[test]
fn a_degraded_source_says_so_and_keeps_a_status_that_the_runtime_has() {
    let rig = with_admin_keys("iggy_api = true");
    let daemon = rig.start();
    let mut sender = rig.connect();
    drop(rig._server);
    sender.send(head("/events", "", 3) + "one").expect("sent");
    let row = eventually(limit(), "a degraded source", || {
        let rows: Value = serde_json::from_str(&daemon.get("/sources").ok()?.1).ok()?;
        Some(rows[0].clone()).filter(|row| row["degraded"] == true)
    });
    assert!(row["status"] == "running" && row["last_error"]["message"].is_string(), "{row}");
}

#[test]
fn the_routes_need_iggy_api_and_a_restart_needs_a_secret() {
    for (keys, status) in [("", 404), ("iggy_api = true", 200)] {
        let rig = with_admin_keys(keys);
        let daemon = rig.start();
        assert_eq!(ask(&rig, "GET /sources", "").status, status);
        assert_eq!(daemon.get("/metrics").unwrap().1.contains("iggy_connectors_"), status == 200);
        assert_eq!(ask(&rig, "POST /sources/Hooks.V2/restart", "api-key: \r\n").status, 401);
    }
}
