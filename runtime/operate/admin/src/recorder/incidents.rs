//! The newest incidents that this process has noticed, and one list for several nodes.

use std::collections::{BTreeMap, VecDeque};

use jiff::Timestamp;
use parking_lot::Mutex;
use tidings_actors::telemetry::incidents::IncidentKind;
use tidings_api::{IncidentInfo, time_text};
use tidings_types::erasure::{ERASED_TEXT, quotes_erased};
use tidings_types::layout::acks::cut_message;

const INCIDENTS_MAX: usize = 200;
/// The time within which a repeated incident is noted once: a handler can panic thousands of times a second.
const REPEAT_AFTER_MS: u64 = 10_000;
/// The incidents that each node reports only about its own workers.
const OF_ONE_NODE: [IncidentKind; 3] =
    [IncidentKind::Crash, IncidentKind::ServiceRestarted, IncidentKind::ServiceStopped];

/// The recent incidents of this node, in a ring in memory that is lost on restart. All of them are also logged.
#[derive(Debug, Default)]
pub(crate) struct Incidents {
    ring: Mutex<VecDeque<Incident>>,
}

#[derive(Debug)]
struct Incident {
    at_ms: u64,
    kind: IncidentKind,
    group: Option<String>,
    message: String,
    key_hashes: Vec<u64>,
}

impl Incidents {
    pub(crate) fn add(&self, at_ms: u64, kind: IncidentKind, group: Option<&str>, message: &str) {
        self.add_quoting(at_ms, kind, group, message, &[]);
    }

    /// Adds an incident whose message may quote events of the keys with these hashes.
    pub(crate) fn add_quoting(
        &self,
        at_ms: u64,
        kind: IncidentKind,
        group: Option<&str>,
        message: &str,
        key_hashes: &[u64],
    ) {
        let mut ring = self.ring.lock();
        let mut newest = ring.iter().rev().take_while(|it| at_ms < it.at_ms + REPEAT_AFTER_MS);
        let is_repeated = |it: &Incident| (it.kind, it.group.as_deref()) == (kind, group);
        if kind == IncidentKind::Crash && newest.any(is_repeated) {
            return;
        }
        if ring.len() == INCIDENTS_MAX {
            ring.pop_front();
        }
        // A panic can quote a whole payload.
        let group = group.map(str::to_owned);
        let message = cut_message(message).to_owned();
        ring.push_back(Incident { at_ms, kind, group, message, key_hashes: key_hashes.to_vec() });
    }

    /// Replaces the texts of the panics that events of erased keys have caused.
    pub(crate) fn forget_error_texts(&self, is_erased: &dyn Fn(u64) -> bool) {
        for Incident { group, message, key_hashes, .. } in self.ring.lock().iter_mut() {
            if quotes_erased(key_hashes, is_erased) {
                *message =
                    format!("{} crashed {ERASED_TEXT}", group.as_deref().unwrap_or("a service"));
            }
        }
    }

    /// The incidents of this node, the newest one first.
    pub(crate) fn list(&self, node: &str) -> Vec<IncidentInfo> {
        self.ring.lock().iter().rev().map(|incident| incident.info(node)).collect()
    }

    /// The newest incident of this kind for each group, from this wall time on.
    pub(crate) fn newest_of_each_group(
        &self,
        kind: IncidentKind,
        since_ms: u64,
    ) -> BTreeMap<String, IncidentInfo> {
        let ring = self.ring.lock();
        let recent = ring.iter().filter(|it| it.kind == kind && it.at_ms >= since_ms);
        recent.filter_map(|it| Some((it.group.clone()?, it.info("")))).collect()
    }
}

impl Incident {
    fn info(&self, node: &str) -> IncidentInfo {
        IncidentInfo {
            time: time_text(self.at_ms),
            kind: self.kind.into(),
            node: node.to_owned(),
            service: self.group.clone(),
            message: self.message.clone(),
        }
    }
}

/// The incidents of several nodes, the newest first. An incident that several nodes have noticed is
/// listed once.
pub(crate) fn merge_incidents(mut all: Vec<IncidentInfo>) -> Vec<IncidentInfo> {
    all.sort_by(|a, b| b.time.cmp(&a.time));
    let mut merged: Vec<IncidentInfo> = Vec::new();
    for incident in all {
        let is_same = |other: &&IncidentInfo| {
            other.message == incident.message
                && (other.node == incident.node
                    || !OF_ONE_NODE.iter().any(|&kind| incident.kind == kind.into()))
        };
        let newer = merged.iter().rev().find(is_same);
        let is_repeated = newer.is_some_and(|newer| ms_between(&incident, newer) < REPEAT_AFTER_MS);
        if !is_repeated {
            merged.push(incident);
        }
    }
    merged.truncate(INCIDENTS_MAX);
    merged
}

fn ms_between(older: &IncidentInfo, newer: &IncidentInfo) -> u64 {
    let ms = |incident: &IncidentInfo| incident.time.parse().map(Timestamp::as_millisecond);
    let older = ms(older).unwrap_or_default();
    let newer = ms(newer).unwrap_or_default();
    newer.abs_diff(older)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incident_that_two_nodes_notice_is_listed_once() {
        let incident = |time: &str, node: &str| IncidentInfo {
            time: format!("2026-01-01T00:00:{time}Z"),
            kind: IncidentKind::NodeUnreachable.into(),
            node: node.to_owned(),
            service: None,
            message: "n3 is unreachable".to_owned(),
        };
        let all = vec![incident("01.2", "n1"), incident("01.3", "n2"), incident("30", "n1")];
        assert_eq!(merge_incidents(all), [incident("30", "n1"), incident("01.3", "n2")]);

        let crash =
            |node| IncidentInfo { kind: IncidentKind::Crash.into(), ..incident("01.2", node) };
        assert_eq!(merge_incidents(vec![crash("n1"), crash("n2"), crash("n1")]).len(), 2);
    }

    #[test]
    fn repeated_crashes_do_not_push_out_other_incidents() {
        let incidents = Incidents::default();
        incidents.add(0, IncidentKind::LeaderElected, None, "n1 leads");
        for n in 0..1_000 {
            incidents.add(n, IncidentKind::Crash, Some("mail"), &format!("crash {n}"));
        }
        incidents.add(1_000, IncidentKind::Crash, Some("users"), "another group");
        let messages = || {
            let list = incidents.list("n1").into_iter();
            list.map(|incident| incident.message).collect::<Vec<_>>()
        };
        assert_eq!(messages(), ["another group", "crash 0", "n1 leads"]);
        incidents.add(20_000, IncidentKind::Crash, Some("mail"), "later");
        assert_eq!(messages(), ["later", "another group", "crash 0", "n1 leads"]);
    }
}
