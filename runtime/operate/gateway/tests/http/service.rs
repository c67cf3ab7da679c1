//! A consumer without runs, so that each fault of an ack is the error of its report.

use serde_json::{Value, json};

use crate::common::{Answer, Served};

/// The client of one group.
pub(crate) struct Service<'a> {
    node: &'a Served,
    path: String,
    body: Value,
}

/// A leased event.
pub(crate) struct Leased<'a> {
    node: &'a Served,
    pub(crate) report_path: String,
    pub(crate) event: Value,
}

impl<'a> Service<'a> {
    /// Creates the group with its topics.
    #[track_caller]
    pub(crate) fn start(node: &'a Served, group: &str, plan: &Value) -> Self {
        let body =
            json!({"client": {"id": group}, "plan": plan, "wait_ms": 0, "lease_ms": 600_000});
        let mut service = Self { node, path: format!("/v1/services/{group}"), body };
        assert_eq!(service.request(1)["events"], json!([]));
        service.body["wait_ms"] = 30_000.into();
        service
    }

    /// Waits for some events.
    #[track_caller]
    pub(crate) fn lease_up_to(&self, n_events_max: usize) -> Vec<Leased<'a>> {
        let lease = self.request(n_events_max);
        assert_ne!(lease["events"], json!([]), "no event has come");
        let leased = |event: &Value| Leased {
            node: self.node,
            report_path: format!("{}/report", self.path),
            event: event.clone(),
        };
        lease["events"].as_array().unwrap().iter().map(leased).collect()
    }

    /// Waits for one event.
    #[track_caller]
    pub(crate) fn lease(&self) -> Leased<'a> {
        self.lease_up_to(1).remove(0)
    }

    #[track_caller]
    fn request(&self, n_events_max: usize) -> Value {
        let mut body = self.body.clone();
        body["max_events"] = n_events_max.into();
        let answer = self.node.post(&format!("{}/lease", self.path), &body.to_string());
        assert_eq!(answer.status, 200, "{}", answer.text());
        answer.json()
    }
}

impl Leased<'_> {
    /// The outcome of this event with these fields, which is an ack unless they say otherwise.
    pub(crate) fn outcome(&self, mut fields: Value) -> Value {
        if fields["outcome"].is_null() {
            fields["outcome"] = "ack".into();
        }
        fields["token"] = self.event["token"].clone();
        fields
    }

    pub(crate) fn try_report(&self, fields: Value) -> Answer {
        self.node.post(&self.report_path, &json!({"outcomes": [self.outcome(fields)]}).to_string())
    }

    #[track_caller]
    pub(crate) fn report(&self, fields: Value) -> Value {
        let answer = self.try_report(fields);
        assert_eq!(answer.status, 200, "{}", answer.text());
        answer.json()
    }
}

/// The plan of a service without state that handles `a.v1` from a topic.
pub(crate) fn stateless(topic: &str) -> Value {
    json!({"handlers": [{"topic": topic, "type": "a.v1"}]})
}

/// The plan of a stateful service that handles `a.v1` from `users`, and the answers to requests of that type.
pub(crate) fn stateful() -> Value {
    let handlers = json!([{"topic": "users", "type": "a.v1"}, {"type": "tidings.answers.a.v1"}]);
    json!({"state_version": 1, "handlers": handlers})
}

/// One field of each item of a list.
pub(crate) fn column(list: &Value, field: &str) -> Value {
    list.as_array().unwrap().iter().map(|item| item[field].clone()).collect()
}
