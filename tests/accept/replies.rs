//! Requests to the example service `orders`: from the command, and as double clicks while leaders are killed.

use tidings_client::Connection;

use crate::harness::*;

/// Kills and revives one node after the other, once a request is stored. A caller over HTTP must then wait by the
/// position of its request, and the restarted nodes must have got no publish.
pub(crate) fn restart_nodes_under_a_waiting_caller(cluster: &Cluster, is_over_http: bool) {
    let has_served = |route: &str| {
        NODES.iter().any(|node| {
            let metrics = RUNTIME.block_on(Connection::local(cluster.port(node)).get("/metrics"));
            let line =
                format!("tidings_http_requests_total{{route=\"/v1/topics/{{topic}}/{route}\"");
            metrics.is_ok_and(|it| String::from_utf8_lossy(&it.body).contains(&line))
        })
    };
    let is_waiting = || !is_over_http || has_served("events/{offset}/reply");
    wait_until(secs(60), is_waiting);
    for node in NODES {
        cluster.run(&format!("chaos kill {node}"));
        cluster.run(&format!("chaos revive {node}"));
    }
    wait_until(secs(60), is_waiting);
    assert!(!has_served("events"), "the caller has published its request again");
}

#[test]
#[ignore = "acceptance"]
fn the_command_prints_the_reply_or_says_that_the_event_is_stored() {
    let folder = Folder::new();
    let node = Node::started(relaxed(test_node("orders", folder.path())));
    node.wait_for_text("service show orders", "order.placed.v1");
    let order = r#"publish orders {"order_id":"7","cents":1} --key 7 --reply-from orders"#;
    let place = format!("{order} --type order.placed.v1");
    assert_contains(&node.command(&place).error(), "orders settled it without a reply");

    node.run("service pause orders");
    let cancel = format!("{order} --type order.cancel_requested.v1 --id c-1");
    let advice = eventually(secs(60), || {
        let error = node.command(&format!("{cancel} --timeout 1s")).exits_with(4).stderr;
        let is_stored = error.contains("the event is stored, but");
        if is_stored { Ok(error) } else { Err(error) }
    });
    let wait = "event reply orders@1 --id c-1 --from orders";
    assert_contains(&advice, &format!("`tidings {wait}`"));
    node.run("service resume orders");
    assert_eq!(node.run(wait)["reply"]["result"], "accepted");
    assert_eq!(node.run(&cancel)["reply"]["result"], "accepted");
    assert_contains(&node.printed(&cancel), r#"{"result":"accepted"}"#);
}

mod slow {
    use std::collections::BTreeMap;
    use std::ops::Range;
    use std::sync::atomic::{AtomicU64, Ordering};

    use rustix::process::Signal;
    use serde_json::{Value, json};
    use tidings::api::JSON;

    use super::*;

    const ASK: &str = "/v1/topics/orders/events?reply_from=orders&wait_ms=2000";

    struct Callers {
        ports: [u16; 3],
        n_repeats: AtomicU64,
    }

    /// The id of a request, and whether its reply has accepted the cancellation.
    type Click = (String, bool);

    impl Callers {
        /// Repeats the request at the next node until it has an answer, which must be a reply.
        fn cancel(&self, order: u64, click: u64) -> Click {
            let id = format!("{order}-{}", click * (order % 2));
            let data = json!({ "order_id": order.to_string() });
            let event = json!({ "id": id, "type": "order.cancel_requested.v1", "key": order.to_string(), "data": data });
            let mut ports = self.ports.into_iter().cycle().skip((order + click) as usize % 3);
            let answer: Value = eventually(secs(120), || {
                let mut connection = Connection::local(ports.next().unwrap());
                match RUNTIME.block_on(connection.post(ASK, JSON, event.to_string())) {
                    Ok(response) if response.status == 200 => Ok(response.json().unwrap()),
                    other => {
                        self.n_repeats.fetch_add(1, Ordering::Relaxed);
                        Err(other.map(|response| response.body))
                    }
                }
            });
            assert_eq!(answer["outcome"], "replied", "{answer}");
            (id, answer["reply"]["result"] == "accepted")
        }

        /// Sends both requests of each order at once, to two nodes. Halfway, it kills a process.
        fn click_twice(&self, orders: Range<u64>, victim: u64) -> Vec<(u64, [Click; 2])> {
            let next = AtomicU64::new(orders.start);
            let double = |order| {
                if order == orders.start.midpoint(orders.end) {
                    signal(victim, Signal::KILL);
                }
                (order, meanwhile([0, 1], |click, _| self.cancel(order, click), || {}))
            };
            let customer = |(), _: &dyn Fn() -> bool| -> Vec<_> {
                let taken = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
                taken.take_while(|order| orders.contains(order)).map(double).collect()
            };
            meanwhile([(); 8], customer, || {}).concat()
        }
    }

    /// The group is paused while the node of the command is killed and revived, and so is every other node.
    #[test]
    #[ignore = "slow"]
    fn the_command_waits_across_restarts_without_publishing_again() {
        let cluster = Cluster::of_test_nodes("orders", &[RELAXED]);
        cluster.wait_for_text("service show orders", "order.placed.v1");
        cluster.run("service pause orders");
        let cancel = r#"publish orders {"order_id":"7"} --key 7 --type order.cancel_requested.v1"#;
        let command = cluster.command(&format!("{cancel} --reply-from orders --timeout 5m"));
        let mut caller = Process::start(command, cluster.folder.join("caller.log"));
        restart_nodes_under_a_waiting_caller(&cluster, true);
        cluster.run("service resume orders");
        assert!(caller.wait(secs(60)).success(), "{}", text_of(cluster.folder.join("caller.log")));
        assert_eq!(cluster.events("orders").len(), 1);
    }

    /// For each order, the id of the request whose handler has emitted its cancellation.
    fn causes(cluster: &Cluster, n_orders: u64) -> BTreeMap<u64, Value> {
        let mut cancelled = cluster.events("order-results");
        cancelled.retain(|event| event["type"] == "order.cancelled.v1");
        assert_eq!(cancelled.len() as u64, n_orders);
        let cause = |event: &Value| {
            let header =
                event["headers"].as_array().unwrap().iter().find(|it| it[0] == "causationid");
            (event["key"].as_str().unwrap().parse().unwrap(), header.unwrap()[1].clone())
        };
        cancelled.iter().map(cause).collect()
    }

    /// Each order gets one double request: with one id if its number is even, and otherwise with two ids.
    /// The log is the judge: a caller must hear "accepted" exactly if its id has caused the cancellation.
    #[test]
    #[ignore = "slow"]
    fn double_requests_get_no_wrong_answer_while_leaders_are_killed() {
        let (n_orders, n_kills) = sized((100_u64, 2), (2_000, 10));
        let cluster = Cluster::of_test_nodes("orders", &[RELAXED]);
        cluster.wait_for_text("service show orders", "order.placed.v1");
        let placed = |id: String| json!({ "type": "order.placed.v1", "key": id, "data": { "order_id": id, "cents": 1 } });
        cluster
            .publish_all("orders", (0..n_orders).map(|order| placed(order.to_string())))
            .unwrap();
        let callers = Callers { ports: NODES.map(|node| cluster.port(node)), n_repeats: 0.into() };
        let mut clicks = Vec::new();
        for round in 0..n_kills {
            let leader = cluster.leader();
            let orders = round * n_orders / n_kills..(round + 1) * n_orders / n_kills;
            clicks.extend(callers.click_twice(orders, cluster.pid(&leader)));
            cluster.run(&format!("chaos revive {leader}"));
        }
        let causes = causes(&cluster, n_orders);
        let n_repeats = callers.n_repeats.load(Ordering::Relaxed);
        let all = || clicks.iter().flat_map(|(order, pair)| pair.iter().map(move |it| (order, it)));
        let n_accepted = all().filter(|(_, (_, is_accepted))| *is_accepted).count();
        let n_wrong = all()
            .filter(|(order, (id, is_accepted))| *is_accepted != (causes[*order] == *id))
            .count();

        // All nodes forget whatever they have only in memory.
        cluster.run("down");
        cluster.run("up");
        let n_changed =
            clicks.iter().filter(|(order, pair)| callers.cancel(*order, 1) != pair[1]).count();
        println!(
            "{n_orders} double requests, half with one id and half with two; {n_kills} leaders killed; {n_repeats} \
             requests repeated; {n_accepted} accepted; {} rejected; {n_wrong} wrong; {n_changed} changed by a restart",
            all().count() - n_accepted,
        );
        assert_eq!((n_accepted as u64, n_wrong, n_changed), (n_orders / 2 * 3, 0, 0));
        assert!(n_repeats >= n_kills, "the kills have met no request");
    }
}
