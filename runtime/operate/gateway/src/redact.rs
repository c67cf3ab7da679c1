//! Takes the data that a caller may not read out of a response.
//!
//! Data are payloads, headers, and all texts that a service has written: an error or a panic can quote a payload.
//! Names, ids, keys and numbers stay. Routes that return little else than data are refused instead.
//! The type of each response needs one of the two traits here, unless its handler has a
//! [`Clearance`](crate::identity::Clearance).

use serde_json::value::{RawValue, to_raw_value};
use tidings_actors::status::bridge::bridge_group;
use tidings_api::{
    BridgeInfo, CellList, ChainInfo, DeadLetterInfo, DeadLetterList, DeliveryHistoryInfo,
    EventInfo, IncidentInfo, IncidentKind, InstanceInfo, NodeInfo, OverviewInfo, ProblemInfo,
    RemovedServiceInfo, RetryingList, RunDetail, RunInfo, RunPage, ScheduleInfo, ScheduledList,
    ServiceDeliveryInfo, ServiceInfo, StatusInfo, StepInfo, SupervisorInfo, WorkList,
};

use crate::identity::Identity;

const HIDDEN: &str = "(hidden from your role)";

/// A response that its caller may see as it is. A type that gets a field with data must implement [`Redact`] instead.
pub(crate) trait NoData {}

impl<T: NoData> NoData for Vec<T> {}

macro_rules! no_data {
    ($($name:ident,)*) => { $(impl NoData for tidings_api::$name {})* };
}

// These have only names, ids, keys, numbers, schemas and texts of the node.
no_data! {
    AdvanceInfo,
    CallerInfo,
    CancelInfo,
    CancelledInfo,
    CredentialInfo,
    DiscardInfo,
    EmptyResult,
    EraseInfo,
    ErasureList,
    ErrorCodeInfo,
    EventResultsInfo,
    ForgetInfo,
    GivenUpEvents,
    HistoryInfo,
    MoveInfo,
    MovesInfo,
    NodeChangeInfo,
    ReadinessInfo,
    RedriveInfo,
    RegistrationInfo,
    RemovedSchemasInfo,
    RemovedSubscriptionInfo,
    RemovedTopicInfo,
    ResetInfo,
    RestartInfo,
    StoredTimeInfo,
    RestartedRunInfo,
    ResumedRunInfo,
    RetirementInfo,
    RetryInfo,
    RetryRejectedInfo,
    SeekInfo,
    StateEditInfo,
    TopicChangeInfo,
    TopicInfo,
    TopicTypesInfo,
}

// These also have something that was made for this caller: its secret, the faults of its report, or its reply.
no_data! {
    IssuedCredential,
    PublishedInfo,
    ReportResultInfo,
    RunResultInfo,
}

/// A response, or a part of one, that can have data.
pub(crate) trait Redact: Sized {
    /// Hides the data from a caller who may read only its own topics and groups, if any.
    fn redact(&mut self, from: &Identity);

    fn shown_to(mut self, identity: &Identity) -> Self {
        if !identity.can_read_all() {
            self.redact(identity);
        }
        self
    }
}

impl<T: Redact> Redact for Vec<T> {
    fn redact(&mut self, from: &Identity) {
        self.iter_mut().for_each(|item| item.redact(from));
    }
}

impl Redact for OverviewInfo {
    fn redact(&mut self, from: &Identity) {
        self.problems.redact(from);
        self.nodes.redact(from);
        self.services.redact(from);
        self.bridges.redact(from);
        self.instances.redact(from);
    }
}

impl Redact for RemovedServiceInfo {
    fn redact(&mut self, from: &Identity) {
        self.service.redact(from);
    }
}

impl Redact for StatusInfo {
    fn redact(&mut self, from: &Identity) {
        self.problems.redact(from);
        self.nodes.redact(from);
        self.instances.redact(from);
    }
}

impl Redact for CellList {
    fn redact(&mut self, from: &Identity) {
        self.cells.iter_mut().for_each(|cell| cell.problems.redact(from));
    }
}

impl Redact for NodeInfo {
    fn redact(&mut self, from: &Identity) {
        hide(&mut self.halt_reason);
        self.problems.redact(from);
    }
}

impl Redact for ProblemInfo {
    fn redact(&mut self, from: &Identity) {
        if !self.service.iter().chain(&self.base_service).any(|it| from.can_read_group(it)) {
            hide(&mut self.error);
        }
    }
}

impl Redact for IncidentInfo {
    fn redact(&mut self, from: &Identity) {
        let verb = match self.kind {
            IncidentKind::Crash => "crashed",
            IncidentKind::ServiceStopped => "stopped",
            _ => return,
        };
        let group = self.service.as_deref().unwrap_or("a service");
        if !from.can_read_group(group) {
            self.message = format!("{group} {verb} {HIDDEN}");
        }
    }
}

impl Redact for ServiceInfo {
    fn redact(&mut self, from: &Identity) {
        if from.can_read_group(&self.name) {
            return;
        }
        hide(self.last_error.iter_mut().chain(&mut self.unavailable));
        // The reason for a pause is a text of the node, and other reasons come from the service.
        hide(self.reason.as_mut().filter(|_| self.paused_by.is_none()));
        let undecodable = self.workers_by_node.iter_mut().flat_map(|it| &mut it.undecodable);
        hide(undecodable.map(|it| &mut it.last_error));
        hide(self.keyed_state.iter_mut().flat_map(|it| &mut it.unreadable).map(|it| &mut it.error));
        if let Some(backlog) = &mut self.backlog {
            let of_members = backlog.unhealthy_members.iter_mut().flat_map(|it| &mut it.failing);
            hide(of_members.chain(&mut backlog.circuit_breakers).map(|it| &mut it.last_error));
        }
    }
}

impl Redact for SupervisorInfo {
    fn redact(&mut self, from: &Identity) {
        if !from.can_read_group(&self.service) {
            hide(&mut self.reason);
            hide(self.children.iter_mut().flat_map(|it| &mut it.last_reason));
        }
    }
}

impl Redact for InstanceInfo {
    fn redact(&mut self, from: &Identity) {
        let groups =
            || self.joined_services.iter().chain(self.services.iter().map(|it| &it.service));
        if groups().next().is_none() || !groups().all(|it| from.can_read_group(it)) {
            hide(&mut self.last_error);
        }
        let foreign = self.services.iter_mut().filter(|it| !from.can_read_group(&it.service));
        hide(foreign.flat_map(|it| &mut it.reason));
    }
}

impl Redact for BridgeInfo {
    fn redact(&mut self, from: &Identity) {
        if !from.can_read_group(&bridge_group(&self.name)) {
            hide(&mut self.last_error);
        }
    }
}

impl Redact for DeliveryHistoryInfo {
    fn redact(&mut self, from: &Identity) {
        if !from.can_read_topic(&self.topic) {
            hide_event(&mut self.event);
        }
        self.services.redact(from);
    }
}

impl Redact for ChainInfo {
    fn redact(&mut self, from: &Identity) {
        self.events.iter_mut().for_each(|event| event.services.redact(from));
    }
}

impl Redact for ServiceDeliveryInfo {
    fn redact(&mut self, from: &Identity) {
        if !from.can_read_group(&self.service) {
            hide(&mut self.error);
            hide(self.attempt_history.iter_mut().flat_map(|it| &mut it.message));
            hide(self.progress.iter_mut().flat_map(|it| &mut it.message));
            hide_steps(&mut self.steps);
        }
    }
}

impl Redact for DeadLetterList {
    fn redact(&mut self, from: &Identity) {
        self.dead_letters.redact(from);
    }
}

impl Redact for DeadLetterInfo {
    fn redact(&mut self, from: &Identity) {
        if from.can_read_group(&self.service) && from.can_read_topic(&self.topic) {
            return;
        }
        self.original.iter_mut().chain([&mut self.event]).for_each(hide_event);
        hide([&mut self.message]);
        hide_steps(&mut self.steps);
        hide(&mut self.trace);
        hide(self.attempt_history.iter_mut().flat_map(|it| &mut it.message));
    }
}

/// The list does not name its group, so the handler needs a clearance to show the errors.
impl Redact for RetryingList {
    fn redact(&mut self, _: &Identity) {
        hide(self.events.iter_mut().map(|event| &mut event.message));
    }
}

/// The list does not name its group, so the handler needs a clearance to show the texts. Its steps have no results.
impl Redact for WorkList {
    fn redact(&mut self, _: &Identity) {
        for item in &mut self.items {
            hide(&mut item.error);
            hide(item.progress.iter_mut().flat_map(|it| &mut it.message));
        }
    }
}

/// A run does not name its service, so the handler needs a clearance to show its texts and values.
impl Redact for RunInfo {
    fn redact(&mut self, _: &Identity) {
        hide(&mut self.error);
        hide(self.event.iter_mut().flat_map(|it| &mut it.progress).flat_map(|it| &mut it.message));
    }
}

impl Redact for RunPage {
    fn redact(&mut self, from: &Identity) {
        self.runs.redact(from);
    }
}

impl Redact for RunDetail {
    fn redact(&mut self, from: &Identity) {
        self.run.redact(from);
        hide(self.timeline.iter_mut().flat_map(|it| &mut it.error));
        let values = self.timeline.iter_mut().map(|it| &mut it.value);
        let payloads = self.signals.iter_mut().map(|it| &mut it.data);
        for value in values.chain(payloads).chain([&mut self.input, &mut self.result]) {
            *value = value.as_ref().and_then(|_| hidden_data());
        }
    }
}

impl Redact for ScheduledList {
    fn redact(&mut self, from: &Identity) {
        for event in self.events.iter_mut().filter(|it| !from.can_read_topic(&it.topic)) {
            event.data = hidden_data();
            event.data_base64 = None;
            event.headers = Vec::new();
        }
    }
}

impl Redact for ScheduleInfo {
    fn redact(&mut self, from: &Identity) {
        if self.data.is_some() && !from.can_read_topic(&self.topic) {
            self.data = hidden_data();
        }
    }
}

fn hide<'a>(texts: impl IntoIterator<Item = &'a mut String>) {
    texts.into_iter().filter(|text| !text.is_empty()).for_each(|text| HIDDEN.clone_into(text));
}

fn hide_event(event: &mut EventInfo) {
    event.data = hidden_data();
    event.data_base64 = None;
    event.headers = Vec::new();
}

/// Leaves the names and the times. The hash of an input would confirm a guess of that input.
fn hide_steps(steps: &mut [StepInfo]) {
    for step in steps {
        step.input_hash = None;
        step.result = step.result.as_ref().and_then(|_| hidden_data());
        hide(&mut step.error);
    }
}

fn hidden_data() -> Option<Box<RawValue>> {
    to_raw_value(HIDDEN).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tidings_types::event::NewEvent;
    use tidings_types::id::TopicId;
    use tidings_types::layout::records::{only_event, single_event};
    use tidings_types::offset::Offset;

    use super::*;

    #[test]
    fn a_trace_is_hidden_with_its_event() {
        let event =
            NewEvent { id: "e", kind: "a", key: b"", time_ms: 0, headers: b"", payload: b"1" };
        let records = single_event(TopicId::new(1), &event);
        let dead_letter = json!({
            "service": "mail", "topic": "users", "reason": "fatal", "message": "", "attempts": 1, "dead_at": "",
            "trace": "KeyError: 'Zoe'",
            "event": EventInfo::new(Offset::ZERO, &only_event(records).unwrap()),
        });
        let dead_letter: DeadLetterInfo = serde_json::from_str(&dead_letter.to_string()).unwrap();
        for (role, expected) in [("viewer", HIDDEN), ("reader", "KeyError: 'Zoe'")] {
            let permissions = json!({"role": role, "consume": {}, "publish": [], "own": []});
            let permissions = serde_json::from_value(permissions).unwrap();
            let shown = dead_letter.clone().shown_to(&Identity { name: None, permissions });
            assert_eq!(shown.trace.as_deref(), Some(expected));
        }
    }

    /// The tests over HTTP do not provoke these errors.
    #[test]
    fn only_their_team_sees_the_errors_of_bridges_breakers_and_unreadable_states() {
        let failure = json!({"type": "a", "events": 1, "last_error": "Zoe", "since": ""});
        let member = json!({"node": "n1", "failing": [failure], "removals": 0});
        let workers = json!({"node": "n1", "state": "", "workers": 1, "running": 1, "busy": 0, "undecodable": [failure]});
        let group = json!({
            "name": "mail",
            "reason": "Zoe",
            "unavailable": "Zoe",
            "workers_by_node": [workers],
            "backlog": {"circuit_breakers": [failure], "unhealthy_members": [member]},
            "keyed_state": {"unreadable": {"keys": 1, "event": "users@0", "error": "Zoe"}},
        });
        let overview = json!({
            "time_ms": 0, "problems": [], "nodes": [], "topics": [], "instances": [],
            "services": [group],
            "bridges": [{"name": "crm", "last_error": "Zoe"}],
        });
        let overview: OverviewInfo = serde_json::from_value(overview).unwrap();
        for (role, consume, n_shown) in [
            ("viewer", json!({}), 0),
            ("team", json!({"crm": []}), 0),
            ("team", json!({"bridge.crm": []}), 1),
            ("team", json!({"mail": []}), 6),
            ("reader", json!({}), 7),
        ] {
            let permissions = json!({"role": role, "consume": consume, "publish": [], "own": []});
            let permissions = serde_json::from_value(permissions).unwrap();
            let shown = overview.clone().shown_to(&Identity { name: None, permissions });
            let shown = serde_json::to_string(&shown).unwrap();
            assert_eq!(shown.matches("Zoe").count(), n_shown, "{role} {consume}: {shown}");
        }
    }
}
