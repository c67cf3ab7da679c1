//! A key's history commits with its ack, and its watchers get it as server-sent events at any node.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use serde_json::{Value, json};
use tidings_types::limits::CHANGE_BYTES_MAX;

use crate::common::Served;
use crate::leases::{publish, wait_for_group};
use crate::served;
use crate::service::{Service, column, stateful};

const STATE: &str = "/v1/services/mail/state";

/// Lets the key `ann` handle an event that appends these changes, and stores the last one as its state.
fn append(node: &Served, mail: &Service<'_>, changes: &[Value]) {
    publish(node, &["ann"]);
    mail.lease().report(json!({"state": changes.last(), "history": {"changes": changes}}));
    wait_for_group(node, "lag", &json!(0));
}

struct Stream(BufReader<TcpStream>);

impl Stream {
    fn open(node: &Served, last_id: &str) -> Self {
        let mut stream = node.connect();
        let host = stream.peer_addr().unwrap();
        // With HTTP/1.0, the body has no chunks.
        write!(
            stream,
            "GET {STATE}/watch?key=ann HTTP/1.0\r\nhost: {host}\r\nlast-event-id: {last_id}\r\n\r\n"
        )
        .unwrap();
        Self(BufReader::new(stream))
    }

    /// The name, the ID and the data of the next event.
    fn next(&mut self) -> (String, String, Value) {
        let mut field = |name: &str| {
            let mut lines = (&mut self.0).lines().take(100).map(Result::unwrap);
            lines.find_map(|line| Some(line.strip_prefix(name)?.to_owned())).unwrap()
        };
        (field("event: "), field("id: "), serde_json::from_str(&field("data: ")).unwrap())
    }

    fn next_number(&mut self) -> (String, Value) {
        let (name, _, data) = self.next();
        (name, data["number"].clone())
    }
}

#[test]
fn changes_are_paged_and_share_the_state_of_their_ack() {
    let node = served();
    let mail = Service::start(&node, "mail", &stateful());
    append(&node, &mail, &[json!(null), json!("b")]);
    append(&node, &mail, &[json!({"c": 3})]);
    let page = node.get(&format!("{STATE}/history?key=ann&reverse=true&limit=2")).json();
    assert_eq!(column(&page["changes"], "value"), json!([{"c": 3}, "b"]));
    assert_eq!([&page["more"], &page["history"]], [&json!(true), &json!({"first": 1, "last": 3})]);
    let page = node.get(&format!("{STATE}/history?key=ann&before=2")).json();
    assert_eq!(page["changes"][0].get("value"), Some(&json!(null)));
    assert_eq!(node.get(&format!("{STATE}/history/1?key=ann")).json()["state"]["value"], "b");
    assert_eq!(node.get(&format!("{STATE}/history/4?key=ann")).status, 404);
    let shown = node.get(&format!("{STATE}?key=ann")).json();
    assert_eq!([&shown["history"]["last"], &shown["maps"]], [&json!(3), &json!(null)]);
    for query in
        ["watch?key=ann&after=x", "updates?key=ann&after=1-2", "history/x?key=ann", "history?key="]
    {
        assert!((400..500).contains(&node.get(&format!("{STATE}/{query}")).status), "{query}");
    }
}

#[test]
fn a_stream_resumes_at_another_node_from_its_last_event_id() {
    let nodes = Served::start_cluster();
    let mail = Service::start(&nodes[0], "mail", &stateful());
    let mut first = Stream::open(&nodes[1], "");
    assert_eq!(first.next_number(), ("state".to_owned(), json!(0)));
    append(&nodes[0], &mail, &[json!("a"), json!("b")]);
    let (name, id, data) = first.next();
    assert_eq!((name.as_str(), &data["change"]["value"]), ("change", &json!("a")));

    let mut second = Stream::open(&nodes[2], &id);
    assert_eq!(second.next_number(), ("change".to_owned(), json!(2)));
    assert_eq!(second.next_number(), ("state".to_owned(), json!(2)));
    let edit = nodes[0].ask(
        "PUT",
        &format!("{STATE}?key=ann"),
        "content-type: application/json\r\n",
        "{\"state\": [1,\r\n2]}",
    );
    assert_eq!(edit.status, 200);
    assert_eq!(second.next().2["state"]["value"], json!([1, 2]));
    assert_eq!(nodes[0].ask("DELETE", &format!("{STATE}?key=ann"), "", "").status, 200);
    assert_eq!(second.next_number(), ("reset".to_owned(), json!(0)));
}

/// The changes are far larger than the buffers of the connection.
#[test]
fn a_watcher_that_reads_nothing_delays_nobody_and_then_misses_nothing() {
    let node = served();
    let mail = Service::start(&node, "mail", &stateful());
    let [mut slow, mut fast] = [(); 2].map(|()| Stream::open(&node, ""));
    assert_eq!([slow.next().0, fast.next().0], ["state", "state"]);
    let changes_of = |stream: &mut Stream, n_changes| {
        let events =
            std::iter::repeat_with(|| stream.next_number()).filter(|(name, _)| name == "change");
        Vec::from_iter(events.take(n_changes).map(|(_, number)| number.as_u64().unwrap()))
    };
    let large = json!("x".repeat(CHANGE_BYTES_MAX - 2));
    for round in 0..30 {
        append(&node, &mail, &vec![large.clone(); 5]);
        assert_eq!(changes_of(&mut fast, 5), Vec::from_iter(round * 5 + 1..=round * 5 + 5));
    }
    assert_eq!(changes_of(&mut slow, 150), Vec::from_iter(1..=150));
}
