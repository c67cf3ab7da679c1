//! A rolling update as Kubernetes does it: the next node stops as soon as the previous one is ready.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::harness::*;

/// n3 has 80 MB to catch up on, at 2 MB/s. If it were ready before that, stopping n2 would leave no
/// majority that can store an event.
#[test]
#[ignore = "release"]
fn a_rolling_update_waits_for_a_lagging_node() {
    const MARKER: u64 = 42;
    let cluster = Cluster::started(&[]);
    let (_nginx, proxies) = slow_links_to(&cluster, ["n1", "n2"]);
    let all_nodes = cluster.at(&NODES);
    let lagging_node = cluster.at(&["n3"]);
    cluster.run("chaos kill n3");
    eventually(secs(60), || cluster.publish(0));
    cluster.publish_megabytes(80).unwrap();
    let marker = cluster.publish(MARKER).unwrap();

    let mut serve = cluster.serve("n3");
    serve.env("TIDINGS_CLUSTER__PROXIES", proxies);
    let mut n3 = Process::start(serve, cluster.folder.join("n3.log"));

    let [longest] = meanwhile([all_nodes], longest_publish, || {
        n3.wait_until(secs(300), || cluster.is_ready("n3"));
        let events = lagging_node.list(&format!("tail t --from {} --no-follow", marker["offset"]));
        assert_eq!(events[0]["data"], MARKER);

        for node in ["n2", "n1"] {
            signal(cluster.pid(node), Signal::TERM);
            wait_until(secs(60), || cluster.stopped().iter().any(|stopped| stopped == node));
            cluster.publish(1).unwrap();
            cluster.run(&format!("chaos revive {node}"));
            wait_until(secs(60), || cluster.is_ready(node));
        }
    });
    print_figure("publish_max_ms", longest.as_millis());
}

/// Starts a proxy that reads from these nodes at 2 MB/s, and returns it with the value for `cluster.proxies`.
fn slow_links_to(cluster: &Cluster, nodes: [&str; 2]) -> (Process, String) {
    let members = cluster.members();
    let mut blocks = String::new();
    let mut proxies = Vec::new();
    for node in nodes {
        let member = members.iter().find(|member| member["name"] == node).unwrap();
        let address = member["address"].as_str().unwrap();
        let proxy = format!("127.0.0.1:{}", free_port());
        blocks +=
            &format!("server {{ listen {proxy}; proxy_pass {address}; proxy_download_rate 2m; }}");
        proxies.push(format!("{node}={proxy}"));
    }
    (tcp_proxy(&cluster.folder, &blocks), proxies.join(","))
}

/// Publishes one event after another while the update runs. None may fail.
fn longest_publish(servers: Servers, is_updating: &dyn Fn() -> bool) -> Duration {
    let mut longest = Duration::ZERO;
    while is_updating() {
        let began = Instant::now();
        servers.publish(2).unwrap();
        longest = longest.max(began.elapsed());
    }
    longest
}
