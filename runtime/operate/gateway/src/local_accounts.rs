//! Finds the account that has opened a loopback connection, so that a node without a token serves only its own.
//!
//! Both ends of such a connection are sockets of this kernel, and Linux tells anyone who owns a socket
//! (`sock_diag(7)`). Other systems do not, and neither do sandboxes such as gVisor.

use std::io;
use std::net::{SocketAddr, TcpListener};

use parking_lot::Mutex;

/// The ID of root.
const ROOT: u32 = 0;

/// The accounts of this machine.
#[derive(Debug)]
pub(crate) struct LocalAccounts {
    own: u32,
    /// It stays open, so that a process without free descriptors still knows its callers.
    table: Mutex<system::SocketTable>,
}

impl LocalAccounts {
    /// `None` if this system cannot tell who owns a socket. That is decided once, so no client can bring it about.
    ///
    /// # Errors
    /// If the process cannot listen at this loopback address.
    pub(crate) fn open(listen: SocketAddr) -> io::Result<Option<Self>> {
        let table = system::SocketTable::open();
        // A kernel that lacks the TCP module says "no such socket", so only a known socket shows that lookups work.
        let listener = TcpListener::bind((listen.ip(), 0))?;
        let known = listener.local_addr()?;
        let probed = table.and_then(|table| {
            let own = table.owner_of(known, SocketAddr::new(listen.ip(), 0))?;
            Ok(Self { own, table: Mutex::new(table) })
        });
        match probed {
            Ok(accounts) => Ok(Some(accounts)),
            Err(error) => {
                tracing::warn!(
                    %error,
                    "this system cannot tell local accounts apart, so the node serves all of them; set http.token on a \
                     shared machine"
                );
                Ok(None)
            }
        }
    }

    /// The account of the client that is connected to `server`. It takes two system calls, which never block.
    ///
    /// `None` if the client has closed its socket, or has none there because a packet filter forwards it.
    pub(crate) fn owner_of(&self, client: SocketAddr, server: SocketAddr) -> Option<u32> {
        match self.table.lock().owner_of(client, server) {
            Ok(account) => Some(account),
            Err(error) => {
                tracing::debug!(%error, %client, "cannot find the account of a connection");
                None
            }
        }
    }

    /// Whether the account could read the node's files anyway.
    pub(crate) const fn is_trusted(&self, account: u32) -> bool {
        account == self.own || account == ROOT
    }
}

#[cfg(target_os = "linux")]
mod system {
    use std::io;
    use std::net::SocketAddr;

    use netlink_packet_core::{NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
    use netlink_packet_sock_diag::SockDiagMessage;
    use netlink_packet_sock_diag::constants::{AF_INET, AF_INET6, IPPROTO_TCP};
    use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, SocketId, StateFlags};
    use netlink_sys::Socket;

    /// The protocol number in `linux/netlink.h`.
    const NETLINK_SOCK_DIAG: i32 = 4;
    /// The index of `lo` in every network namespace. It also matches sockets that are bound to no interface.
    const LOOPBACK_INTERFACE: u32 = 1;
    const ANY_COOKIE: [u8; 8] = [0xff; 8];
    /// A reply without extensions has about 120 bytes.
    const REPLY_BYTES_MAX: usize = 1_024;

    #[derive(Debug)]
    pub(super) struct SocketTable(Socket);

    impl SocketTable {
        pub(super) fn open() -> io::Result<Self> {
            let socket = Socket::new(NETLINK_SOCK_DIAG)?;
            // Only the kernel can send to a socket that is connected to it.
            socket.connect(&netlink_sys::SocketAddr::new(0, 0))?;
            // The kernel queues its reply before `send` returns.
            socket.set_nonblocking(true)?;
            Ok(Self(socket))
        }

        pub(super) fn owner_of(&self, client: SocketAddr, server: SocketAddr) -> io::Result<u32> {
            let mut request = NetlinkMessage::from(SockDiagMessage::InetRequest(InetRequest {
                family: if client.is_ipv4() { AF_INET } else { AF_INET6 },
                protocol: IPPROTO_TCP,
                extensions: ExtensionFlags::empty(),
                states: StateFlags::all(),
                socket_id: SocketId {
                    source_port: client.port(),
                    destination_port: server.port(),
                    source_address: client.ip(),
                    destination_address: server.ip(),
                    interface_id: LOOPBACK_INTERFACE,
                    cookie: ANY_COOKIE,
                },
            }));
            request.header.flags = NLM_F_REQUEST;
            request.finalize();
            let mut bytes = vec![0; request.buffer_len()];
            request.serialize(&mut bytes);
            self.0.send(&bytes, 0)?;

            bytes.resize(REPLY_BYTES_MAX, 0);
            let n_bytes = self.0.recv(&mut bytes, 0)?;
            bytes.truncate(n_bytes);
            let reply = NetlinkMessage::deserialize(&bytes).map_err(io::Error::other)?;
            let socket = match reply.payload {
                NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(found)) => found.header,
                NetlinkPayload::Error(error) => return Err(error.to_io()),
                _ => return Err(io::ErrorKind::InvalidData.into()),
            };
            // The kernel reports root as the owner of a closed socket, which has no inode. And if the connection is
            // gone, it returns any listener on the client's port.
            if socket.inode == 0 || socket.socket_id.destination_port != server.port() {
                return Err(io::ErrorKind::NotConnected.into());
            }
            Ok(socket.uid)
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    use std::io;
    use std::net::SocketAddr;

    #[derive(Debug)]
    pub(super) enum SocketTable {}

    impl SocketTable {
        pub(super) fn open() -> io::Result<Self> {
            Err(io::Error::new(io::ErrorKind::Unsupported, "only Linux has this information"))
        }

        pub(super) fn owner_of(&self, _: SocketAddr, _: SocketAddr) -> io::Result<u32> {
            match *self {}
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::{Ipv4Addr, TcpStream};

    use super::*;

    /// Java reaches an IPv4 address through an IPv6 socket. A closed socket must not pass for root's.
    #[test]
    fn a_connection_has_an_owner_only_while_its_client_holds_it() {
        let mut cases = vec![("127.0.0.1", "127.0.0.1"), ("127.0.0.2", "127.0.0.2")];
        if TcpListener::bind("[::1]:0").is_ok() {
            cases.extend([("::1", "::1"), ("127.0.0.1", "::ffff:127.0.0.1")]);
        }
        for (listen, connect) in cases {
            let listener = TcpListener::bind((listen, 0)).unwrap();
            let server = listener.local_addr().unwrap();
            let accounts = LocalAccounts::open(server).unwrap().unwrap();
            let stream = TcpStream::connect((connect, server.port())).unwrap();
            let (_accepted, client) = listener.accept().unwrap();
            assert_eq!(accounts.owner_of(client, server), Some(accounts.own), "{connect}");
            drop(stream);
            assert_eq!(accounts.owner_of(client, server), None, "{connect}");
        }
    }

    #[test]
    fn a_listener_on_the_port_of_a_vanished_client_is_not_its_owner() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let client = listener.local_addr().unwrap();
        let accounts = LocalAccounts::open(client).unwrap().unwrap();
        assert_eq!(accounts.owner_of(client, (Ipv4Addr::LOCALHOST, 7270).into()), None);
    }

    #[test]
    fn only_the_own_account_and_root_are_trusted() {
        let opened = LocalAccounts::open((Ipv4Addr::LOCALHOST, 0).into()).unwrap().unwrap();
        let accounts = LocalAccounts { own: 1_000, ..opened };
        let trusted = [0, 1_000, 1_001, 65_534].map(|account| accounts.is_trusted(account));
        assert_eq!(trusted, [true, true, false, false]);
    }
}
