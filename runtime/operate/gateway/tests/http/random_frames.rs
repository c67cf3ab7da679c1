//! Fuzzes a node with sequences of native frames, which reach code that `tests/fuzz` cannot.
//!
//! The frames are well-formed, but come in any order, with odd values and with stale or forged tokens. A panic in the
//! lease table aborts the process. Afterwards, an honest client must still get its events.

use serde_json::{Value, json};
use tidings_types::seam::{Rng, SplitMix};

use crate::common::{Served, pause};
use crate::leases::{LEASE, REPORT, publish, report, wait_for_group};
use crate::served;
use crate::socket_client::{Socket, native};

const N_FRAMES: usize = 300;
/// The outcomes that need no further field. Acks are the most varied, so they are drawn more often.
const OUTCOMES: &str = "ack ack ack ack retry dead_letter skip timeout undecodable unstorable \
    unreadable_state unavailable step_retry step_failed no_capacity checkpoint release overdue";
const TOKEN_ALPHABET: &[u8] = b"ABCXYZabcxyz0189-_";

struct Fuzzer {
    rng: SplitMix,
    socket: Socket,
    last_id: usize,
    /// Every token that the node has pushed, oldest first.
    tokens: Vec<String>,
    n_accepted_reports: usize,
}

impl Fuzzer {
    fn index(&mut self, len: usize) -> usize {
        self.rng.below(len as u64) as usize
    }

    fn one_of(&mut self, choices: &Value) -> Value {
        choices[self.index(choices.as_array().unwrap().len())].clone()
    }

    /// One of the latest tokens, which sometimes has a wrong character.
    fn token(&mut self) -> String {
        let age = self.index(4);
        let mut token = self.tokens.iter().rev().nth(age).cloned().unwrap_or_default().into_bytes();
        if !token.is_empty() && self.index(8) == 0 {
            let idx = self.index(token.len());
            token[idx] = TOKEN_ALPHABET[self.index(TOKEN_ALPHABET.len())];
        }
        String::from_utf8(token).unwrap()
    }

    fn outcome(&mut self) -> Value {
        let kinds = OUTCOMES.split_whitespace().collect();
        let mut outcome = json!({"token": self.token(), "outcome": self.one_of(&kinds)});
        let number = self.one_of(&json!([0, 1, u32::MAX, u64::MAX]));
        let name = self.one_of(&json!(["a", "", "tidings.run"])).as_str().unwrap().to_owned();
        let fields = json!([
            {},
            {},
            {"error": name},
            {"duration_us": number},
            {"state": number},
            {"delete_state": true},
            {"expire_in_ms": number},
            {"timers": {&name: number}},
            {"cancel_timers": [name]},
            {"maps": {&name: {"set": {&name: number}, "remove": ["a"]}}},
            {"emit": [{"topic": "mails", "type": name, "data": number}]},
            {"reply": number},
            {"reply_later": {"within_ms": number}},
            {"ticket_replies": [{"ticket": name, "reply": number}]},
            {"dead_letters": [{"id": name, "type": "a.v1", "error": name}]},
            {"unreached_steps": [name]},
        ]);
        for (field, value) in self.one_of(&fields).as_object().unwrap() {
            outcome[field] = value.clone();
        }
        outcome
    }

    fn send_random_frame(&mut self) {
        let number = self.one_of(&json!([0, 1, 2, u16::MAX, u64::MAX]));
        match self.index(12) {
            0 => self.subscribe(),
            1..=3 => {
                let key = self.index(50).to_string();
                self.call("publish", &json!({"type": "a.v1", "key": key, "data": number}));
            }
            4 => {
                let request = json!({"token": self.token(), "from_step": number});
                self.call("open_steps", &request);
            }
            5 => {
                let name = self.one_of(&json!(["a", "b", ""]));
                let step =
                    json!({"name": name, "result": 1, "started_ms": number, "duration_ms": 1});
                let request = json!({"token": self.token(), "step": step});
                self.call("record_step", &request);
            }
            6 => {
                let request = json!({"running": [{"token": self.token(), "for_ms": number}]});
                self.call("report", &request);
            }
            _ => {
                let outcomes: Value = (0..=self.index(2)).map(|_| self.outcome()).collect();
                let status = self.call("report", &json!({"outcomes": outcomes}));
                self.n_accepted_reports += usize::from(status == 200);
            }
        }
    }

    /// Replaces the subscription, without waiting for a response.
    fn subscribe(&mut self) {
        let holding: Value =
            (0..self.index(3).min(self.tokens.len())).map(|_| self.token()).collect();
        let mut request = lease_request("fuzzer");
        request["holding"] = holding;
        request["sequence"] = self.last_id.into();
        self.send("subscribe", &request);
    }

    fn send(&mut self, op: &str, body: &Value) {
        self.last_id += 1;
        let name = if op == "publish" { "users" } else { "mail" };
        self.socket.send(&native(self.last_id, op, name, &body.to_string()));
    }

    /// Sends a frame, and returns the status of its response.
    fn call(&mut self, op: &str, body: &Value) -> u64 {
        self.send(op, body);
        loop {
            let message = self.socket.read();
            assert_ne!(message.head["status"], 500, "{op} {body}: {}", message.body);
            for event in message.body["events"].as_array().into_iter().flatten() {
                self.tokens.push(event["token"].as_str().unwrap().to_owned());
            }
            if message.head["id"] == self.last_id {
                return message.head["status"].as_u64().unwrap();
            }
        }
    }
}

fn lease_request(client: &str) -> Value {
    json!({
        "client": {"id": client},
        "topics": ["users"],
        "plan": {"workers": 4, "state_version": 1},
        "max_events": 8,
        "wait_ms": 100,
        "lease_ms": 600_000,
    })
}

/// Acknowledges whatever comes, until it gets an event of this key.
fn handle_until(node: &Served, key: &str) {
    let handles_key = || {
        let grant = node.post(LEASE, &lease_request("honest").to_string()).json();
        let events = grant["events"].as_array().cloned().unwrap_or_default();
        for event in &events {
            node.post(REPORT, &report(event["token"].as_str().unwrap(), json!({"outcome": "ack"})));
        }
        events.iter().any(|event| event["key"] == key)
    };
    assert!((0..600).any(|_| handles_key() || pause()), "the key {key} is stuck");
}

fn fuzz(seed: u64) {
    let node = served();
    publish(&node, &["ann", "bob"]);
    let socket = Socket::open(&node, "");
    let mut fuzzer = Fuzzer {
        rng: SplitMix::new(seed),
        socket,
        last_id: 1,
        tokens: Vec::new(),
        n_accepted_reports: 0,
    };
    fuzzer.subscribe();
    wait_for_group(&node, "workers", &json!(4));
    for _ in 0..N_FRAMES {
        fuzzer.send_random_frame();
    }
    // A slow machine pushes fewer events, but the frames must have reached the lease table.
    for _ in 0..100 * N_FRAMES {
        if fuzzer.n_accepted_reports >= 10 {
            break;
        }
        fuzzer.send_random_frame();
    }
    assert!(fuzzer.n_accepted_reports >= 10, "seed {seed} has accepted too few reports");
    assert_eq!(node.post("/v1/clients/fuzzer", r#"{"state":"stopped"}"#).status, 200);
    drop(fuzzer);
    publish(&node, &["last"]);
    handle_until(&node, "last");
}

#[test]
#[ignore = "takes seconds"]
fn random_frames_leave_the_service_working() {
    fuzz(0);
}

mod slow {
    #[test]
    #[ignore = "slow"]
    fn more_random_frames_leave_the_service_working() {
        (1..40).for_each(super::fuzz);
    }
}
