//! Tests the check of the protocol version, and the login, bind, logout and expiry of sessions.

use iggy_binary_protocol::requests::streams::CreateStreamRequest;
use iggy_binary_protocol::{EvictionReason, WireOptions, result_code};

use super::*;

#[test]
fn each_version_refuses_every_other_protocol_and_names_its_own() {
    let mut cluster = Cluster::new();
    let client = cluster.connect(0, 1);
    for (version, own, others) in [
        (ServerVersion::V0_10, 0x3002, &[0x2C00, 0x3000, 0x3001, 0x3003][..]),
        (ServerVersion::V0_9, 0x2C00, &[0x3002]),
    ] {
        cluster.core.set_server_version(version);
        for &other in others {
            let reply = cluster.write(client, Operation::Register, 0, &login(other, 1));
            assert_eq!((reply.eviction(), reply.number(144)), (Some(14), own << 32 | own));
        }
    }
    assert_eq!(cluster.core.open_sessions(), 0);
}

#[test]
fn a_login_needs_a_secret_and_repeats_only_with_the_same() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    let again = cluster.connect(1, 1);
    let without = [&PROTOCOL.to_le_bytes(), &login_body()[4..]].concat();
    assert_eq!(cluster.write(again, Operation::Register, 0, &without).eviction(), Some(15));
    assert_eq!(cluster.register(again, 2).eviction(), Some(12));
    assert_eq!(cluster.register(again, 1).number(256 + 8), client.session);
    assert!(cluster.write(client, Operation::Logout, 1, &[]).is_committed());
    assert_eq!(cluster.register(again, 1).eviction(), Some(12), "the id is used up");
    assert_eq!([40, 39, 105, 101].map(|code| cluster.core.requests(code)), [5, 1, 1, 0]);
}

#[test]
fn a_session_outlives_its_connection_and_a_bind_must_prove_it() {
    let mut cluster = Cluster::new();
    let first = cluster.client(1);
    cluster.core.disconnect(first.connection);
    let client = Client { connection: cluster.connect(0, 1).connection, ..first };
    assert_eq!(cluster.write(client, Operation::Logout, 1, &[]).status(), 0);
    assert_eq!(cluster.core.open_sessions(), 1, "an unbound logout ends nothing");
    for (id, session, watermark, secret, status) in [
        (1, first.session, 0, 2, 40),
        (2, first.session, 0, 1, 40),
        (2, 0, 0, 1, 58),
        (1, first.session + 1, 0, 1, 14001),
        (1, first.session, 999, 1, 58),
    ] {
        let reply = cluster.bind(Client { id, session, ..client }, watermark, secret);
        assert_eq!(reply.status(), status);
    }
    assert_eq!(cluster.route(client, 0).status(), 40);
    let reply = cluster.bind(Client { session: 0, ..client }, first.session, 1);
    assert_eq!((reply.status(), reply.number(256 + 4)), (0, first.session));
    assert_eq!(cluster.send(client, 1, 0, 1), Ok(0));
}

#[test]
fn silence_ends_a_session_and_any_frame_renews_it() {
    let mut cluster = Cluster::new();
    let silent = cluster.client(1);
    let pinging = cluster.client(2);
    assert_eq!(cluster.core.next_deadline(), Some(37 * SECOND));
    cluster.after(35 * SECOND);
    cluster.ask(pinging, 1, 1, &[]);
    cluster.after(SECOND);
    assert_eq!(
        (cluster.core.open_sessions(), cluster.core.next_deadline()),
        (1, Some(72 * SECOND))
    );
    assert_eq!(cluster.send(silent, 1, 0, 1), Err(30));
    assert_eq!(cluster.bind(silent, 0, 1).status(), 40);
    assert_eq!(cluster.send(pinging, 2, 0, 1), Ok(0));
    assert_eq!((cluster.core.expire_sessions(), cluster.core.next_deadline()), (1, None));
    assert_eq!(cluster.send(pinging, 3, 0, 1), Err(30));
}

#[test]
fn only_the_eviction_of_a_stale_client_spares_the_session() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    for (reason, status) in [(EvictionReason::StaleClient, 0), (EvictionReason::NoSession, 40)] {
        assert_eq!(cluster.core.evict_all(reason).len(), 1);
        assert_eq!(cluster.bind(client, 0, 1).status(), status);
    }
}

#[test]
fn full_tables_refuse_newcomers_until_a_session_ends() {
    let mut cluster = Cluster::new();
    cluster.core.behaviour().sessions = 2;
    cluster.core.behaviour().writers_per_partition = 1;
    let first = cluster.client(1);
    let second = cluster.client(2);
    let third = cluster.connect(0, 3);
    let refused = cluster.register(third, 1);
    assert_eq!((result_code(refused.body()), refused.is_committed()), (Some(58), false));
    assert_eq!((cluster.send(first, 1, 0, 1), cluster.send(second, 1, 0, 1)), (Ok(0), Err(58)));
    cluster.write(first, Operation::Logout, 2, &[]);
    assert_eq!(cluster.send(second, 1, 0, 1), Ok(1));
    assert!(cluster.register(third, 1).is_committed());
}

#[test]
fn metadata_replies_are_repeated_across_connections_also_a_committed_refusal() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    let other = cluster.bound(client, 0);
    let body = CreateStreamRequest { name: name("new"), options: WireOptions::empty() }.to_bytes();
    cluster.fault_once(Fault::Reject { code: 88, applied: false }, Scope::others());
    for (request, code) in [(2, 88), (3, 0)] {
        let reply = cluster.write(client, Operation::CreateStream, request, &body);
        assert_eq!((result_code(reply.body()), reply.is_committed()), (Some(code), true));
        assert_eq!(cluster.write(other, Operation::CreateStream, request, &body), reply);
    }
    let old = cluster.write(client, Operation::CreateStream, 1, &body);
    assert_eq!((result_code(old.body()), old.is_committed()), (Some(85), false));
}

#[test]
fn retired_requests_and_wrong_headers_are_refused() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    for code in [14, 102, 103, 104, 123] {
        assert_eq!(cluster.ask(client, code, 1, &[]).map(|it| it.status()), Some(3), "{code}");
    }
    assert_eq!(cluster.write(client, Operation::PurgeTopic, 1, &names()).status(), 3);
    let mut unstamped = client.frame(Operation::DeleteTopic, 0, 1, &names());
    unstamped[144] = 0;
    assert_eq!(cluster.exchange(client, &unstamped).map(|it| it.status()), Some(4));
    assert_eq!(cluster.send(Client { session: 99, ..client }, 1, 0, 1), Err(14001));
}
