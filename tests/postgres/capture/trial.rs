//! A first capture without an Iggy server: `tidegate loopback` stands in.

use std::process::{Child, Command};

use tidegate::internals::send_signal;

use super::servers::{BOUND, ORDERS, insert};
use crate::support::eventually;
use crate::support::stage::{Stage, limit};

/// Ends with the test, however that ends.
struct StandIn(Child);

impl Drop for StandIn {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn loopback(port: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidegate"));
    command.args(["loopback", "--port", port]);
    command
}

#[test]
fn the_built_in_broker_prints_each_row_once() {
    let output = tempfile::NamedTempFile::new().expect("a file");
    let printed = || std::fs::read_to_string(output.path()).expect("text");
    let child = loopback("0").stdout(output.reopen().expect("the file")).spawn();
    let mut broker = StandIn(child.expect("the program"));
    let mut stage = Stage::new(ORDERS, BOUND);
    stage.address =
        eventually(limit(), "an address", || printed().split(' ').nth(2).map(Into::into));
    let (_, port) = stage.address.split_once(':').expect("a port");
    assert_eq!(loopback(port).output().expect("the program").status.code(), Some(2), "it is taken");
    let mut daemon = stage.streaming();
    for id in 1..=2 {
        insert(&stage.pg, id..=id);
        stage.wait_confirmed(&mut daemon);
    }
    daemon.stop();
    send_signal(broker.0.id(), libc::SIGINT).expect("our child");
    assert!(broker.0.wait().expect("our child").success());
    let printed = printed();
    let [_, _, second] = printed.lines().collect::<Vec<_>>()[..] else { panic!("{printed}") };
    assert!(second.starts_with(&format!("{}/orders [0] 1: ", stage.stream)), "{second}");
    assert!(second.contains(r#""data":{"id":2,"#), "{second}");
}
