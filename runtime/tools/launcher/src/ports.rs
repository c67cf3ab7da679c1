//! Ports and addresses of nodes on this machine.
//!
//! Each node has a port for HTTP, the next port for other nodes, and a third port for instances.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Range;

use tidings_types::id::NodeId;

use crate::error::LaunchError;

/// Distance between the HTTP ports of two nodes.
const STEP: u16 = 10;
const PORTS_PER_NODE: u16 = 3;
/// Where free ports are looked for. Systems give higher ports to outgoing connections, which could
/// take the port of a node while it is down. Browsers and `fetch` refuse some lower ports, of which
/// 10,080 is the highest.
const FREE_PORTS: Range<u16> = 10_100..32_000;
/// The number of random ports that are tried. Few ports are taken.
const ATTEMPTS: usize = 100;

/// HTTP ports for this many nodes, from `first` on; 0 chooses free ports.
pub fn choose(first: u16, n_nodes: u16) -> Result<Vec<u16>, LaunchError> {
    // The ports stay open until all are chosen, so that no port is chosen twice.
    let mut open = Vec::new();
    if first == 0 {
        return (0..n_nodes).map(|_| free_row(&mut open)).collect();
    }
    let has_capacity = |port: &u16| port.checked_add(PORTS_PER_NODE - 1).is_some();
    let ports = (0..n_nodes).map(|idx| first.checked_add(idx * STEP).filter(has_capacity));
    let ports: Option<Vec<u16>> = ports.collect();
    let ports = ports.ok_or(LaunchError::TooFewPorts { first, n_nodes })?;
    for port in ports.iter().flat_map(|port| row(*port)) {
        open.push(listen(port).map_err(|cause| LaunchError::PortInUse { port, cause })?);
    }
    Ok(ports)
}

/// The HTTP port of a further node, which is the port after the last node's port if that port is
/// free.
pub(crate) fn choose_after(last: u16) -> Result<u16, LaunchError> {
    let next = last.checked_add(STEP).and_then(|port| choose(port, 1).ok());
    let ports = next.map_or_else(|| choose(0, 1), Ok)?;
    Ok(ports.first().copied().expect("one was chosen"))
}

/// A free HTTP port for an instance, which is none of the ports that are `taken`.
pub(crate) fn choose_except(taken: &[u16]) -> Result<u16, LaunchError> {
    let mut ports = (0..ATTEMPTS).map(|_| random_port());
    let free = ports.find(|port| !taken.contains(port) && listen(*port).is_ok());
    free.ok_or(LaunchError::NoFreePorts { searched: FREE_PORTS })
}

/// The address at which the other nodes reach the node with this HTTP port.
pub(crate) fn link_address(http_port: u16) -> String {
    format!("127.0.0.1:{}", http_port + 1)
}

/// The address at which instances reach the node with this HTTP port.
pub fn instances_address(http_port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, http_port + 2).into()
}

/// The addresses in the settings of a node. The first nodes know each other. A node that joins
/// later knows all others, because the first nodes may have been replaced.
pub(crate) fn known_addresses(
    addresses: &BTreeMap<NodeId, String>,
    node: NodeId,
    is_joining: bool,
    is_first: impl Fn(&NodeId) -> bool,
) -> BTreeMap<NodeId, String> {
    let mut known = addresses.clone();
    known.retain(|other, _| if is_joining { *other != node } else { is_first(other) });
    known
}

/// The ports of the node with this HTTP port.
fn row(http_port: u16) -> impl Iterator<Item = u16> {
    (0..PORTS_PER_NODE).map(move |idx| http_port + idx)
}

fn free_row(open: &mut Vec<TcpListener>) -> Result<u16, LaunchError> {
    for _ in 0..ATTEMPTS {
        let port = random_port();
        if let Ok(listeners) = row(port).map(listen).collect::<io::Result<Vec<_>>>() {
            open.extend(listeners);
            return Ok(port);
        }
    }
    Err(LaunchError::NoFreePorts { searched: FREE_PORTS })
}

fn random_port() -> u16 {
    let n_ports = u64::from(FREE_PORTS.end - FREE_PORTS.start);
    FREE_PORTS.start + (RandomState::new().hash_one(0) % n_ports) as u16
}

pub(crate) fn listen(port: u16) -> io::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_come_in_free_rows_of_three() {
        let mut ports = choose(0, 3).unwrap();
        ports.sort_unstable();
        assert!(ports.windows(2).all(|pair| pair[0] + 2 < pair[1]), "{ports:?}");
        let taken = listen(0).unwrap();
        let port = taken.local_addr().unwrap().port();
        assert!(matches!(choose(port, 1), Err(LaunchError::PortInUse { .. })));
        assert!(matches!(choose(65_530, 3), Err(LaunchError::TooFewPorts { .. })));
    }
}
