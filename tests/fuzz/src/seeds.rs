//! Real inputs for each target. The current code makes them, so they always have the current formats.

use std::collections::BTreeMap;

use bytes::Bytes;
use tidings_log::{Disk, MemoryDisk};
use tidings_replica::Input;
use tidings_types::ask::answers_type;
use tidings_types::id::{GroupId, NodeId, TopicId, TypeHash};
use tidings_types::layout::ask::{NewAsk, QueuedRequest, QueuedRequests};
use tidings_types::layout::command::Command;
use tidings_types::layout::entries::{EntryWrites, MapEntry, Revision};
use tidings_types::layout::entry::{EntryBuilder, SectionKind};
use tidings_types::layout::key_transactions::{
    KeyTransaction, KeyTransactions, RowWrite, SettledEvent,
};
use tidings_types::layout::reply::{Reply, ReplyBody};
use tidings_types::layout::row::Row;
use tidings_types::name::GroupName;
use tidings_types::offset::{GroupEpoch, LogIndex, Offset, TopicOffset};
use tidings_types::priority::Priority;
use tidings_types::ticket::Ticket;

use super::node::{Node, directory, sections};
use super::split::joined;
use super::{index, instance, port};

/// The inputs of each target, by their names.
#[derive(Default)]
pub struct Seeds(pub BTreeMap<&'static str, BTreeMap<String, Vec<u8>>>);

impl Seeds {
    pub fn make() -> Self {
        let mut seeds = Self::default();
        http(&mut seeds);
        entries(&mut seeds);
        key_transactions(&mut seeds);
        messages(&mut seeds);
        files(&mut seeds);
        for (name, bytes) in instance::seeds() {
            seeds.put("instance", name, &bytes);
        }
        for (name, bytes) in port::seeds() {
            seeds.put("port", name, &bytes);
        }
        seeds
    }

    fn put(&mut self, target: &'static str, name: &str, bytes: &[u8]) {
        self.0.entry(target).or_default().insert(name.to_owned(), bytes.to_vec());
    }
}

fn http(seeds: &mut Seeds) {
    let whole = r#"{"id":"e-1","type":"user.signed_up.v1","key":"u\"1","time":"2026-01-02T03:04:05.678Z","headers":[["trace","abc"],["b",""]],"data":{"x":[1,2.50],"ü":null},"offset":7}"#;
    let small = r#"{"type":"a.v1","data":1}"#;
    let bad = r#"{"type":"a.v1","key":"a\u0007","time":"1969-12-31T23:59:59Z","data":{}}"#;
    for (name, event) in [("whole", whole), ("small", small), ("bad", bad)] {
        seeds.put("http_event", name, event.as_bytes());
        seeds.put("ndjson", name, format!("{event}\n").as_bytes());
    }
    seeds.put("socket", "cancel", br#"{"cancel":7}"#);
    seeds.put("socket", "read", br#"{"id":1,"method":"GET","path":"/v1/topics?a=b"}"#);
    let head = r#"{"id":7,"path":"/v1/clients/a","headers":{"a":"b"},"lazy":true}"#;
    seeds.put("socket", "request", format!("{head}\n{{}}\n").as_bytes());
    let token = "AQ0_".repeat(20);
    seeds.put("socket", "token", token.as_bytes());
    let head =
        r#"{"id":1,"op":"publish","topic":"a","batch":true,"traceparent":"t","tracestate":"s"}"#;
    seeds.put("socket", "publish", format!("{head}\n{small}\n{whole}").as_bytes());
    for (op, body) in [
        (
            "subscribe",
            r#"{"client":{"id":"a"},"sequence":1,"holding":["TOKEN"],"plan":{"workers":2,"handlers":[{"topic":"a.*","max_silence_ms":9,"retry":{"first_ms":1}}]}}"#,
        ),
        (
            "report",
            r#"{"outcomes":[{"token":"TOKEN","outcome":"ack","state":1}],"running":[{"token":"TOKEN","for_ms":1}]}"#,
        ),
        ("open_steps", r#"{"token":"TOKEN","from_step":1}"#),
        (
            "record_step",
            r#"{"token":"TOKEN","step":{"name":"a","input_hash":"00000000000000ff","started_ms":1,"duration_ms":2}}"#,
        ),
    ] {
        let head = format!(r#"{{"id":1,"op":"{op}","service":"mail","lazy":true}}"#);
        seeds.put("socket", op, format!("{head}\n{}", body.replace("TOKEN", &token)).as_bytes());
    }
    seeds.put("ndjson", "lines", format!("{small}\r\n\n{whole}\n {small}\n").as_bytes());
    seeds.put("ndjson", "one_bad", format!("{small}\n{bad}\n{{\"type\":\n").as_bytes());
    for name in ["users", "orders.eu", "x-1_2.y", "a..b", "../x", "Users"] {
        seeds.put("names", &name.replace(['/', '.'], "_"), name.as_bytes());
    }
}

fn entries(seeds: &mut Seeds) {
    let mut all = Vec::new();
    let mut together = EntryBuilder::with_capacity(256);
    for (number, (kind, body)) in sections().iter().enumerate() {
        let mut builder = EntryBuilder::with_capacity(256);
        builder.push(*kind, body);
        together.push(*kind, body);
        let data = builder.finish(NodeId::new(1), 5 + number as u64, 5);
        seeds.put("entry", &format!("{number}"), &data);
        if *kind == SectionKind::Command {
            seeds.put("command", &format!("{number}"), body);
        }
        all.push(data);
    }
    let together = together.finish(NodeId::new(1), 5, 5);
    seeds.put("entry", "together", &together);
    seeds.put("apply", "together", &joined(&[&together]));
    let all: Vec<&[u8]> = all.iter().map(|data| data.as_ref()).collect();
    seeds.put("apply", "one_by_one", &joined(&all));
    seeds.put("apply", "begin", &joined(&all[..4]));
    let purge = Command::Purge { index: LogIndex::new(3) };
    seeds.put("command", "purge", &purge.encode());
    let mut frames = Vec::new();
    for (number, data) in all.iter().enumerate() {
        let index = u16::try_from(number + 1).expect("it is small").to_le_bytes();
        // An entry of term 1 with the highest possible durable mark.
        let mut part = vec![0, 0, 0, 1, index[0], index[1], 0, 0, 0, 0];
        part.extend(*data);
        frames.push(part);
    }
    let vote = [&[0, 1, 0, 1, 14, 0, 0, 0, 0, 0][..], &[1, 0, 0, 0, 0, 0, 0, 0]].concat();
    frames.push(vote);
    frames.push(vec![0, 4, 0, 1, 14, 0, 255, 15, 0, 0]);
    let frames: Vec<&[u8]> = frames.iter().map(Vec::as_slice).collect();
    seeds.put("frame", "entries", &joined(&frames));
    seeds.put("frame", "torn", &joined(&[frames[0], b"\x01garbage", frames[1]]));
    seeds.put("frame", "purge", &joined(&[frames[0], &[0, 2, 0, 1, 1, 0, 0, 0, 0, 0]]));
    let reset = [&[0, 3, 0, 1, 1, 0, 0, 0, 0, 0][..], &[7; 8]].concat();
    seeds.put("frame", "reset", &joined(&[frames[0], &reset]));
}

/// A handler call that writes entries, asks, takes a ticket, and answers it.
fn key_transactions(seeds: &mut Seeds) {
    let key = b"user-1";
    let position = TopicOffset::new(TopicId::new(1), Offset::new(0));
    let group = GroupName::new("mails").expect("it is good");

    let mut writes = EntryWrites::default();
    writes.set("open", "a".to_owned(), Some(MapEntry { version: 1, json: "{}".into() }));
    writes.set("open", "b".to_owned(), None);
    let row = Row { revision: Some(Revision { number: 1, digest: 2 }), ..Row::default() };
    let write = RowWrite::with_entries(key, &Bytes::new(), row.encode(), &writes, &[]);

    let request = QueuedRequest { key: "k".into(), headers: Bytes::new(), payload: "1".into() };
    let queued = QueuedRequests {
        topic: TopicId::new(2),
        group: group.clone(),
        kind: "a.v1".to_owned(),
        requests: vec![request],
    };
    let ask = NewAsk {
        number: 1,
        n_requests: 1,
        deadline_ms: 9_000,
        origin: None,
        priority: Priority::Normal,
        context: b"7",
        id: "ask-1",
        kind: &answers_type("a.v1"),
        key,
        headers: &[],
        queued: &[queued],
    }
    .section();

    let ticket = Ticket { position, identity: 7, cell: 0, deadline_ms: Some(9_000) };
    let later = Reply::Later { ticket, groups: vec![group] };
    let answer = Reply::ToTicket { ticket, body: ReplyBody::Json("true".into()) };
    let [later, answer] = [later, answer].map(|reply| reply.section(key).expect("it is small"));

    let transaction = KeyTransaction {
        key: Bytes::from_static(key),
        events: vec![SettledEvent::handled(position, TypeHash::default())],
        write: Some(write.expect("it keeps the limits")),
        emitted: vec![ask, later, answer],
    };
    let section = KeyTransactions {
        group: GroupId::new(1),
        epoch: GroupEpoch::new(2),
        transactions: vec![transaction],
    };
    let mut builder = EntryBuilder::with_capacity(256);
    builder.push(SectionKind::KeyTransactions, &section.encode());
    seeds.put("entry", "key_transactions", &builder.finish(NodeId::new(1), 5, 5));
}

/// Three replicas elect a leader and commit; their messages are the seeds.
fn messages(seeds: &mut Seeds) {
    let open = |node| Node::open(&MemoryDisk::new(), node, &[1, 2, 3]).expect("it is fresh");
    let mut nodes = [open(1), open(2), open(3)];
    let mut heard = [const { Vec::new() }; 3];
    let mut n_kinds = [0; 256];
    let mut left = sections();
    for round in 0..400 {
        for from in 0..3 {
            nodes[from].tick();
            for (to, bytes) in std::mem::take(&mut nodes[from].sent) {
                let to = to.get() as usize - 1;
                let from = from as u32 + 1;
                let kind = usize::from(bytes[1]);
                n_kinds[kind] += 1;
                if n_kinds[kind] <= 3 {
                    seeds.put("wire", &format!("{kind}_{}", n_kinds[kind]), &bytes);
                }
                // Heartbeats are numerous and nearly identical.
                let is_new = !matches!(bytes[1], 7 | 8) || n_kinds[kind] % 16 == 0;
                if is_new && heard[to].len() < 48 && bytes.len() < 1_024 {
                    let tick = if heard[to].len() % 4 == 0 { 4 } else { 0 };
                    let from_last = u8::from((to + 2) % 3 + 1 == from as usize);
                    heard[to].push([&[tick | from_last][..], &bytes].concat());
                }
                nodes[to].turn(Input::Message { from: NodeId::new(from), bytes });
            }
        }
        if round % 8 == 0 && !left.is_empty() {
            let (kind, body) = left.remove(0);
            nodes.iter_mut().for_each(|node| node.propose(kind, body.clone()));
        }
    }
    for (node, heard) in heard.iter().enumerate() {
        let parts: Vec<&[u8]> = heard.iter().map(Vec::as_slice).collect();
        seeds.put("replica", &format!("begin_{node}"), &joined(&parts[..parts.len().min(8)]));
        seeds.put("replica", &format!("all_{node}"), &joined(&parts));
    }
}

fn files(seeds: &mut Seeds) {
    let disk = directory();
    let names = disk.list("ckpt/0").expect("a disk without faults");
    for name in names.into_iter().filter(|name| name.ends_with(".ckpt")) {
        let bytes = disk.bytes(&format!("ckpt/0/{name}")).expect("it is there");
        seeds.put("checkpoint", &name, &[&[0][..], &bytes].concat());
        let state = &bytes[64..];
        let length = u64::from_le_bytes(bytes[40..48].try_into().expect("eight bytes"));
        let (_, state) = state.split_at(length as usize);
        let length = u64::from_le_bytes(bytes[48..56].try_into().expect("eight bytes"));
        seeds.put("command", "state", &state[..length as usize]);
    }
    let index = disk.bytes(index::FILE).expect("a closed segment has one");
    seeds.put("index", "whole", &[&[0][..], &index].concat());
    seeds.put("index", "rotten", &[&[1][..], &index].concat());
}
