//! Runs `tidegate gateway` for `bench relay --gateway`. Each run starts a new gateway process, on
//! the same side of the link as the distant server.
#![allow(clippy::disallowed_methods)] // sockets and processes

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;

use super::brokers::{Destination, Upstream};
use super::link::{EmulatedLink, FAR, Far};
use crate::bench::error::BenchError;
use crate::bench::process::{Ended, Process};
use crate::bench::wait::ConditionWaiter;

const NAME: &str = "tidegate gateway";

/// Which of the daemon's clusters is behind a gateway, and where that listens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GatewayRoute {
    pub cluster: Far,
    pub address: SocketAddr,
}

/// A running gateway.
pub(super) struct Gateway {
    pub route: GatewayRoute,
    process: Process,
}

impl Gateway {
    /// Starts a gateway at the far site, and waits until it accepts connections.
    pub fn start(
        link: &EmulatedLink,
        upstream: &Upstream,
        destination: &Destination,
        waiter: &ConditionWaiter,
    ) -> Result<Gateway, BenchError> {
        let cluster = link.path.far;
        let node = if cluster == Far::Up { upstream.endpoint() } else { destination.endpoint() };
        if node.tls.is_some() {
            return Err(BenchError::Refused("--gateway needs a far server without TLS".to_owned()));
        }
        let site = &link.site(cluster).namespace;
        // Nothing else starts to listen at this site meanwhile, so the port stays free.
        let address = site.run(|| TcpListener::bind((FAR, 0))?.local_addr());
        let address = address.map_err(BenchError::machine("a port for the gateway"))?;
        let program = std::env::current_exe().map_err(BenchError::machine("this program"))?;
        let mut command = Command::new(program);
        command.args(["gateway", "--listen", &address.to_string(), "--to", &node.address]);
        site.confine(&mut command);
        let mut process = Process::spawn(command).map_err(BenchError::machine(NAME))?;
        let is_listening = || Ok(site.run(|| TcpStream::connect(address)).is_ok());
        waiter.while_running("the start of the gateway", NAME, &mut process, is_listening)?;
        Ok(Gateway { route: GatewayRoute { cluster, address }, process })
    }

    pub fn stop(mut self) -> Result<Ended, BenchError> {
        self.process.stop(NAME, "an orderly stop")
    }
}
