//! The hazards of ractor_cluster. Each test fails if its remedy is taken out.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use ractor::{Actor, ActorProcessingErr, ActorRef};
use rustix::process::Signal;
use tidings_link::cluster::{LinkError, Links};

use crate::process::{Cluster, Node, TIMEOUT};

/// ractor_cluster's queues have no limit, and a session that is stopped while it writes leaves its
/// task, its buffer and its socket behind.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
fn a_peer_that_does_not_read_costs_little_and_leaves_nothing_behind() {
    let cluster = Cluster::new(2);
    let mut nodes = cluster.start_all();
    let n_open_files = nodes[0].n_open_files();
    for _ in 0..2 {
        nodes[1].signal(Signal::STOP);
        // 60 MiB; the link ends after 32.
        nodes[0].command("send 2 30 2097152");
        nodes[0].wait_for("down n2");
        let info = nodes[0].ask("info 2");
        assert!(info.contains("has not confirmed"), "{info}");
        nodes[1].signal(Signal::CONT);
        nodes[0].wait_for("up n2");
    }
    // A redial that was under way may be open for a moment.
    let began = Instant::now();
    while nodes[0].n_open_files() != n_open_files && began.elapsed() < TIMEOUT {
        nodes[0].ask("info 2");
    }
    assert_eq!(nodes[0].n_open_files(), n_open_files);
}

/// An old session to the same peer can win against the new session, which is then closed.
#[test]
fn a_closed_link_comes_back_each_time() {
    let mut nodes = Cluster::new(2).start_all();
    for closing in [0, 1, 0, 1] {
        nodes[closing].command(&format!("close {}", 2 - closing));
        for node in [0, 1] {
            nodes[node].wait_for(&format!("down n{}", 2 - node));
            nodes[node].wait_for(&format!("up n{}", 2 - node));
        }
    }
}

/// Only the receiver checks the size of a frame: it ends the session, again after each attempt.
#[test]
fn a_message_that_is_too_long_is_not_sent() {
    let mut nodes = Cluster::new(2).start_all();
    nodes[0].command("oversize 2");
    nodes[0].command("send 2 1 2097152");
    nodes[1].ask_until("received 1", |n| n == "1");
}

/// ractor_cluster tells peers of every actor whose messages can be serialized, numbers and strings
/// included, and lets them send to it.
#[test]
fn one_actor_is_advertised() {
    let mut nodes = Cluster::new(2).start_all();
    assert_eq!(nodes[0].ask("remotable"), "1");
}

#[tokio::test]
async fn a_node_with_another_reachable_actor_does_not_start() {
    struct Counter;

    impl Actor for Counter {
        type Msg = u64;
        type State = ();
        type Arguments = ();

        async fn pre_start(&self, _: ActorRef<u64>, (): ()) -> Result<(), ActorProcessingErr> {
            Ok(())
        }
    }

    let links = Links::bind(Cluster::new(1).settings(1, 1).options()).await.unwrap();
    for _ in 0..2 {
        Actor::spawn(None, Counter, ()).await.unwrap();
    }
    let started = links.start(tokio::runtime::Handle::current(), |_| ()).await;
    assert!(matches!(started, Err(LinkError::RemotableActors(2))), "{started:?}");
}

/// ractor_cluster always opens a port of its own and speaks to any client that connects. On our
/// nodes this port must stay silent, whatever it receives.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
fn the_port_that_nobody_needs_answers_nobody() {
    let cluster = Cluster::new(2);
    let nodes = cluster.start_all();
    let ports = listening_ports(&nodes[0]);
    let ports: Vec<_> = ports.into_iter().filter(|port| *port != cluster.nodes[&1]).collect();
    assert_eq!(ports.len(), 1, "{ports:?}");
    for bytes in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0xff; 64], b"\x16\x03\x01"] {
        let mut stream = TcpStream::connect(("127.0.0.1", ports[0])).unwrap();
        stream.write_all(bytes).unwrap();
        stream.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        let answer = stream.read(&mut [0]).map_err(|error| error.kind());
        assert_eq!(answer, Err(ErrorKind::WouldBlock));
    }
}

fn listening_ports(node: &Node) -> Vec<u16> {
    let process = Path::new("/proc").join(node.pid().to_string());
    let files = std::fs::read_dir(process.join("fd")).unwrap();
    let files = files.filter_map(|file| std::fs::read_link(file.unwrap().path()).ok());
    let own: Vec<_> = files.map(|file| file.to_string_lossy().into_owned()).collect();
    let sockets = std::fs::read_to_string(process.join("net/tcp")).unwrap();
    let sockets = sockets.lines().skip(1).map(|line| line.split_whitespace().collect::<Vec<_>>());
    // Columns: local address, state (0A: listening), inode.
    sockets
        .filter(|columns| columns[3] == "0A" && own.contains(&format!("socket:[{}]", columns[9])))
        .map(|columns| u16::from_str_radix(columns[1].rsplit(':').next().unwrap(), 16).unwrap())
        .collect()
}
