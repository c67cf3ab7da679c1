//! Ports that belong to one test, also while its servers are down.
//!
//! Tests are threads or processes, so the system must keep them apart: a test reserves TCP ports by binding
//! the UDP port with the first number. All these ports are below the ports that `--port 0` chooses and
//! that the system gives to clients. None that serves HTTP is refused by browsers, as 5060 and 6000 are.

use std::net::{TcpStream, UdpSocket};
use std::ops::Range;

use crate::harness::{eventually, secs};

/// Consecutive ports, which are reserved until this is dropped.
pub(super) struct Ports {
    pub(super) first: u16,
    _reservation: UdpSocket,
}

impl Ports {
    /// Enough for nine nodes of `tidings up`, which are ten ports apart.
    pub(super) fn for_cluster() -> Self {
        Self::reserve(2_100..5_000, 100)
    }

    fn reserve(range: Range<u16>, n_ports: u16) -> Self {
        // A listener would be the more direct check, but a child that another thread forks would hold it open.
        let is_free = |port| TcpStream::connect(("127.0.0.1", port)).is_err();
        let try_at = |first| {
            let _reservation = UdpSocket::bind(("127.0.0.1", first)).ok()?;
            (first..first + n_ports).all(is_free).then_some(Self { first, _reservation })
        };
        let firsts = range.step_by(n_ports.into());
        eventually(secs(600), || firsts.clone().find_map(try_at).ok_or("all ports are taken"))
    }
}

/// A port that no other test gets until this process ends.
pub(crate) fn free_port() -> u16 {
    Box::leak(Box::new(Ports::reserve(7_600..10_000, 1))).first
}
