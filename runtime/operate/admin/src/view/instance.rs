//! The view of one instance: the facts that the cluster has, and the instance's own report.
//!
//! An instance is not trusted. Its texts are cut and made printable here, and its report counts only for the
//! groups and topics that its credential allows.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tidings_actors::delivery::activity::Activity;
use tidings_actors::instance::rpcs::InstanceReport;
use tidings_actors::status::summary::{
    CallSummary, SUMMARY_CALLS_MAX, SUMMARY_CHILDREN_MAX, ServiceSummary,
};
use tidings_api::{
    BlockedHandlerInfo, ChildInfo, InstanceInfo, InstanceServiceInfo, InstanceState,
    SupervisorState, UndecodableInfo, printable, time_text,
};
use tidings_node::handle::reports::Scope;
use tidings_node::instances::links::LinkedInstance;
use tidings_state_machine::StateMachine;
use tidings_types::credential::Permissions;
use tidings_types::filter::EventFilters;
use tidings_types::id::NodeId;
use tidings_types::limits::{GROUP_TYPES_MAX, ID_BYTES_MAX, PERMISSIONS_MAX};
use tidings_types::name::{CredentialName, GroupName, TopicName};

/// Characters of a name, such as a version or an event type. No valid event type is cut.
const NAME_CHARS_MAX: usize = ID_BYTES_MAX;
/// Characters of an error.
const MESSAGE_CHARS_MAX: usize = 1_000;
/// Services of one instance, and publishers of one topic in it.
const SERVICES_MAX: usize = PERMISSIONS_MAX;
/// Workers or restarts of one service. Sums over all instances cannot overflow.
const COUNT_MAX: u32 = 1_000_000;

/// An instance, as one node describes it. Only the leader gets reports.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct InstanceView {
    pub(crate) info: InstanceInfo,
    /// The services that its credential allows, by group.
    pub(crate) services: BTreeMap<String, ServiceSummary>,
    /// The publishers, by topic.
    pub(crate) publishers: BTreeMap<String, BTreeSet<String>>,
}

impl InstanceView {
    /// Copies the part within a scope.
    pub(super) fn select(&self, scope: &Scope) -> Self {
        Self {
            info: self.info.clone(),
            services: copy(scope.groups_in(&self.services)),
            publishers: copy(scope.topics_in(&self.publishers)),
        }
    }
}

pub(super) fn copy<V: Clone>(entries: Vec<(&String, &V)>) -> BTreeMap<String, V> {
    entries.into_iter().map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// An open instance in the replicated state.
pub(crate) struct OpenInstance {
    id: NodeId,
    /// The name of its credential; `None` for the client of an operator.
    credential: Option<CredentialName>,
    /// The permissions of its credential; `None` if the credential is revoked.
    permissions: Option<Permissions>,
    groups: Vec<String>,
    link: Option<LinkedInstance>,
}

impl OpenInstance {
    /// The open instances with these ids, and the members of the groups within a scope; for everything, all open
    /// instances. It only copies, because the node waits meanwhile.
    pub(crate) fn within(
        state: &StateMachine,
        scope: &Scope,
        mut ids: BTreeSet<NodeId>,
        link_of: impl Fn(NodeId) -> Option<LinkedInstance>,
    ) -> Vec<Self> {
        let mut groups = BTreeMap::<NodeId, Vec<String>>::new();
        for group in scope.group_ids(state) {
            for member in state.groups().members(group).filter(|member| member.is_instance()) {
                let name = state.groups().topics_of(group).map(|(name, _)| name.to_string());
                groups.entry(member).or_default().extend(name);
            }
        }
        match scope {
            Scope::Everything => ids.extend(state.access().instances().map(|(id, _)| id)),
            Scope::Groups(_) | Scope::Topic(_) => ids.extend(groups.keys()),
        }
        let open = ids.into_iter().filter_map(|id| Some((id, state.instance(id)?)));
        let open = open.map(|(id, instance)| Self {
            id,
            credential: instance.credential.clone(),
            permissions: instance
                .credential
                .as_ref()
                .and_then(|it| state.credential(it))
                .map(|it| it.permissions.clone()),
            groups: groups.remove(&id).unwrap_or_default(),
            link: link_of(id).filter(|link| link.incarnation == instance.incarnation),
        });
        open.collect()
    }

    pub(crate) fn view(self, scope: &Scope) -> InstanceView {
        let Self { id, credential, permissions, groups, link } = self;
        let no_report = InstanceReport::default();
        let report = link.as_ref().and_then(|link| link.report.as_deref()).unwrap_or(&no_report);
        let InstanceReport { program, last_error, .. } = report;
        let services = scope.groups_in(&report.services).into_iter().take(SERVICES_MAX);
        let is_revoked = credential.is_some() && permissions.is_none();
        let permissions = permissions.unwrap_or_default();
        let may_join = |group: &GroupName| credential.is_none() || permissions.may_join(group);
        // Of another group, an instance may only say that it waits for its permission.
        let is_credible = |group: &GroupName, service: &ServiceSummary| {
            may_join(group) || service.state == SupervisorState::Starting
        };
        let services: Vec<_> = services
            .filter_map(|(group, it)| Some((GroupName::new(group).ok()?, checked_service(it))))
            .filter(|(group, service)| is_credible(group, service))
            .collect();
        let info = InstanceInfo {
            id: id.to_string(),
            credential: credential.as_ref().map_or("(operator)", CredentialName::as_str).to_owned(),
            is_revoked,
            program: name(&program.name),
            language: name(program.language.as_str()).into(),
            version: name(&program.version),
            host: name(&program.host),
            pid: program.pid,
            drain_timeout_ms: program.drain_timeout_ms,
            address: link.as_ref().map(|link| link.address.clone()).unwrap_or_default(),
            state: state(link.as_ref().is_some_and(|link| link.is_up), report),
            silent_ms: report.silent_ms,
            unreached_nodes: Vec::new(),
            started_at: (report.started_ms > 0).then(|| time_text(report.started_ms)),
            joined_services: groups,
            services: services
                .iter()
                .map(|(group, service)| service_info(group, service))
                .collect(),
            last_error: last_error.as_ref().map(|error| message(&error.message)),
            last_error_at: last_error.as_ref().map(|error| time_text(error.at_ms)),
        };
        let allowed = services.into_iter().filter(|(group, _)| may_join(group));
        let mut services: BTreeMap<_, _> =
            allowed.map(|(group, it)| (group.to_string(), it)).collect();
        // A new leader knows the members of a group before it has their reports.
        let member =
            || ServiceSummary { state: SupervisorState::Running, ..ServiceSummary::default() };
        for group in &info.joined_services {
            services.entry(group.clone()).or_insert_with(member);
        }
        let publishers = publishers(report, scope, &info.credential, &permissions);
        InstanceView { info, services, publishers }
    }
}

const fn state(is_linked: bool, report: &InstanceReport) -> InstanceState {
    match report {
        _ if !is_linked => InstanceState::Lost,
        InstanceReport { is_draining: true, .. } => InstanceState::Draining,
        InstanceReport { is_ready: true, .. } => InstanceState::Ready,
        _ => InstanceState::Starting,
    }
}

fn service_info(group: &GroupName, service: &ServiceSummary) -> InstanceServiceInfo {
    let state = service.state.clone();
    let reason = service.reason.clone();
    InstanceServiceInfo { service: group.to_string(), state, reason }
}

fn publishers(
    report: &InstanceReport,
    scope: &Scope,
    credential: &str,
    permissions: &Permissions,
) -> BTreeMap<String, BTreeSet<String>> {
    let is_allowed =
        |topic: &str| TopicName::new(topic).is_ok_and(|it| permissions.may_publish(&it));
    let valid = |services: &BTreeSet<String>| {
        let names = services.iter().filter(|service| GroupName::new(*service).is_ok());
        // Outside its services, every process calls itself `program`.
        let names = names.map(|name| if name == "program" { credential } else { name.as_str() });
        names.take(SERVICES_MAX).map(str::to_owned).collect()
    };
    let allowed =
        scope.topics_in(&report.publishers).into_iter().filter(|(topic, _)| is_allowed(topic));
    allowed.map(|(topic, services)| (topic.clone(), valid(services))).collect()
}

fn checked_service(service: &ServiceSummary) -> ServiceSummary {
    let state = match &service.state {
        SupervisorState::Other(_) => SupervisorState::Starting,
        known => known.clone(),
    };
    let filters = |filters: &EventFilters| filters.iter().take(GROUP_TYPES_MAX).cloned().collect();
    // Problems put this event into a command that operators copy.
    let is_event = |handler: &&BlockedHandlerInfo| {
        handler.event.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-@:".contains(&byte))
    };
    let blocked = |handler: &BlockedHandlerInfo| BlockedHandlerInfo {
        worker: name(&handler.worker),
        event: name(&handler.event),
        since: name(&handler.since),
    };
    let undecodable = |found: &UndecodableInfo| UndecodableInfo {
        kind: name(&found.kind),
        events: found.events.min(COUNT_MAX.into()),
        last_error: message(&found.last_error),
        since: name(&found.since),
    };
    ServiceSummary {
        state,
        reason: service.reason.as_deref().map(message),
        since_ms: service.since_ms,
        workers: service.workers.min(COUNT_MAX),
        running: service.running.min(COUNT_MAX),
        restarts: service.restarts.min(COUNT_MAX.into()),
        handled: service.handled.as_ref().map(filters),
        ignored: filters(&service.ignored),
        blocked_by: service.blocked_by.as_ref().filter(is_event).map(blocked),
        catching_up_ms: service.catching_up_ms,
        undecodable: service.undecodable.iter().take(GROUP_TYPES_MAX).map(undecodable).collect(),
        calls: service.calls.iter().take(SUMMARY_CALLS_MAX).map(checked_call).collect(),
        strategy: name(service.strategy.as_str()).as_str().into(),
        children: service.children.iter().take(SUMMARY_CHILDREN_MAX).map(checked_child).collect(),
    }
}

fn checked_child(child: &ChildInfo) -> ChildInfo {
    ChildInfo {
        name: name(&child.name),
        restart: name(child.restart.as_str()).as_str().into(),
        state: name(child.state.as_str()).as_str().into(),
        last_reason: child.last_reason.as_deref().map(message),
        running: None,
        ..*child
    }
}

/// A call with its texts cut. They are data of the service, which each display escapes like a key.
fn checked_call(call: &CallSummary) -> CallSummary {
    let mut activity = Activity {
        progress: call.progress.clone(),
        step: call.step.clone(),
        ..Activity::default()
    };
    activity.cut();
    let Activity { progress, step, .. } = activity;
    CallSummary { worker: name(&call.worker), progress, step, ..*call }
}

fn name(text: &str) -> String {
    shown(text, NAME_CHARS_MAX)
}

fn message(text: &str) -> String {
    shown(text, MESSAGE_CHARS_MAX)
}

fn shown(text: &str, n_chars_max: usize) -> String {
    let mut chars = text.chars();
    let start = printable(&chars.by_ref().take(n_chars_max).collect::<String>());
    if chars.next().is_some() { start + "…" } else { start }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;
    use tidings_types::id::Incarnation;

    use super::*;

    fn view_of(report: Option<serde_json::Value>) -> InstanceView {
        let permissions = json!({"consume": {"billing": ["orders"]}, "publish": ["invoices"], "own": [], "role": "service"});
        let report = report.map(|report| Arc::new(serde_json::from_value(report).unwrap()));
        let incarnation = Incarnation::new(1);
        let address = String::new();
        let instance = OpenInstance {
            id: NodeId::instance(7),
            credential: CredentialName::new("billing").ok(),
            permissions: Some(serde_json::from_value(permissions).unwrap()),
            groups: vec!["billing".to_owned()],
            link: Some(LinkedInstance { incarnation, address, is_up: true, report }),
        };
        instance.view(&Scope::Everything)
    }

    #[test]
    fn a_report_cannot_control_a_terminal_or_speak_for_other_teams() {
        let blocked_by = json!({"worker": "worker 0", "event": "orders@1; true", "since": ""});
        let InstanceView { info, services, publishers } = view_of(Some(json!({
            "program": {"version": "1\u{1b}[2J", "host": "é".repeat(5_000)},
            "services": {
                "billing": {"state": "up", "workers": u32::MAX, "blocked_by": blocked_by},
                "audit": {"state": "starting", "reason": "a\nb"},
                "mail": {"state": "stopped", "reason": "forged"},
                "No Name": {},
            },
            "publishers": {"invoices": ["billing", "<b>"], "orders": ["billing"]},
        })));
        assert_eq!(info.version, r"1\u{1b}[2J");
        assert_eq!(info.host, "é".repeat(NAME_CHARS_MAX) + "…");
        let reasons: Vec<_> = info.services.iter().map(|it| it.reason.as_deref()).collect();
        assert_eq!(reasons, [Some(r"a\nb"), None]);
        assert_eq!(services.keys().collect::<Vec<_>>(), ["billing"]);
        let ServiceSummary { state, workers, blocked_by, .. } = &services["billing"];
        assert_eq!((state, *workers, blocked_by), (&SupervisorState::Starting, COUNT_MAX, &None));
        assert_eq!(json!(publishers), json!({"invoices": ["billing"]}));
    }

    #[test]
    fn a_member_runs_its_group_before_its_first_report() {
        assert_eq!(view_of(None).services["billing"].state, SupervisorState::Running);
    }
}
