//! Secret paths, and the requests, replies and state file of Iggy's `http` source.

use tidegate::iggy_wire::build::encode_header;

use super::{BOUND, Reply, Rig, gzip};
use crate::support::stage::limit;
use crate::support::{eventually, when};

/// Test case 2 of RFC 2202 and of RFC 4231, whose key is "Jefe".
const SIGNED: &[u8] = b"what do ya want for nothing?";
const SHA1: &str = "effcdf6ae5eb2fa2d27416d5f184df9c259a7c79";
const SHA256: &str = "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843";
const QUEUED: &str = "{\"status\":\"queued\"}";

fn id(digit: u8) -> String {
    digit.to_string().repeat(32)
}

fn entry(digit: u8, keys: &str) -> String {
    format!("[[sources.hooks.endpoints]]\nendpoint_id = \"{}\"\n{keys}\n", id(digit))
}

fn post(rig: &Rig, digit: u8, headers: &str) -> Reply {
    rig.connect().post(&format!("/e/{}", id(digit)), headers, SIGNED).unwrap()
}

fn health(rig: &Rig) -> u16 {
    let mut sender = rig.connect();
    sender.send("GET /health HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
    sender.reply().unwrap().status
}

#[test]
fn each_endpoint_has_its_own_authentication() {
    let sha1 = "auth_type = \"hmac-sha1\"\nauth_secret = \"Jefe\"\nhmac_header = \"X-Sig\"\n\
                hmac_prefix = \"sha1=\"";
    let entries = [
        entry(1, "expires_at = 99999999999"),
        entry(2, "auth_type = \"bearer\"\nauth_secret = \"own\""),
        entry(3, "auth_type = \"hmac-sha256\"\nauth_secret = \"Jefe\""),
        entry(4, sha1),
        entry(5, "expires_at = 1"),
    ];
    let rig = Rig::new(&format!(
        "{BOUND}iggy_api = true\ntoken = \"named\"\ninclude_http_metadata = true\n\
         instance_name = \"shop\"\nforward_headers = [\"X-Long\"]\n{}",
        entries.concat()
    ));
    let daemon = rig.start();
    let named = "Authorization: Bearer named\r\n";
    let long = "x".repeat(300);
    let zipped = gzip(b"a\nb\n");
    let headers = format!(
        "{named}X-Long: {long}\r\nContent-Type: application/x-ndjson\r\nContent-Encoding: gzip\r\n"
    );
    rig.post(&headers, &zipped).assert(200, QUEUED);
    rig.post("", "x").assert(401, "");
    for (digit, headers, status) in [
        (1, String::new(), 200),
        (2, "Authorization: Bearer own\r\n".into(), 200),
        (2, named.into(), 401),
        (3, format!("X-Hub-Signature-256: sha256={SHA256}\r\n"), 200),
        (3, format!("X-Hub-Signature-256: sha256={SHA1}\r\n"), 401),
        (4, format!("X-Sig: sha1={SHA1}\r\n"), 200),
        (4, format!("X-Sig: sha1={}\r\n", &SHA256[..40]), 401),
        (4, format!("X-Sig: {SHA1}\r\n"), 401),
        (5, String::new(), 404),
        (6, named.into(), 404),
    ] {
        post(&rig, digit, &headers).assert(status, "");
    }
    let messages = rig.messages("hooks", "all");
    assert_eq!((messages.len(), &messages[0].payload[..]), (5, &zipped[..]));
    let (mut first, mut last) = (Vec::new(), Vec::new());
    encode_header(&mut first, "iggy_source_instance", "shop");
    encode_header(&mut first, "iggy_http_remote_addr", "127.0.0.1");
    encode_header(&mut last, "X-Long", &long[..255]);
    let headers = &messages[0].user_headers;
    assert!(headers.starts_with(&first) && headers.ends_with(&last));
    assert!(String::from_utf8_lossy(headers).contains("iggy_http_received_at"));

    assert_eq!(health(&rig), 200);
    assert_eq!(daemon.order("/sources/hooks/pause").unwrap().0, 200);
    eventually(limit(), "a failing probe", || when(health(&rig) == 503));
}

#[test]
fn a_revocation_outlasts_its_entry() {
    let rig = Rig::new(&format!("{BOUND}{}{}", entry(1, "revoked = true"), entry(2, "")));
    for _ in 0..2 {
        let daemon = rig.start();
        post(&rig, 1, "").assert(404, "");
        post(&rig, 2, "").assert(200, "messages");
        daemon.stop();
        rig.configure(&[("hooks", "/events", &format!("{BOUND}{}{}", entry(1, ""), entry(2, "")))]);
    }
}

/// One entry of the state file, with `rest` as its origin and its state.
fn saved(digit: u8, secret: &str, rest: &[u8]) -> Vec<u8> {
    let text = |text: &str| [&[0xd9, text.len() as u8], text.as_bytes()].concat();
    let fields = [&id(digit), "bearer", secret, "X-Hub-Signature-256", "sha256="].map(text);
    [&text(&id(digit))[..], b"\x98", &fields.concat(), b"\xc0", rest].concat()
}

#[test]
fn imported_endpoints_and_revocations_outlast_the_old_file() {
    let rig = Rig::new(BOUND);
    let file = rig.home.path().join("source_hooks.state");
    let entries = [
        vec![0x91, 0x84],
        saved(1, "hunter2", b"\xa7Dynamic\xa6Active"),
        saved(2, "hunter2", b"\xa6Static\x81\xa7Revoked\x92\xa6leaked\x01"),
        saved(3, "hunter2", b"\xa6Static\xa6Active"),
        saved(4, "hunter2", b"\xa7Dynamic\xa6Active"),
    ];
    std::fs::write(&file, entries.concat()).unwrap();
    let keys = format!(
        "{BOUND}iggy_api = true\nimport_state = {:?}\n{}{}",
        file.display().to_string(),
        entry(2, ""),
        entry(4, "auth_type = \"bearer\"\nauth_secret = \"rotated\""),
    );
    rig.configure(&[("hooks", "/events", &keys)]);
    let old = "Authorization: Bearer hunter2\r\n";
    // No request arrives in the first run, so the start itself must save the endpoints.
    let mut daemon = rig.start();
    daemon.terminate();
    let mut shown = daemon.lines().join("\n");
    drop(daemon);
    assert_eq!(std::fs::read(&file).unwrap(), entries.concat());
    std::fs::remove_file(&file).unwrap();

    let daemon = rig.start();
    post(&rig, 1, old).assert(200, QUEUED);
    post(&rig, 1, "").assert(401, "");
    post(&rig, 2, old).assert(404, "");
    post(&rig, 3, old).assert(404, "");
    post(&rig, 4, old).assert(401, "");
    post(&rig, 4, "Authorization: Bearer rotated\r\n").assert(200, QUEUED);
    shown += &daemon.get("/status").unwrap().1;
    shown += &daemon.lines().join("\n");
    daemon.stop();
    shown += &rig.run(&["state", "show"]).1;
    assert!(shown.contains("2 imported and 1 revoked endpoints"), "{shown}");
    assert!(!shown.contains("hunter2") && !shown.contains(&id(1)), "{shown}");

    rig.configure(&[("hooks", "/events", &(keys.clone() + &entry(1, "revoked = true")))]);
    let daemon = rig.start();
    post(&rig, 1, old).assert(404, "");
    daemon.stop();

    // A reset drops the registered endpoints, and revives none that Iggy has revoked.
    std::fs::write(&file, entries.concat()).unwrap();
    rig.configure(&[("hooks", "/events", &keys)]);
    assert_eq!(rig.run(&["state", "reset", "--source", "hooks", "--yes"]).0, 0);
    let _daemon = rig.start();
    post(&rig, 1, old).assert(404, "");
    post(&rig, 2, "").assert(404, "");
}
