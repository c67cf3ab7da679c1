//! A node that runs out of file descriptors, connections or threads degrades and recovers.
//!
//! The node must report that, answer its probes, and lose nothing. The nodes are processes with
//! real limits. Only Linux can change the limits of a running process.

#![cfg(target_os = "linux")]

mod limited_node;
mod raw_client;

use std::net::TcpStream;
use std::thread::sleep;
use std::time::Instant;

use tidings_launcher::temporary;

use crate::harness::*;
use crate::resources::limited_node::{FILES_MAX, LimitedNode, TIMEOUT};
use crate::resources::raw_client::{Client, EVENTS, head};

/// Twenty such events fill more than the first segment of the log.
const EVENT_BYTES: usize = 500_000;
/// More connections than a node has file descriptors.
const FLOOD: u64 = FILES_MAX + 44;

fn n_stored(client: &mut Client) -> u64 {
    client.get("/v1/topics/orders")["end"].as_u64().unwrap()
}

/// With a limit below every descriptor, not even spare descriptors help. Then publishing pauses as
/// on a full disk, but the operator is not told that the disk is full or corrupted.
#[test]
#[ignore = "acceptance"]
fn without_any_descriptor_publishing_pauses_and_resumes() {
    let mut node = LimitedNode::started();
    let mut client = node.client();
    node.order(&mut client, "nothing");
    node.limit_files(3);
    let mut n_acknowledged = 1;
    let refusal = loop {
        match client.publish("nothing", EVENT_BYTES).unwrap() {
            (201, _) => n_acknowledged += 1,
            (_, refusal) => break refusal,
        }
    };
    assert_eq!(refusal["code"], "T0124", "{refusal}");
    assert_eq!(refusal["retry"], "same", "{refusal}");
    assert!(refusal["detail"].as_str().unwrap().contains("file descriptor"), "{refusal}");

    // A connection that cannot be accepted must not make the node spin.
    let _waiting = node.client();
    let began = Instant::now();
    let cpu_time = node.cpu_time();
    let lines = node.log().lines().count();
    sleep(secs(3));
    assert!(node.cpu_time() - cpu_time < began.elapsed() / 3);
    assert!(node.log().lines().count() < lines + 20);
    let mut problems = client.problems();
    // A checkpoint may be due meanwhile, and needs a descriptor too.
    problems.retain(|kind| kind != "checkpoint_failed");
    assert_eq!(problems, ["out_of_file_descriptors"]);
    assert_eq!(client.request("GET", "/livez", "").unwrap().0, 200);

    node.limit_files(FILES_MAX);
    node.node.wait_until_ready();
    // A node can be ready a moment before it takes events again. Its refusal tells clients to repeat.
    becomes(TIMEOUT, 201, || {
        let (status, _) = client.publish("again", 0).unwrap();
        assert!([201, 503].contains(&status), "{status}");
        status
    });
    node.order(&mut client, "nothing");
    assert!(!node.log().contains("corrupt") && !node.log().contains("disk full"));
    node.restart();

    // After a restart, old events are only on disk.
    let mut client = node.client();
    assert_eq!(n_stored(&mut client), n_acknowledged + 2);
    node.limit_files(3);
    let first = format!("{EVENTS}?from=0&limit=1");
    let refusal = client.get(&first);
    assert_eq!((&refusal["status"], &refusal["code"]), (&503.into(), &"T0320".into()), "{refusal}");
    node.limit_files(FILES_MAX);
    assert_eq!(client.get(&first)["events"][0]["offset"], 0);
}

mod alone {
    use super::*;

    /// Clients that send nothing, stay after a response, or never complete their body take all
    /// connections.
    #[test]
    #[ignore = "acceptance"]
    fn idle_and_slow_clients_do_not_keep_probes_out() {
        let node = LimitedNode::started();
        let flood = |text: &str| -> Vec<Client> {
            let clients = (0..FLOOD).map(|_| node.client());
            clients.map(|mut client| client.send(text).map(|()| client).unwrap()).collect()
        };
        for text in [String::new(), head("GET", "/v1/topics", 0), head("GET", "/v1/live", 0)] {
            let _clients = flood(&text);
            node.assert_probes_answer();
            becomes(TIMEOUT, 201, || node.client().publish("nothing", 0).unwrap().0);
        }

        let slow = flood(&head("POST", EVENTS, 100));
        node.assert_probes_answer();
        let (status, refusal) = node.client().publish("nothing", 0).unwrap();
        assert_eq!((status, &refusal["retry"]), (429, &"same".into()), "{refusal}");
        node.assert_is_reported("out_of_http_connections");
        drop(slow);
        node.wait_for_problem("out_of_http_connections", false);
        node.order(&mut node.client(), "nothing");
    }
}

mod slow {
    use super::*;

    mod alone {
        use super::*;

        /// A handler holds every descriptor, and takes each one that becomes free. The log must go on to its
        /// next segment, and new connections must be served.
        #[test]
        #[ignore = "slow"]
        fn a_handler_that_leaks_all_descriptors_stops_neither_the_log_nor_http() {
            let mut node = LimitedNode::started();
            let mut client = node.client();
            node.order(&mut client, "leak");
            for _ in 0..20 {
                assert_eq!(client.publish("nothing", EVENT_BYTES).unwrap().0, 201);
            }
            node.assert_probes_answer();
            node.assert_is_reported("out_of_file_descriptors");
            let silent: Vec<_> = (0..50).map(|_| node.client()).collect();
            node.assert_probes_answer();
            drop(silent);

            node.order(&mut node.client(), "release");
            node.wait_for_problem("out_of_file_descriptors", false);
            node.restart();
            assert_eq!(n_stored(&mut node.client()), 22);
        }

        /// First junk at the cluster port must leave descriptors for everything else. Then n3 stays down, and
        /// each other node must link to its restarted peer while it has no free descriptor: n1 accepts, and
        /// n2 dials.
        #[test]
        #[ignore = "slow"]
        fn nodes_link_despite_junk_and_leaks() {
            let folder = Folder::new();
            let nodes = temporary::cluster(folder.path(), 3, 0).unwrap();
            let [mut n1, mut n2, n3] = [0, 1, 2].map(|idx| LimitedNode::member(&nodes[idx]));
            n1.node.wait_until_ready();
            n2.node.wait_until_ready();

            let connect =
                |port| (0..FLOOD).map(move |_| TcpStream::connect(("127.0.0.1", port)).unwrap());
            let junk: Vec<_> = connect(n1.node.port + 1).chain(connect(n1.node.port)).collect();
            n1.assert_probes_answer();
            n1.assert_is_reported("out_of_cluster_connections");
            assert!(!n1.client().problems().contains(&"out_of_file_descriptors".to_owned()));
            drop(junk);

            n1.order(&mut n1.client(), "leak");
            wait_until(TIMEOUT, || n2.log().contains("handled leak"));
            drop(n3);
            n2.restart();
            n2.order(&mut n2.client(), "leak");
            n1.restart();
            n1.order(&mut n1.client(), "release");
            assert!(!n2.log().contains("certificate_invalid") && !n2.log().contains("corrupt"));
        }

        /// While the system refuses new threads, work for a blocking pool must still be done: a read from
        /// disk, and the task of a handler.
        #[test]
        #[ignore = "slow"]
        fn a_node_works_while_no_thread_can_start() {
            let mut node = LimitedNode::started();
            node.order(&mut node.client(), "nothing");
            node.restart();
            node.forbid_threads();
            node.order(&mut node.client(), "offload");
            assert_eq!(node.client().get(&format!("{EVENTS}?from=0"))["events"][0]["offset"], 0);
            node.assert_probes_answer();
            node.assert_is_reported("out_of_threads");
            assert!(!node.log().contains("panicked"));
            node.allow_threads();
            node.wait_for_problem("out_of_threads", false);
        }

        #[test]
        #[ignore = "slow"]
        fn an_exhausted_blocking_pool_is_reported() {
            let node = LimitedNode::started();
            node.order(&mut node.client(), "block");
            node.assert_probes_answer();
            node.assert_is_reported("out_of_blocking_threads");
            node.order(&mut node.client(), "release");
            node.wait_for_problem("out_of_blocking_threads", false);
        }
    }
}
