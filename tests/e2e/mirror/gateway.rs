//! Daemons and commands whose clusters are behind `tidegate gateway`.
//!
//! `TIDEGATE_TEST_GATEWAY=1` also runs every other test of a mirror through gateways.

use tidegate::internals::Signal;
use tidegate::loopback::{Message, ServerVersion};

use super::{Rig, THEN, each, limit, loopbacks, ready, source, text};
use crate::support::{
    Authority, Daemon, Gateway, Loopbacks, Pair, Port, Versions, eventually, when,
};

fn run(rig: &Rig, arguments: &[&str]) -> (i32, String) {
    run_with(rig, arguments, &[])
}

fn run_with(rig: &Rig, arguments: &[&str], variables: &[(&str, &str)]) -> (i32, String) {
    std::fs::write(rig.home.config_file(), rig.config.text(&rig.home)).expect("a file");
    let file = rig.home.config_file().display().to_string();
    let (code, out, err) =
        rig.home.run_with(&[arguments, &["--config", &file]].concat(), variables);
    (code, out + &err)
}

#[track_caller]
fn degraded_with(daemon: &mut Daemon, words: &[&str]) {
    eventually(limit(), &format!("Degraded with {words:?}"), || {
        daemon.assert_running();
        let source = source(daemon, "mirror")?;
        let is_named = words.iter().all(|word| source.to_string().contains(word));
        when(text(&source["status"]) == "Degraded" && is_named)
    });
}

#[track_caller]
fn logged(gateway: &Gateway, words: &str) {
    eventually(limit(), words, || when(gateway.lines().concat().contains(words)));
}

#[test]
fn both_releases_are_mirrored_through_a_gateway_in_fewer_bytes() {
    let (old, new) = (ServerVersion::V0_9, ServerVersion::V0_10);
    each(&[Versions { up: old, down: new }, Versions { up: new, down: old }], |versions| {
        let Some(brokers) = Loopbacks::of("both_releases_are_mirrored", *versions, 1) else {
            return;
        };
        let pair = &brokers.pair;
        let gateway = Gateway::to(&[pair.up.address(), pair.down.address()]);
        let rig = Rig::new(pair, 1).with(|config| {
            config.up("gateway", gateway.address()).down("gateway", gateway.address())
        });
        let event = |number: u64, repeats| Message {
            payload: format!("{{\"number\":{number},\"gate\":\"B\"}}").repeat(repeats).into(),
            ..rig.workload.message(0, number, THEN)
        };
        let bytes = |kind: &str, direction: &str| {
            gateway.metric(&format!("{kind}_bytes_total{{direction=\"{direction}\"}}"))
        };
        // On a busy machine, a connection tries less compression after 512 KiB. The ratio is
        // therefore certain only before that.
        pair.up.append(&rig.topic, 0, &Vec::from_iter((0..300).map(|number| event(number, 40))));
        let mut daemon = rig.start();
        rig.copied(&mut daemon);
        for direction in ["requests", "replies"] {
            eventually(limit(), "the count", || when(bytes("original", direction) > 1 << 18));
            let packed = bytes("packed", direction);
            let original = bytes("original", direction);
            assert!(packed < original / 4, "{original} as {packed}");
        }
        // The batch and the single message are each longer than a block.
        let batch = Vec::from_iter((300..3300).map(|number| event(number, 8)));
        pair.up.append(&rig.topic, 0, &batch);
        pair.up.append(&rig.topic, 0, &[event(3300, 40_000)]);
        rig.copied(&mut daemon);
        daemon.stop();
        rig.assert_exact();
        let before = bytes("original", "replies");
        let (code, said) = run(&rig, &["verify"]);
        assert!(code == 0 && bytes("original", "replies") > before + (2 << 20), "{said}");
    });
}

#[test]
fn gateways_are_tried_in_order_and_without_one_the_source_is_degraded() {
    let pair = Pair::start();
    let [mut first, mut second] = [(); 2].map(|()| Gateway::to(&[pair.down.address()]));
    let addresses = vec![first.address(), second.address()];
    let rig = Rig::new(&pair, 1)
        .with(|config| config.down("gateway", addresses.clone()).down("connect_timeout", "2s"));
    let carried =
        |gateway: &Gateway| gateway.metric("original_bytes_total{direction=\"requests\"}");
    rig.write(0, 0..50);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    assert!(carried(&first) > 0);

    first.kill();
    rig.write(0, 50..100);
    rig.copied(&mut daemon);
    assert!(carried(&second) > 0);

    second.kill();
    rig.write(0, 100..150);
    degraded_with(&mut daemon, &[&addresses[0], &addresses[1]]);
    assert_eq!(rig.down_end(0), 100, "the node is reachable, but not through a gateway");

    first.replace();
    rig.copied(&mut daemon);
    ready(&mut daemon);
    daemon.stop();
    rig.assert_exact();
}

#[test]
fn a_send_in_a_frozen_gateway_is_not_appended_after_its_repeat() {
    let pair = Pair::start();
    let [frozen, standby] = [(); 2].map(|()| Gateway::to(&[pair.down.address()]));
    let addresses = vec![frozen.address(), standby.address()];
    let rig = Rig::new(&pair, 1)
        .with(|config| config.down("gateway", addresses).down("connect_timeout", "1s"));
    rig.write(0, 0..50);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    frozen.signal(Signal::Stop);
    rig.write(0, 50..100);
    rig.copied(&mut daemon);
    daemon.stop();
    frozen.signal(Signal::Continue);
    let open = || frozen.metric("connections{state=\"logged_in\"}");
    eventually(limit(), "the end of the old connections", || when(open() == 0));
    rig.assert_exact();
}

#[test]
fn nodes_that_are_down_behind_a_gateway_do_not_count_in_a_quorum() {
    // Only a cluster of 0.9 needs a quorum to find a partition's leader.
    let test = "nodes_that_are_down_behind_a_gateway";
    let versions = Versions::default();
    let Some(brokers) = Loopbacks::of(test, versions, 3) else { return };
    let nodes = Vec::from_iter(brokers.nodes.iter().map(|node| node.address().to_string()));
    let gateway = Gateway::to(&nodes);
    let rig = Rig::new(&brokers.pair, 1)
        .with(|config| config.down_addresses(&nodes).down("gateway", gateway.address()));
    brokers.down.nodes(|cluster| cluster.set_routes(false));
    rig.write(0, 0..50);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    daemon.stop();

    brokers.nodes[1..].iter().for_each(|node| node.stop());
    rig.write(0, 50..100);
    let mut daemon = rig.start();
    degraded_with(&mut daemon, &[&gateway.address(), "it cannot reach"]);
    assert_eq!(rig.down_end(0), 50);
    // Two nodes behind one gateway are two voters.
    brokers.nodes[1].start().expect("its port");
    rig.copied(&mut daemon);
    daemon.stop();
    rig.assert_exact();
}

#[test]
fn check_tests_every_gateway_with_every_node() {
    let Some(brokers) = Loopbacks::with_nodes("check_tests_every_gateway", 3) else { return };
    let nodes = Vec::from_iter(brokers.nodes.iter().map(|node| node.address().to_string()));
    let complete = Gateway::to(&nodes);
    let partial = Gateway::to(&nodes[..2]);
    let closed = Port::hold();
    let closed = closed.address().to_string();
    let all = vec![complete.address(), partial.address(), closed.clone()];
    let mut rig = Rig::new(&brokers.pair, 1).with(|config| config.down("gateway", all));
    let (code, said) = run(&rig, &["check"]);
    assert_eq!(code, 0, "{said}");
    for words in [
        format!("{} reaches every node", complete.address()),
        format!("gateway {}: it may not dial {}", partial.address(), nodes[2]),
        format!("gateway {closed}: Connection refused"),
        "so first start `tidegate gateway` there".to_owned(),
    ] {
        assert!(said.contains(&words), "no {words:?} in {said}");
    }

    // Iggy's own port is a likely mistake.
    rig.set(|config| config.down("gateway", nodes[0].as_str()));
    let (code, said) = run(&rig, &["check"]);
    assert!(code == 4 && said.contains("whether `tidegate gateway` listens there"), "{said}");
}

#[test]
fn both_hops_of_a_gateway_can_have_tls_and_a_mismatch_is_named() {
    let Some(brokers) = loopbacks("both_hops_of_a_gateway_can_have_tls") else { return };
    let mut rig = Rig::new(&brokers.pair, 1);
    let file = |name: &str, content: &str| {
        let path = rig.home.path().join(name);
        std::fs::write(&path, content).expect("a file");
        path.display().to_string()
    };
    let of_gateway = Authority::new("gateways");
    let of_node = Authority::new("nodes");
    let leaf = of_gateway.issue(&["127.0.0.1"]);
    let node_leaf = of_node.issue(&["node.test"]);
    let gateway_ca = file("gateway-ca.pem", &of_gateway.certificate_pem());
    // A host may have no public authorities, and then `check` would not connect at all.
    let public_ca = file("public-ca.pem", &Authority::new("public").certificate_pem());
    let serving = [
        format!("--tls-cert={}", file("cert.pem", &leaf.certificate_pem)),
        format!("--tls-key={}", file("key.pem", &leaf.key_pem)),
        format!("--node-ca-file={}", file("node-ca.pem", &of_node.certificate_pem())),
    ];
    for broker in [&brokers.up, &brokers.down] {
        broker.serve_tls(&node_leaf.certificate_pem, &node_leaf.key_pem).expect("a certificate");
    }
    let nodes = [brokers.pair.up.address(), brokers.pair.down.address()];
    let options = [&*serving[0], &*serving[1], &*serving[2], "--node-tls"];
    let good = Gateway::with(&nodes, &[&options[..], &["--node-domain=node.test"]].concat());
    let wrong_name = Gateway::with(&nodes, &options);
    let plain = Gateway::to(&nodes);
    let tls = toml::Table::from_iter([("ca_file".to_owned(), gateway_ca.into())]);
    rig.set(|config| config.up("gateway", good.address()).up("tls", tls.clone()));

    rig.set(|config| config.down("gateway", good.address()));
    assert!(run(&rig, &["check"]).1.contains("the port expects TLS"));
    logged(&good, "give the cluster a tls table");
    rig.set(|config| config.down("tls", toml::Table::new()));
    assert!(run_with(&rig, &["check"], &[("SSL_CERT_FILE", &public_ca)]).1.contains("ca_file"));
    logged(&good, "link_tls");
    rig.set(|config| config.down("tls", tls).down("gateway", plain.address()));
    assert!(run(&rig, &["check"]).1.contains("start the gateway with --tls-cert"));
    logged(&plain, "start it with --tls-cert");
    rig.set(|config| config.down("gateway", wrong_name.address()));
    assert!(run(&rig, &["check"]).1.contains("set --node-domain"));

    rig.set(|config| config.down("gateway", good.address()));
    let noise = Vec::from_iter(std::iter::repeat_with(|| fastrand::u8(..)).take(700_000));
    let large = Message { payload: noise.into(), ..rig.workload.message(0, 0, THEN) };
    brokers.pair.up.append(&rig.topic, 0, &[large]);
    rig.write(0, 1..200);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    daemon.stop();
    rig.assert_exact();
}

#[test]
fn a_node_that_differs_from_its_gateway_in_tls_is_not_taken_for_one_that_is_down() {
    let Some(brokers) = loopbacks("a_node_that_differs_from_its_gateway") else { return };
    let mut rig = Rig::new(&brokers.pair, 1);
    let authority = Authority::new("nodes");
    let ca_file = rig.home.path().join("ca.pem");
    std::fs::write(&ca_file, authority.certificate_pem()).expect("a file");
    let nodes = [rig.pair.down.address()];
    let ca_file = format!("--node-ca-file={}", ca_file.display());
    let with_tls = Gateway::with(&nodes, &["--node-tls", &ca_file]);
    let plain = Gateway::to(&nodes);
    let mut expect = |gateway: &Gateway, remedy: &str| {
        rig.set(|config| config.down("gateway", gateway.address()).down("connect_timeout", "2s"));
        let (code, said) = run(&rig, &["check"]);
        assert!(code == 4 && said.contains(remedy) && !said.contains("is down"), "{said}");
        let mut daemon = rig.start();
        degraded_with(&mut daemon, &["cluster_tls_failed", remedy, "restart that gateway"]);
        logged(gateway, remedy);
        assert_eq!(gateway.metric("refusals_total{cause=\"node_unreachable\"}"), 0);
    };
    expect(&with_tls, "start the gateway without --node-tls");
    let leaf = authority.issue(&["127.0.0.1"]);
    brokers.down.serve_tls(&leaf.certificate_pem, &leaf.key_pem).expect("a certificate");
    expect(&plain, "start the gateway with --node-tls");

    brokers.down.stop();
    for gateway in [with_tls, plain] {
        rig.set(|config| config.down("gateway", gateway.address()));
        let said = run(&rig, &["check"]).1;
        assert!(said.contains("it cannot reach") && !said.contains("--node-tls"), "{said}");
    }
}

#[test]
fn a_routed_source_writes_through_a_gateway() {
    let rig = Rig::without_topic(&Pair::start(), 1);
    let gateway = Gateway::to(&[rig.pair.down.address()]);
    rig.pair.down.create_topic(&rig.topic, 1);
    let config = format!(
        "[daemon]\nstate_dir = {:?}\n[clusters.far]\naddress = {:?}\ngateway = {:?}\n\
         username = 'iggy'\npassword = 'iggy'\nallow_untested_server = true\n\
         [sources.x]\nkind = 'random'\nto = 'far'\nstream = {:?}\ntopic = {:?}\n",
        rig.home.state_dir(),
        rig.pair.down.address(),
        gateway.address(),
        rig.topic.stream,
        rig.topic.topic,
    );
    std::fs::write(rig.home.config_file(), config).expect("a file");
    let daemon = Daemon::start_written(&rig.home, &[]);
    eventually(limit(), "a message", || when(rig.down_end(0) > 0));
    assert!(gateway.metric("connections{state=\"logged_in\"}") > 0);
    daemon.stop();
}
