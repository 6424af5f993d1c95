//! A staged send becomes whole only on command.

use super::rig::{LIMIT, Rig, send};
use crate::iggy_client::client::ClientOutput;
use crate::iggy_client::event::Failure;
use crate::iggy_wire::{Request, SendTo};
use crate::loopback::ServerVersion;

fn connected(version: ServerVersion) -> Rig {
    let mut rig = Rig::new();
    rig.core.set_server_version(version);
    rig.connect().expect("a login");
    rig
}

fn stage(rig: &mut Rig) {
    let now = rig.now;
    rig.client().stage_next_send(now);
    rig.start(&send(SendTo::Partition(0), 10), LIMIT);
}

/// The bytes that the client wants written, which do not reach the broker.
fn take_written(rig: &mut Rig) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let Some(output) = rig.client().poll_output() {
        if let ClientOutput::Write { frame, .. } = output {
            bytes.extend(frame.parts().flatten());
        }
    }
    bytes
}

#[test]
fn a_staged_send_lacks_one_byte_until_it_is_completed() {
    let mut rig = connected(ServerVersion::V0_9);
    stage(&mut rig);
    let staged = take_written(&mut rig);
    assert_eq!(staged[48..52], (staged.len() as u32 + 1).to_le_bytes());
    for expected in [1, 0] {
        rig.client().complete_send();
        assert_eq!(take_written(&mut rig).len(), expected);
    }
}

#[test]
fn nothing_follows_a_staged_send_after_another_request_or_a_close() {
    for is_closed in [false, true] {
        let mut rig = connected(ServerVersion::V0_9);
        stage(&mut rig);
        take_written(&mut rig);
        let now = rig.now;
        match is_closed {
            true => rig.client().close(now),
            false => _ = rig.start(&Request::Ping, LIMIT),
        }
        rig.client().complete_send();
        assert_eq!(take_written(&mut rig), [0; 0]);
    }
}

#[test]
fn a_client_of_0_10_or_of_a_gateway_closes_instead_of_staging() {
    let mut behind_gateway = Rig::new();
    behind_gateway.plan.access.gateways = vec!["10.0.0.9:1".into()];
    behind_gateway.core.set_server_version(ServerVersion::V0_9);
    behind_gateway.connect().expect("a login");
    for mut rig in [connected(ServerVersion::V0_10), behind_gateway] {
        stage(&mut rig);
        assert_eq!(rig.replied().err(), Some(Failure::Lost));
        assert!(super::sends(&rig).is_empty());
    }
}
