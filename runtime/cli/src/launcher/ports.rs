//! Ports and addresses of nodes on this machine.
//!
//! Each node has a port for HTTP, and the next port for other nodes.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;

use tidings_types::id::NodeId;

use crate::error::CliError;

/// Distance between the HTTP ports of two nodes.
const STEP: u16 = 10;
/// Where free ports are looked for. Systems give higher ports to outgoing connections, which could
/// take the port of a node while it is down.
const FREE_PORTS: Range<u16> = 10_000..32_000;
/// Few ports are taken.
const ATTEMPTS: usize = 100;

/// HTTP ports for this many nodes, from `first` on; 0 chooses free ports.
pub(crate) fn choose(first: u16, n_nodes: u16) -> Result<Vec<u16>, CliError> {
    // The ports stay open until all are chosen, so that no port is chosen twice.
    let mut open = Vec::new();
    if first == 0 {
        return (0..n_nodes).map(|_| free_pair(&mut open)).collect();
    }
    let ports =
        (0..n_nodes).map(|idx| first.checked_add(idx * STEP).filter(|port| *port < u16::MAX));
    let ports: Option<Vec<u16>> = ports.collect();
    let ports = ports.ok_or_else(|| CliError::Usage {
        what: format!("not enough ports above {first} for {n_nodes} nodes"),
        help: "choose a lower --port",
    })?;
    for port in ports.iter().flat_map(|port| [*port, port + 1]) {
        let help = "stop the process that uses it, or choose other ports with --port";
        open.push(
            listen(port)
                .map_err(|error| unusable(format!("port {port} cannot be used: {error}"), help))?,
        );
    }
    Ok(ports)
}

/// The HTTP port of a further node, which is the port after the last node's port if that port is
/// free.
pub(crate) fn choose_after(last: u16) -> Result<u16, CliError> {
    let next = last.checked_add(STEP).and_then(|port| choose(port, 1).ok());
    let ports = next.map_or_else(|| choose(0, 1), Ok)?;
    Ok(ports.first().copied().expect("one was chosen"))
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

fn free_pair(open: &mut Vec<TcpListener>) -> Result<u16, CliError> {
    for _ in 0..ATTEMPTS {
        let n_ports = u64::from(FREE_PORTS.end - FREE_PORTS.start);
        let port = FREE_PORTS.start + (RandomState::new().hash_one(0) % n_ports) as u16;
        if let (Ok(first), Ok(next)) = (listen(port), listen(port + 1)) {
            open.extend([first, next]);
            return Ok(port);
        }
    }
    let what = format!("found no two free ports in a row in {FREE_PORTS:?}");
    Err(unusable(what, "choose ports with --port"))
}

fn unusable(what: String, help: &str) -> CliError {
    CliError::Node { exit: 1, code: "T0616", what, help: help.to_owned() }
}

fn listen(port: u16) -> io::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_come_in_free_pairs() {
        let mut ports = choose(0, 3).unwrap();
        ports.sort_unstable();
        assert!(ports.windows(2).all(|pair| pair[0] + 1 < pair[1]), "{ports:?}");
        let taken = listen(0).unwrap();
        let port = taken.local_addr().unwrap().port();
        assert!(matches!(choose(port, 1), Err(CliError::Node { .. })));
        assert!(matches!(choose(65_530, 3), Err(CliError::Usage { .. })));
    }
}
