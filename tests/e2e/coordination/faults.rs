//! Members that are killed or cut off, and an etcd that is down.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use tidegate::batch::TopicName;

use super::{Rig, SOURCE};
use crate::support::fleet::{ALL, SHORT_LEASE};
use crate::support::stage::limit;
use crate::support::{Config, Port, throughout};

const LOST: &str = "coordination_lost";

fn config(rig: &Rig) -> Config {
    Config::new(&rig.pair).topic(&rig.topic).down("settle", "1s")
}

/// Whether a webhook with this body was accepted.
fn post(port: &Port, body: &str) -> bool {
    let exchange = || {
        let mut socket = TcpStream::connect(port.address())?;
        socket.set_read_timeout(Some(limit()))?;
        let head = "POST /events HTTP/1.1\r\nHost: x\r\nConnection: close";
        write!(socket, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
        let mut reply = String::new();
        socket.read_to_string(&mut reply).map(|_| reply)
    };
    exchange().is_ok_and(|reply| reply.starts_with("HTTP/1.1 200"))
}

#[track_caller]
fn assert_webhooks_arrive(rig: &mut Rig, ports: &[Port; 3], when: &str) {
    let topic = TopicName::new(&rig.topic.stream, "hooks");
    for (member, port) in ports.iter().enumerate() {
        let body = format!("\"{when} {member}\"");
        rig.fleet.until(&format!("the webhook {body}"), |_| post(port, &body));
        assert!(rig.pair.down.dump(&topic, 0, 0).iter().any(|it| it.payload == body), "{body}");
    }
}

#[test]
fn a_mirror_pauses_without_etcd_and_stays_exact_while_webhooks_go_on() {
    let mut rig = Rig::new(SHORT_LEASE, 6);
    let ports = ALL.map(|_| Port::hold());
    rig.create_topic();
    for member in ALL {
        let hooks = format!(
            "[sources.hooks]\nkind = \"http\"\nto = \"down\"\nlisten = \"{}\"\n\
             path = \"/events\"\nallow_unauthenticated = true\nstream = {:?}\ntopic = \"hooks\"\n",
            ports[member].address(),
            rig.topic.stream,
        );
        rig.fleet.configure(member, &(config(&rig).text(&rig.fleet.homes[member]) + &hooks));
    }
    let writer = rig.write(6);
    rig.start_all();
    rig.shared_by(&ALL);
    assert_webhooks_arrive(&mut rig, &ports, "with etcd");

    rig.fleet.proxies[1].pause();
    rig.fleet.until_reason(&[1], SOURCE, LOST);
    rig.shared_by(&[0, 2]);
    rig.fleet.proxies[1].resume();
    rig.shared_by(&ALL);

    rig.fleet.etcd.kill();
    rig.fleet.until_reason(&ALL, SOURCE, LOST);
    let written = rig.pair.up.total(&rig.topic, 6);
    assert_webhooks_arrive(&mut rig, &ports, "without etcd");
    rig.fleet.until("more writes", |_| rig.pair.up.total(&rig.topic, 6) > written + 500);
    assert!(rig.pair.down.total(&rig.topic, 6) <= written, "a member without a lease has sent");
    rig.fleet.etcd.restart();
    rig.shared_by(&ALL);
    rig.assert_exact(writer);
}

#[test]
fn a_mirror_stays_exact_through_kills_and_a_pause_survives_a_takeover() {
    let mut rig = Rig::new(SHORT_LEASE, 6);
    rig.create_topic();
    rig.configure(&ALL, &config(&rig));
    let writer = rig.write(6);
    rig.start_all();
    rig.shared_by(&ALL);

    rig.fleet.kill(0);
    rig.shared_by(&[1, 2]);
    rig.fleet.start(0);
    rig.shared_by(&ALL);

    rig.fleet.command(1, &["pause", SOURCE]);
    rig.spread(&ALL, "paused");
    let written = rig.pair.up.total(&rig.topic, 6);
    rig.fleet.kill(1);
    rig.spread(&[0, 2], "paused");
    throughout(Duration::from_millis(500), "nothing newer than the pause is copied", || {
        rig.pair.down.total(&rig.topic, 6) <= written
    });
    rig.fleet.command(2, &["resume", SOURCE]);
    rig.shared_by(&[0, 2]);
    rig.assert_exact(writer);
}

#[test]
fn members_behind_the_grpc_proxy_of_etcd_copy_their_shares_and_take_over() {
    let mut rig = Rig::new(SHORT_LEASE, 6);
    let port = Port::hold();
    let _proxy = rig.fleet.etcd.grpc_proxy(&port);
    rig.create_topic();
    rig.configure(&ALL, &Config::new(&rig.pair).topic(&rig.topic));
    for member in [0, 1] {
        let file = rig.fleet.homes[member].config_file();
        let direct = rig.fleet.proxies[member].address();
        let text = std::fs::read_to_string(&file).unwrap();
        std::fs::write(file, text.replace(&direct.to_string(), &port.address().to_string()))
            .unwrap();
    }
    let writer = rig.write(6);
    rig.start_all();
    rig.shared_by(&ALL);
    rig.fleet.kill(2);
    rig.shared_by(&[0, 1]);
    rig.assert_exact(writer);
    for member in [0, 1] {
        assert!(!rig.fleet.daemon(member).lines().concat().contains("panicked"));
        rig.fleet.stop(member);
    }
}
