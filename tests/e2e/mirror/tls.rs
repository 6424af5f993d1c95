//! TLS to the clusters, connection strings, and the rotation of passwords and authorities.

use std::fs;
use std::path::PathBuf;

use tidegate::loopback::{Control, Fault, Message, Scope, ServerVersion};

use super::{Rig, each, limit, loopbacks, text};
use crate::support::{Authority, Daemon, Loopbacks, eventually, when};

const HOST: &str = "127.0.0.1";

/// Makes a broker serve TLS under this name, and returns the certificate of its new authority.
fn serve(broker: &Control, name: &str) -> String {
    let authority = Authority::new(&format!("authority {}", fastrand::u64(..)));
    let leaf = authority.issue(&[name]);
    broker.serve_tls(&leaf.certificate_pem, &leaf.key_pem).expect("a usable pair");
    authority.certificate_pem()
}

/// Replaces a file in one step, as a secret manager does.
fn put(rig: &Rig, name: &str, content: &str) -> PathBuf {
    let new = rig.home.path().join("new");
    let path = rig.home.path().join(name);
    fs::write(&new, content).and_then(|()| fs::rename(&new, &path)).expect("a file");
    path
}

/// Writes the configuration with other keys for the address and the login of each cluster.
fn configure(rig: &Rig, up: &str, down: &str) {
    // These tests are about TLS to the nodes themselves.
    let config = rig.config.text(&rig.home);
    let mut config: String =
        config.split_inclusive('\n').filter(|line| !line.starts_with("gateway =")).collect();
    for (cluster, keys) in [(&rig.pair.up, up), (&rig.pair.down, down)] {
        let address = cluster.address();
        let usual = format!("address = {address:?}\nusername = \"iggy\"\npassword = \"iggy\"");
        config =
            config.replace(&usual, &keys.replace("USUAL", &usual).replace("ADDRESS", &address));
    }
    fs::write(rig.home.config_file(), config).expect("a configuration file");
}

/// The exit code of `tidegate check`, and all that it prints.
fn check(rig: &Rig) -> (i32, String) {
    let config = rig.home.config_file().display().to_string();
    let (code, out, err) = rig.home.run(&["check", "--config", &config]);
    (code, out + &err)
}

fn start(rig: &Rig) -> Daemon {
    Daemon::start_written(&rig.home, &[])
}

#[test]
fn every_connection_of_a_mirror_is_encrypted_and_the_copy_is_exact() {
    let Some(brokers) = loopbacks("tls") else { return };
    let rig = Rig::new(&brokers.pair, 2);
    let up = put(&rig, "up.pem", &serve(&brokers.up, HOST));
    let down = put(&rig, "down.pem", &serve(&brokers.down, "iggy.test"));
    let options = format!("tls=true&tls_domain=iggy.test&tls_ca_file={}", down.display());
    let string = format!("connection_string = 'iggy+tcp://iggy:iggy@ADDRESS?{options}'");
    configure(&rig, &format!("USUAL\ntls.ca_file = {up:?}"), &string);
    rig.write_all(0..50);
    // Around the sizes of a TLS record and of one read or write.
    for size in [16_000, 16_384, 131_072, 3_000_000] {
        let payload = std::iter::repeat_with(|| fastrand::u8(..)).take(size).collect();
        let message = Message { payload, ..rig.workload.message(1, size as u64, 1) };
        rig.pair.up.append(&rig.topic, 1, &[message]);
    }
    let (code, said) = check(&rig);
    assert_eq!(code, 0, "{said}");
    let mut daemon = start(&rig);
    rig.copied(&mut daemon);
    brokers.down.fault_once(Fault::CutMidFrame { after: 100 }, Scope::sends());
    rig.write_all(50..100);
    rig.copied(&mut daemon);
    brokers.up.disconnect_all();
    rig.write_all(100..150);
    rig.copied(&mut daemon);
    daemon.stop();
    assert_eq!(brokers.down.applied_faults().len(), 1);
    rig.state(&["reset"]);
    rig.state(&["rebuild"]);
    rig.write_all(150..160);
    rig.copied(&mut start(&rig));
    rig.assert_exact();
}

#[test]
fn a_routed_source_sends_without_a_check_of_the_certificate_only_under_a_warning() {
    let Some(brokers) = loopbacks("tls") else { return };
    let rig = Rig::without_topic(&brokers.pair, 1);
    serve(&brokers.down, "another.test");
    let config = format!(
        "[daemon]\nstate_dir = {:?}\n[clusters.down]\nconnection_string = '${{env:IGGY}}'\n\
         allow_untested_server = true\ntls.insecure_skip_verify = true\n[sources.load]\n\
         kind = 'random'\nto = 'down'\nstream = {:?}\ntopic = {:?}\ninterval = '10ms'\n",
        rig.home.state_dir(),
        rig.topic.stream,
        rig.topic.topic,
    );
    let string = format!("iggy://iggy:iggy@{}", brokers.down.address());
    fs::write(rig.home.config_file(), config.replace("${env:IGGY}", &string)).expect("a file");
    let (code, said) = check(&rig);
    assert!(code == 0 && said.contains("certificate is not checked"), "{said}");
    fs::write(rig.home.config_file(), config).expect("a file");
    let daemon = Daemon::start_written(&rig.home, &[("IGGY", &string)]);
    eventually(limit(), "messages", || when(rig.down_end(0) > 0));
    daemon.says("certificate is not checked");
    assert!(!daemon.lines().concat().contains("iggy:iggy"));
}

/// Carries out the first remedy of CLUSTER_TLS_FAILED.
#[test]
fn a_new_password_and_a_new_authority_need_no_restart() {
    let Some(brokers) = loopbacks("tls") else { return };
    let rig = Rig::new(&brokers.pair, 1);
    let up = put(&rig, "up.pem", &serve(&brokers.up, HOST));
    let down = put(&rig, "down.pem", &serve(&brokers.down, HOST));
    let password = put(&rig, "password", "outdated\n");
    let string =
        format!("connection_string = 'iggy://iggy:${{file:{}}}@ADDRESS'", password.display());
    let up_keys = format!("USUAL\ntls.ca_file = '${{file:{}}}'", up.display());
    configure(&rig, &up_keys, &format!("{string}\ntls.ca_file = {down:?}"));
    rig.write(0, 0..10);
    let mut daemon = start(&rig);
    rig.source_reason(&mut daemon, "login_refused");
    put(&rig, "password", "");
    daemon.says("its earlier content is kept");
    put(&rig, "password", "iggy\n");
    rig.copied(&mut daemon);

    // The file changes before the next handshake, so nothing is reported.
    put(&rig, "up.pem", &serve(&brokers.up, HOST));
    brokers.up.disconnect_all();
    rig.write(0, 10..20);
    rig.copied(&mut daemon);
    assert!(!daemon.lines().concat().contains("cluster_tls_failed"));

    let authority = serve(&brokers.down, HOST);
    brokers.down.disconnect_all();
    rig.write(0, 20..30);
    rig.reason(&mut daemon, 0, "cluster_tls_failed");
    put(&rig, "down.pem", &authority);
    rig.copied(&mut daemon);
    rig.assert_exact();
    assert!(!daemon.lines().concat().contains("outdated"));
}

#[test]
fn every_socket_to_a_cluster_of_0_10_follows_a_rotation() {
    let Some(brokers) = Loopbacks::with_nodes("tls", 3) else { return };
    let rig = Rig::new(&brokers.pair, 3);
    brokers.down.set_server_version(ServerVersion::V0_10);
    brokers.down.nodes(|nodes| nodes.spread_primaries(3));
    let rotate = |password: &str| {
        brokers.down.set_user("relay", password, &["manage_streams"]).expect("a known grant");
        let authorities: String = brokers.nodes.iter().map(|node| serve(node, HOST)).collect();
        (put(&rig, "password", password), put(&rig, "down.pem", &authorities))
    };
    let (password, ca_file) = rotate("first");
    let string = format!("iggy://relay:${{file:{}}}@ADDRESS", password.display());
    configure(&rig, "USUAL", &format!("connection_string = '{string}'\ntls.ca_file = {ca_file:?}"));
    rig.write_all(0..20);
    let mut daemon = start(&rig);
    rig.copied(&mut daemon);
    rotate("second");
    // A session would outlive the old password.
    brokers.down.expire_sessions();
    brokers.nodes.iter().for_each(Control::disconnect_all);
    rig.write_all(20..40);
    rig.copied(&mut daemon);
    daemon.says("in files have changed");
    daemon.stop();
    rig.assert_exact();
}

#[test]
fn a_certificate_that_lacks_an_advertised_address_is_named_before_and_after_the_start() {
    each(&[ServerVersion::V0_9, ServerVersion::V0_10], |version| {
        let Some(brokers) = Loopbacks::with_nodes("tls", 3) else { return };
        let rig = Rig::new(&brokers.pair, 1);
        brokers.down.set_server_version(*version);
        brokers.down.nodes(|nodes| nodes.set_primary(Some(1)));
        let authorities: String = brokers.nodes.iter().map(|it| serve(it, "localhost")).collect();
        let keys = format!(
            "connection_string = 'iggy://iggy:iggy@localhost:{}'\ntls.ca_file = {:?}",
            brokers.down.address().port(),
            put(&rig, "down.pem", &authorities),
        );
        configure(&rig, "USUAL", &keys);
        let (_, said) = check(&rig);
        let primary = brokers.nodes[1].address().to_string();
        let names_both = |line: &str| line.contains(&primary) && line.contains("set domain");
        assert!(said.lines().any(names_both), "{said}");
        rig.write(0, 0..10);
        let daemon = start(&rig);
        daemon.says("set domain");
        daemon.kill();

        configure(&rig, "USUAL", &format!("{keys}\ntls.domain = 'localhost'"));
        let (code, said) = check(&rig);
        assert!(code == 0 && !said.contains("set domain"), "{said}");
        rig.copied(&mut start(&rig));
        rig.assert_exact();
    });
}

#[test]
fn each_fault_names_its_cause_and_its_key() {
    const FAILED: &str = "cluster_tls_failed";
    // The name in the server's certificate, the cluster's keys, the reason, words of the detail.
    let cases = [
        (Some(HOST), "", FAILED, ["expects TLS", "add [clusters.down.tls]"]),
        (None, "tls.ca_file = OTHER", FAILED, ["is plain", "remove [clusters.down.tls]"]),
        (Some(HOST), "tls.ca_file = OTHER", FAILED, ["trusted authority", "set ca_file"]),
        (Some("a.test"), "tls.ca_file = OWN", FAILED, ["another name", "set domain"]),
        (Some(HOST), "tls.ca_file = '/nonexistent'", FAILED, ["/nonexistent", "correct ca_file"]),
    ];
    each(&cases, |(name, keys, reason, words)| {
        let Some(brokers) = loopbacks("tls") else { return };
        let rig = Rig::new(&brokers.pair, 1).with(|config| config.down("connect_timeout", "3s"));
        let own =
            put(&rig, "own.pem", &name.map(|it| serve(&brokers.down, it)).unwrap_or_default());
        let other = put(&rig, "other.pem", &Authority::new("other").certificate_pem());
        let keys = keys.replace("OWN", &format!("{own:?}")).replace("OTHER", &format!("{other:?}"));
        configure(&rig, "USUAL", &format!("USUAL\n{keys}"));
        let mut daemon = start(&rig);
        let (code, said) = check(&rig);
        let source = rig.source_reason(&mut daemon, reason);
        for said in [text(&source["detail"]), &said] {
            assert!(words.iter().all(|word| said.contains(word)), "{said}");
        }
        assert_eq!(code, 4, "{said}");
    });
}
