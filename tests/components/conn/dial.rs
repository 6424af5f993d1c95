//! Establishing a connection: addresses, names, logins, versions, and their timeouts.

use super::*;

#[test]
fn a_wrong_password_is_a_login_error() {
    on_both(|| async {
        let (address, server) = serve_one(|mut peer| {
            peer.frame();
            peer.write(BAD_LOGIN);
        });
        let client = Client::open(cluster(&[&address]));
        let cause = client.down().await;
        assert!(matches!(&cause, ConnFailure::Login { why, .. } if why.contains("credentials")));
        assert!(!cause.to_string().contains("iggy"), "{cause}");
        server.join().expect("served");
    });
}

#[test]
fn a_server_of_another_version_is_refused_unless_allowed() {
    let newer = || {
        let mut reply = LOGIN_REPLY[..LOGIN_REPLY.len() - 12].to_vec();
        reply.extend_from_slice(b"0.10.0-next1");
        reply
    };
    on_both(|| async move {
        for allowed in [false, true] {
            let (address, server) = serve_one(move |mut peer| {
                peer.frame();
                peer.write(&newer());
                peer.ended_by_reset();
            });
            let mut plan = cluster(&[&address]);
            plan.allow_untested_server = allowed;
            let client = Client::open(plan);
            match client.next().await {
                ClientEvent::ConnUp { server_version, .. } if allowed => {
                    assert_eq!(server_version, "0.10.0-next1");
                    client.conn.close();
                    client.down().await;
                }
                ClientEvent::ConnDown {
                    cause: ConnFailure::UntestedServer { seen, .. }, ..
                } if !allowed => {
                    assert_eq!(seen, "0.10.0-next1");
                }
                other => panic!("{other:?}"),
            }
            server.join().expect("served");
        }
    });
}

#[test]
fn the_next_address_is_tried_when_one_refuses() {
    on_both(|| async {
        let closed = crate::components::port::Port::hold();
        let refused = closed.address().to_string();
        let (address, server) = serve_one(|mut peer| {
            peer.login();
            peer.ended_by_reset();
        });
        let by_name = address.replace("127.0.0.1", "localhost");
        let client = Client::open(cluster(&[&refused, &by_name]));
        client.expect_up().await;
        client.conn.close();
        client.down().await;
        server.join().expect("served");
    });
}

#[test]
fn an_unknown_name_is_a_resolve_error_and_blocks_nothing() {
    on_both(|| async {
        let client = Client::open(cluster(&["no-such-host.invalid:8090"]));
        monoio::time::sleep(Duration::from_millis(5)).await;
        assert!(matches!(
            client.down().await,
            ConnFailure::Resolve { .. } | ConnFailure::Dial { .. }
        ));
    });
}

#[test]
fn a_silent_server_ends_the_dial_in_time() {
    on_both(|| async {
        let (address, server) = serve_one(|mut peer| {
            peer.frame();
            assert!(peer.ended_by_reset());
        });
        let mut plan = cluster(&[&address]);
        plan.connect_timeout = SHORT;
        // No other timeout may end the dial within the test.
        plan.request_timeout = 100 * LONG;
        let started = Instant::now();
        let client = Client::open(plan);
        let cause = client.down().await;
        assert!(matches!(cause, ConnFailure::Dial { .. }), "{cause}");
        assert!(started.elapsed() >= SHORT);
        server.join().expect("reset");
    });
}

/// A listener whose queue is full drops every further SYN.
fn full_listener() -> (String, Vec<socket2::Socket>) {
    use socket2::{Domain, Socket, Type};
    let listener = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    let any: std::net::SocketAddr = "127.0.0.1:0".parse().expect("an address");
    listener.bind(&any.into()).expect("a port");
    listener.listen(0).expect("listening");
    let address = listener.local_addr().expect("bound").as_socket().expect("IPv4");
    let mut sockets = vec![listener];
    for _ in 0..4 {
        let filler = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
        filler.set_nonblocking(true).expect("a socket");
        let _ = filler.connect(&address.into());
        sockets.push(filler);
    }
    (address.to_string(), sockets)
}

#[test]
fn a_connect_that_is_never_answered_ends_in_time() {
    on_both(|| async {
        let (address, _sockets) = full_listener();
        let mut plan = cluster(&[&address]);
        plan.connect_timeout = SHORT;
        // No other timeout may end the dial within the test.
        plan.request_timeout = 100 * LONG;
        let started = Instant::now();
        let client = Client::open(plan);
        let cause = client.down().await;
        assert!(matches!(cause, ConnFailure::Dial { .. }), "{cause}");
        assert!(started.elapsed() >= SHORT);
        let client =
            Client::open(ClusterPlan { connect_timeout: 100 * LONG, ..cluster(&[&address]) });
        monoio::time::sleep(Duration::from_millis(20)).await;
        client.conn.close();
        assert_eq!(client.down().await, ConnFailure::Closed);
    });
}

#[test]
fn a_close_ends_a_dial_at_once() {
    on_both(|| async {
        let (heard, login) = std::sync::mpsc::channel();
        let (address, server) = serve_one(move |mut peer| {
            peer.frame();
            heard.send(()).expect("the test");
            assert!(peer.ended_by_reset());
        });
        let client = Client::open(cluster(&[&address]));
        while login.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
            monoio::time::sleep(Duration::from_millis(1)).await;
        }
        client.conn.close();
        assert_eq!(client.down().await, ConnFailure::Closed);
        server.join().expect("reset");
    });
}

/// One name for several socket addresses.
fn resolved_to(found: &[&str]) -> Rc<Resolver> {
    let found: Vec<std::net::SocketAddr> =
        found.iter().map(|address| address.parse().expect("an address")).collect();
    let thread = ResolverThread::with(move |_| Ok(found.clone()));
    Resolver::new(thread).expect("a mailbox")
}

#[test]
fn an_address_that_swallows_everything_does_not_hide_the_one_that_answers() {
    on_both(|| async {
        let swallows = TcpListener::bind("127.0.0.1:0").expect("a port");
        let hole = swallows.local_addr().expect("an address").to_string();
        let (address, server) = serve_one(|mut peer| {
            peer.login();
            peer.ended_by_reset();
        });
        let mut plan = cluster(&["broker:1"]);
        plan.connect_timeout = Duration::from_secs(1);
        let resolver = resolved_to(&[&hole, &hole, &address]);
        let client = Client::with(plan, Rc::new(EventQueue::default()), resolver);
        client.expect_up().await;
        client.conn.close();
        client.down().await;
        server.join().expect("served");
    });
}

#[test]
fn a_node_of_an_untested_version_does_not_hide_the_others() {
    on_both(|| async {
        for resolved in [false, true] {
            for alive in [false, true] {
                let (untested, first) = serve_one(|mut peer| {
                    peer.frame();
                    peer.write(&LOGIN_REPLY[..LOGIN_REPLY.len() - 12]);
                    peer.write(b"0.10.0-next1");
                    peer.ended_by_reset();
                });
                let (good, second) = serve_one(|mut peer| {
                    peer.login();
                    peer.ended_by_reset();
                });
                let closed = crate::components::port::Port::hold();
                let dead = closed.address().to_string();
                let other = if alive { good.as_str() } else { dead.as_str() };
                let events = Rc::new(EventQueue::default());
                let client = if resolved {
                    let resolver = resolved_to(&[&untested, other]);
                    Client::with(cluster(&["broker:1"]), events, resolver)
                } else {
                    Client::open(cluster(&[&untested, other]))
                };
                if alive {
                    client.expect_up().await;
                    client.conn.close();
                    client.down().await;
                    second.join().expect("served");
                } else {
                    // The permanent error is reported, not the transient one.
                    let cause = client.down().await;
                    assert!(matches!(cause, ConnFailure::UntestedServer { .. }), "{cause:?}");
                }
                first.join().expect("served");
            }
        }
    });
}
