//! The ways in which RabbitMQ returns, rejects and delays messages.
//!
//! Another program's part is played by the Python client pika. Unlike the client of the bridges, it
//! can send texts that are not UTF-8.

use std::cmp::Ordering;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::thread::sleep;

use serde_json::json;

use crate::brokers::bridges::{assert_kills_lose_nothing, assert_refusals_delay_nothing};
use crate::brokers::rejections::{assert_retries_work, retry};
use crate::brokers::route::*;
use crate::brokers::server::{Broker, Kind};
use crate::harness::*;

/// Runs lines of Python that have a `channel` to the broker, and returns their output.
#[track_caller]
fn with_channel(broker: &Broker, lines: &[&str]) -> String {
    let connect = "channel = pika.BlockingConnection(pika.URLParameters(sys.argv[1])).channel()";
    let program = format!("import pika, sys\n{connect}\n{}", lines.join("\n"));
    python("pika").args(["-c", &program, &broker.url]).text()
}

#[test]
#[ignore = "broker"]
fn nothing_is_lost_when_the_node_is_killed() {
    assert_kills_lose_nothing(Kind::RabbitMq);
}

#[test]
#[ignore = "broker"]
fn oversized_messages_and_a_missing_target_do_not_delay_other_messages() {
    assert_refusals_delay_nothing(Kind::RabbitMq);
}

#[test]
#[ignore = "broker"]
fn a_retry_maps_the_whole_originals_with_the_current_settings() {
    assert_retries_work(Kind::RabbitMq);
}

#[test]
#[ignore = "broker"]
fn a_rejected_message_is_kept_even_if_no_event_can_hold_it() {
    let broker = Broker::own(Kind::RabbitMq, "");
    with_channel(
        &broker,
        &[
            "channel.queue_declare('large', durable=True)",
            "channel.confirm_delivery()",
            r#"body = b'{"note": "' + b'a' * 3_000_000 + b'", "order": 7}'"#,
            "channel.basic_publish('', 'large', body, pika.BasicProperties(message_id='m7'))",
        ],
    );
    let settings = bridge("large", &broker.url, "read", "large", "orders");
    let mut node = Node::serving(&settings);
    node.bridge_becomes("large", json!({ "refused": 1 }));
    node.serve(&(settings + "payload_from = '/order'\n"));
    assert_eq!(retry(&node, "large"), json!([1, 1, 0]));
    let [order] = node.events("orders").try_into().unwrap();
    assert_eq!(json!([order["id"], order["data"]]), json!(["m7", 7]));
}

/// The registry is down, so the bridge stores nothing. The queue has the default limit of RabbitMQ 4.
#[test]
#[ignore = "broker"]
fn pauses_and_restarts_do_not_use_up_the_delivery_limit() {
    let broker = Broker::own(Kind::RabbitMq, "");
    with_channel(
        &broker,
        &[
            "quorum = {'x-queue-type': 'quorum', 'x-delivery-limit': 20}",
            "channel.queue_declare('in', durable=True, arguments=quorum)",
            "channel.confirm_delivery()",
            r"for number in range(30): channel.basic_publish('', 'in', b'\0\0\0\0\1%d' % number)",
        ],
    );
    let plain = bridge("in", &broker.url, "read", "in", "orders");
    let blocked = format!("{plain}registry.url = 'http://127.0.0.1:{}'\n", free_port());
    let mut node = Node::new();
    let wait_for_messages = |node: &Node| {
        let has_rejected = || node.try_run("topic show bridge.in.refused").is_ok();
        wait_until(PATIENCE, || node.run("bridge show in")["state"] == "failing" || has_rejected());
    };
    for _ in 0..12 {
        node.serve(&blocked);
        wait_for_messages(&node);
        node.run("bridge pause in");
        wait_until(PATIENCE, || {
            let print = "print(channel.queue_declare('in', passive=True).method.consumer_count)";
            with_channel(&broker, &[print]).trim() == "0"
        });
        node.run("bridge resume in");
        sleep(secs(2));
        wait_for_messages(&node);
    }
    node.serve(&plain);
    becomes(PATIENCE, 0, || queue_length(&broker, "in"));
    assert_eq!(retry(&node, "in"), json!([30, 30, 0]));
    becomes(PATIENCE, 30, || node.events("orders").len());
}

/// Each pause returns the messages that the broker has sent ahead, before most of them are stored.
#[test]
#[ignore = "broker"]
fn quick_pauses_keep_every_message_and_their_order() {
    let broker = Broker::own(Kind::RabbitMq, "");
    with_channel(
        &broker,
        &[
            "quorum = {'x-queue-type': 'quorum', 'x-delivery-limit': 6}",
            "quorum['x-single-active-consumer'] = True",
            "channel.queue_declare('in', durable=True, arguments=quorum)",
            "for number in range(20_000): channel.basic_publish('', 'in', b'%d' % number)",
            // The broker drops what it has not stored when the connection ends.
            "for _ in range(600):",
            "    if channel.queue_declare('in', passive=True).method.message_count == 20_000: break",
            "    channel.connection.sleep(0.1)",
        ],
    );
    becomes(PATIENCE, 20_000, || queue_length(&broker, "in"));
    let node = Node::serving(&bridge("in", &broker.url, "read", "in", "orders"));
    for round in 0..40 {
        node.run("bridge pause in");
        sleep(millis(200));
        node.run("bridge resume in");
        sleep(millis(round));
    }
    eventually(PATIENCE, || {
        let events = node.events("orders");
        let mut numbers = events.iter().map(|event| event["data"].as_u64().unwrap());
        // A message may be repeated, but none may come before an earlier one.
        let in_order = numbers.try_fold(0, |next, number| match number.cmp(&next) {
            Ordering::Less => Ok(next),
            Ordering::Equal => Ok(next + 1),
            Ordering::Greater => Err(format!("{number} came before {next}")),
        });
        if in_order? == 20_000 { Ok(()) } else { Err("some are missing".to_owned()) }
    });
}

/// The node that has failed to send the event is rarely the one that sends it.
#[test]
#[ignore = "broker"]
fn no_node_keeps_failing_after_an_outage() {
    let mut broker = Broker::own(Kind::RabbitMq, "");
    let settings = bridge("out", &broker.url, "write", "out", "orders") + "create = true\n";
    let cluster = Cluster::new(&[]);
    cluster.up("-n 3").env("TIDINGS_CONFIG", cluster.folder.write("bridges.toml", settings)).text();
    let shown = || {
        let bridge = cluster.run("bridge show out");
        json!([bridge["state"], bridge["lag"]])
    };
    broker.crash();
    cluster.publish_all("orders", [json!({ "type": "a.v1", "key": "k", "data": 1 })]).unwrap();
    becomes(PATIENCE, json!(["failing", 1]), shown);
    sleep(secs(5));
    broker.start();
    becomes(PATIENCE, json!(["running", 0]), shown);
}

/// RabbitMQ closes the channel for a message that it will never take.
#[test]
#[ignore = "broker"]
fn only_the_events_that_the_broker_never_takes_become_dead_letters() {
    let limits = "max_message_size = 65536\nframe_max = 8192\n";
    let broker = Broker::own(Kind::RabbitMq, limits);
    // "unbound" is as after a crash between the creation of an exchange and its binding, and
    // "chosen" is as an operator would bind a queue.
    with_channel(
        &broker,
        &[
            "for name in ('unbound', 'chosen'): channel.exchange_declare(name, 'topic', durable=True)",
            "quorum = {'x-queue-type': 'quorum', 'x-single-active-consumer': True}",
            "quorum['x-delivery-limit'] = 2**31 - 1",
            "channel.queue_declare('unbound', durable=True, arguments=quorum)",
            "for name in ('chosen', 'ids', 'ids-out'): channel.queue_declare(name, durable=True)",
            "channel.queue_bind('chosen', 'chosen', 'wanted')",
            "for id in ('', 'order 7'):",
            "    channel.basic_publish('', 'ids', b'{}', pika.BasicProperties(message_id=id))",
        ],
    );
    let creating = |name, direction, place, topic| {
        bridge(name, &broker.url, direction, place, topic) + "create = true\n"
    };
    let writers = ["large", "headers", "copy", "unbound", "chosen"];
    let settings = [
        writers.map(|name| creating(name, "write", name, name)).concat(),
        creating("back", "read", "copy", "back"),
        bridge("ids", &broker.url, "read", "ids", "ids"),
        creating("ids-out", "write", "ids-out", "ids"),
    ];
    let node = Node::serving(&settings.concat());
    let small = |key| json!({ "key": key });
    let text = |n_bytes| "a".repeat(n_bytes);
    let large = |key| json!({ "key": key, "data": text(100_000) });
    node.publish_fields("large", [large("k"), small("k"), large("b"), small("c")]);
    let with_header = |name, value| json!({ "key": "k", "headers": [[name, value]] });
    let too_long = [with_header("A".to_owned(), text(10_000)), with_header(text(300), text(1))];
    node.publish_fields("headers", too_long);
    node.publish_fields("headers", [small("k")]);
    let copies = json!([["CC", "boss@example.com"], ["BCC", "audit@example.com"]]);
    node.publish_fields("copy", [json!({ "key": "k", "headers": copies })]);
    node.publish_fields("unbound", [json!({})]);
    node.publish_fields("chosen", [small("other")]);

    let expected = json!({ "copied": 2, "refused": 2, "lag": 0, "state": "running", "last_error": "larger than" });
    node.bridge_becomes("large", expected);
    node.bridge_becomes("headers", json!({ "copied": 1, "refused": 2, "lag": 0 }));
    let copies = r#"["BCC","audit@example.com"],["CC","boss@example.com"]"#;
    wait_until(PATIENCE, || json!(node.events("back")).to_string().contains(copies));
    node.bridge_becomes("unbound", json!({ "copied": 1 }));
    // The quotation mark ends the text of the error.
    let unrouted = json!({ "copied": 0, "state": "failing", "last_error": "NO_ROUTE\"" });
    node.bridge_becomes("chosen", unrouted);
    node.bridge_becomes("ids-out", json!({ "copied": 2 }));
    let print_ids = "print([channel.basic_get('ids-out')[1].message_id for _ in range(2)])";
    assert_contains(&with_channel(&broker, &[print_ids]), "order 7");
}

fn queue_length(broker: &Broker, queue: &str) -> u64 {
    let print =
        format!("print(channel.queue_declare('{queue}', passive=True).method.message_count)");
    with_channel(broker, &[&print]).trim().parse().unwrap()
}

#[test]
#[ignore = "broker"]
fn bridges_route_by_type_write_to_queues_and_bind_their_own() {
    let broker = Broker::own(Kind::RabbitMq, "");
    with_channel(&broker, &["channel.queue_declare('jobs', durable=True)"]);
    let settings = [
        bridge("placed", &broker.url, "read", "placed", "placed"),
        "create = true\nbindings = ['*.order.placed in shop']\nkey_from = ['/customer']\n"
            .to_owned(),
        bridge("shop", &broker.url, "write", "shop", "orders"),
        "create = true\nrouting_key = 'eu.{type}'\nskip_unroutable = true\n".to_owned(),
        bridge("jobs", &broker.url, "write", "jobs", "orders") + "write_to = 'queue'\n",
        bridge("all", &broker.url, "write", "all", "orders") + "create = true\n",
    ];
    let node = Node::serving(&settings.concat());
    node.bridge_becomes("placed", json!({ "state": "running" }));
    let order = |kind| json!({ "type": kind, "key": "k", "data": { "customer": "ada" } });
    node.publish_all("orders", ["order.viewed.v1", "order.placed.v1"].map(order)).unwrap();

    node.bridge_becomes("shop", json!({ "copied": 1, "skipped": 1, "lag": 0, "last_error": null }));
    node.bridge_becomes("placed", json!({ "copied": 1 }));
    let [placed] = node.events("placed").try_into().unwrap();
    assert_eq!([&placed["type"], &placed["key"]], ["order.placed.v1", "ada"]);
    assert_contains(&placed["headers"].to_string(), r#"["amqp-routing-key","eu.order.placed"]"#);
    node.bridge_becomes("jobs", json!({ "copied": 2 }));
    let print_types = "print([channel.basic_get('jobs')[1].type for _ in range(2)])";
    assert_contains(
        &with_channel(&broker, &[print_types]),
        "['order.viewed.v1', 'order.placed.v1']",
    );

    eventually(PATIENCE, || {
        node.publish_all("orders", ["order.viewed.v1"; 10].map(order)).unwrap();
        let status = node.status().to_string();
        if status.contains("Nobody reads the queue all") { Ok(()) } else { Err(status) }
    });
}

/// The missing registry keeps the bridge from reading its socket, which also carries the broker's heartbeats.
#[test]
#[ignore = "broker"]
fn large_messages_wait_at_the_broker_while_the_registry_is_down() {
    let broker = Broker::own(Kind::RabbitMq, "");
    with_channel(
        &broker,
        &[
            r#"record = b'\0\0\0\0\1"' + b'a' * 500_000 + b'"'"#,
            "channel.queue_declare('large', durable=True)",
            "channel.confirm_delivery()",
            "for _ in range(60): channel.basic_publish('', 'large', record)",
        ],
    );
    let port = free_port();
    let registry = format!("registry.url = 'http://127.0.0.1:{port}'\n");
    let node = Node::serving(&(bridge("large", &broker.url, "read", "large", "large") + &registry));
    node.bridge_becomes("large", json!({ "state": "failing" }));
    sleep(secs(15));
    let (mut request, _) = TcpListener::bind(("127.0.0.1", port)).unwrap().accept().unwrap();
    assert!(request.read(&mut [0; 4_096]).unwrap() > 0);
    let schema = r#"{"schemaType": "JSON", "schema": "{}"}"#;
    write!(request, "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{schema}", schema.len()).unwrap();
    node.bridge_becomes("large", json!({ "copied": 60, "repeated": 0 }));
    assert_eq!(node.run("topic show large")["end"], 60);
}

#[test]
#[ignore = "broker"]
fn an_alarm_and_a_full_queue_cause_no_flood_of_copies() {
    let broker = Broker::own(Kind::RabbitMq, "");
    with_channel(
        &broker,
        &[
            "channel.exchange_declare('both', 'fanout', durable=True)",
            "limit = {'x-max-length': 0, 'x-overflow': 'reject-publish'}",
            "channel.queue_declare('full', durable=True, arguments=limit)",
            "channel.queue_declare('healthy', durable=True)",
            "for queue in ('full', 'healthy'): channel.queue_bind(queue, 'both')",
        ],
    );
    let settings = bridge("both", &broker.url, "write", "both", "both")
        + &bridge("out", &broker.url, "write", "out", "out")
        + "create = true\n";
    let node = Node::serving(&settings);
    node.publish_fields("both", [json!({ "key": "k" })]);
    node.bridge_becomes("both", json!({ "last_error": "a queue is full" }));
    sleep(secs(8));
    assert!(queue_length(&broker, "healthy") <= 2);
    with_channel(&broker, &["channel.queue_unbind('full', 'both')"]);
    node.bridge_becomes("both", json!({ "copied": 1 }));

    broker.evaluate("vm_memory_monitor:set_vm_memory_high_watermark(0.0).");
    let events: [_; 40] = std::array::from_fn(|key| json!({ "key": key.to_string() }));
    node.publish_fields("out", events);
    node.bridge_becomes("out", json!({ "state": "failing", "last_error": "blocks publishers" }));
    sleep(secs(15));
    broker.evaluate("vm_memory_monitor:set_vm_memory_high_watermark(0.6).");
    node.bridge_becomes("out", json!({ "copied": 40, "state": "running" }));
    becomes(PATIENCE, 40, || queue_length(&broker, "out"));
}

/// The queue is bound in the middle of a batch, again and again.
#[test]
#[ignore = "broker"]
fn later_events_of_a_key_do_not_overtake_the_events_that_were_returned() {
    let broker = Broker::any(Kind::RabbitMq);
    let route = Route::filled_with(broker, 20_000);
    let mut node = Node::serving(&route.bridge_in());
    wait_until(secs(180), || n_read(&node) >= route.n_messages);
    route.broker.fill(&route.target, 0);
    let out = format!("out = '{}'", route.target);
    with_channel(&route.broker, &[&out, "channel.queue_unbind(out, out, '#')"]);
    node.spawn(node.with_settings(tidings("serve --quiet"), &route.bridges()));
    with_channel(
        &route.broker,
        &[
            &out,
            "for _ in range(2000):",
            "    if channel.queue_declare(out, passive=True).method.message_count > 5000: break",
            "    channel.queue_unbind(out, out, '#')",
            "    channel.queue_bind(out, out, '#')",
        ],
    );
    assert_contains(&node.run("bridge show out").to_string(), "no queue takes it");
    route.assert_copied(&node, DUPLICATES_PER_FAULT);
}

/// The client of the bridges ends its connection if a text is not UTF-8. The queue drops a message
/// that has returned 20 times.
#[test]
#[ignore = "broker"]
fn an_unreadable_message_costs_no_other_message() {
    let route = Route::new(Broker::any(Kind::RabbitMq));
    route.broker.fill(&route.source, 0);
    let unreadable = r"pika.BasicProperties(content_type=b'\xff')";
    let publish = format!("channel.basic_publish('{}', '', b'', {unreadable})", route.source);
    with_channel(&route.broker, &["channel.confirm_delivery()", &publish]);
    route.broker.fill(&route.source, route.n_messages);
    route.assert_copied(&Node::serving(&route.bridges()), DUPLICATES_PER_FAULT);
}

/// RabbitMQ returns messages for which no queue is bound, and rejects messages for a full queue.
#[test]
#[ignore = "broker"]
fn events_that_the_broker_does_not_store_do_not_count_as_copied() {
    let broker = Broker::any(Kind::RabbitMq);
    let route = Route::filled_with(broker, 20_000);
    with_channel(
        &route.broker,
        &[
            &format!("out, full = '{0}', '{0}-full'", route.target),
            "channel.exchange_declare(out, 'topic', durable=True)",
            "limit = {'x-max-length': 0, 'x-overflow': 'reject-publish'}",
            "channel.queue_declare(full, durable=True, arguments=limit)",
            "for key in range(0, 500, 2): channel.queue_bind(full, out, f'k{key}')",
        ],
    );
    let node = Node::serving(&route.bridges());
    route.wait_for_progress(&node, n_read);
    wait_until(PATIENCE, || node.run("bridge show out")["last_error"].is_string());
    // No later attempt may count an event either.
    sleep(secs(5));
    let bridge = node.run("bridge show out");
    assert!(bridge["copied"] == 0 && bridge["last_error"].is_string(), "{bridge}");
}

/// A queue that recovers answers only after the bridge has given up. That subscription must not
/// stay the active subscription.
#[test]
#[ignore = "broker"]
fn a_queue_that_answers_late_is_read() {
    let broker = Broker::own(Kind::RabbitMq, "");
    let route = Route::filled_with(broker, 20_000);
    route.broker.evaluate(&format!("sys:suspend('%2F_{}').", route.source));
    let node = Node::serving(&route.bridges());
    sleep(secs(12));
    route.broker.evaluate(&format!("sys:resume('%2F_{}').", route.source));
    route.wait_for_progress(&node, n_read);
    route.assert_copied(&node, DUPLICATES_PER_FAULT);
}
