//! State of the services in this process, written by their supervisors and shown by the API.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tidings_core::supervision::{Health, Restart, Strategy};
use tidings_types::erasure::{ERASED_TEXT, quotes_erased};
use tidings_types::filter::EventFilters;
use tidings_types::id::{GroupId, NodeId};
use tidings_types::layout::acks::cut_message;
use tidings_types::name::GroupName;

use crate::delivery::worker_inbox::WorkerInbox;
use crate::status::decode_failures::DecodeFailures;
use crate::status::timeout_streaks::TimeoutStreaks;

/// State of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SupervisorState {
    /// The service's group is not committed yet.
    Starting,
    /// The service handles events.
    Running,
    /// A child keeps crashing, and no worker stays up. Events wait or go to other processes.
    Restarting,
    /// The service finishes the events in its inboxes.
    Draining,
    /// The service has escalated, or its group was deleted.
    Stopped,
}

impl From<SupervisorState> for tidings_api::SupervisorState {
    fn from(state: SupervisorState) -> Self {
        match state {
            SupervisorState::Starting => Self::Starting,
            SupervisorState::Running => Self::Running,
            SupervisorState::Restarting => Self::Restarting,
            SupervisorState::Draining => Self::Draining,
            SupervisorState::Stopped => Self::Stopped,
        }
    }
}

/// State of a child.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChildState {
    /// Restarts after a delay, or once other children have stopped.
    Restarting,
    Running,
    /// Was requested to stop.
    Stopping,
    /// Will not be restarted.
    Stopped,
}

impl From<ChildState> for tidings_api::ChildState {
    fn from(state: ChildState) -> Self {
        match state {
            ChildState::Restarting => Self::Restarting,
            ChildState::Running => Self::Running,
            ChildState::Stopping => Self::Stopping,
            ChildState::Stopped => Self::Stopped,
        }
    }
}

/// A child as shown by the API.
#[derive(Clone, Debug)]
pub struct ChildStatus {
    pub name: String,
    pub restart: Restart,
    pub state: ChildState,
    /// Time of the last change of state, by the node's clock.
    pub since: Duration,
    pub n_restarts: u64,
    /// Why it last crashed.
    pub last_reason: Option<String>,
    /// The hashes of the keys whose events that reason may quote.
    pub crashed_keys: Vec<u64>,
    /// Inbox of a worker.
    pub inbox: Option<Arc<WorkerInbox>>,
}

/// A service as shown by the API.
#[derive(Clone, Debug)]
pub struct ServiceStatus {
    pub state: SupervisorState,
    /// Time of the last change of state, by the node's clock.
    pub since: Duration,
    /// Why it cannot start, keeps restarting a child, or has stopped.
    pub reason: Option<String>,
    /// The group that its supervisor has joined.
    pub group: Option<GroupId>,
    /// Its workers run, but the cluster does not let it back into its group: the state that operators see, and why.
    pub exclusion: Option<(SupervisorState, String)>,
    pub n_workers: u32,
    pub n_restarts: u64,
    pub strategy: Strategy,
    /// The events that it has a handler for; `None` if it takes all.
    pub handled: Option<EventFilters>,
    /// The events that it acknowledges without a handler, on purpose.
    pub ignored: EventFilters,
    pub decode_failures: Arc<DecodeFailures>,
    pub timeout_streaks: Arc<TimeoutStreaks>,
    /// The children, in start order.
    pub children: Vec<ChildStatus>,
}

impl ServiceStatus {
    /// A service that has not joined its group yet.
    pub fn starting(n_workers: u32, strategy: Strategy, now: Duration) -> Self {
        let state = SupervisorState::Starting;
        let since = now;
        let reason = None;
        Self {
            state,
            since,
            reason,
            group: None,
            exclusion: None,
            n_workers,
            n_restarts: 0,
            strategy,
            handled: None,
            ignored: EventFilters::default(),
            decode_failures: Arc::default(),
            timeout_streaks: Arc::default(),
            children: Vec::new(),
        }
    }

    /// The state and its reason, as operators and probes see them.
    pub fn shown(&self) -> (SupervisorState, Option<&str>) {
        match &self.exclusion {
            Some((state, reason)) if self.state == SupervisorState::Running => {
                (*state, Some(reason))
            }
            _ => (self.state, self.reason.as_deref()),
        }
    }

    /// The service can work: it has a worker that takes events, or needs none.
    pub(crate) fn set_started(&mut self, now: Duration) {
        if self.state == SupervisorState::Starting {
            self.set_state(SupervisorState::Running, now);
        }
    }

    /// Shows the health of the children, unless the service is ending.
    pub(crate) fn set_health(&mut self, health: Health, now: Duration) {
        match (self.state, health) {
            (SupervisorState::Draining | SupervisorState::Stopped, _) => return,
            (_, Health::Down(_)) => self.set_state(SupervisorState::Restarting, now),
            (SupervisorState::Restarting, _) => self.set_state(SupervisorState::Running, now),
            (SupervisorState::Starting | SupervisorState::Running, _) => {}
        }
        self.reason = match health {
            Health::Healthy => None,
            Health::Degraded(idx) | Health::Down(idx) => self.failure_of(idx),
        };
    }

    /// The name of a child with its last error.
    pub(crate) fn failure_of(&self, idx: usize) -> Option<String> {
        let ChildStatus { name, last_reason, .. } = self.children.get(idx)?;
        let reason = last_reason.as_deref().unwrap_or("it is permanent, but returns at once");
        Some(format!("{name}: {}", cut_message(reason)))
    }

    pub fn set_state(&mut self, state: SupervisorState, now: Duration) {
        if self.state != state {
            self.state = state;
            self.since = now;
        }
    }
}

/// Asks the supervisor of a service to restart it.
type RequestRestart = Box<dyn Fn() + Send + Sync>;

/// All services of this process, by group.
#[derive(Default)]
pub struct ServiceRegistry {
    services: Mutex<BTreeMap<GroupName, ServiceStatus>>,
    supervisors: Mutex<BTreeMap<GroupName, RequestRestart>>,
}

impl ServiceRegistry {
    pub fn add(
        &self,
        group: GroupName,
        status: ServiceStatus,
        request_restart: impl Fn() + Send + Sync + 'static,
    ) {
        let mut supervisors = self.supervisors.lock();
        supervisors.insert(group.clone(), Box::new(request_restart));
        self.lock().insert(group, status);
    }

    pub fn remove(&self, group: &GroupName) {
        self.supervisors.lock().remove(group);
        self.lock().remove(group);
    }

    pub fn change(&self, group: &GroupName, change: impl FnOnce(&mut ServiceStatus)) {
        if let Some(status) = self.lock().get_mut(group) {
            change(status);
        }
    }

    /// Sets [`ServiceStatus::exclusion`] by the id of the group, because a deleted group has no name any more.
    pub(crate) fn set_exclusion(
        &self,
        group: GroupId,
        exclusion: Option<(SupervisorState, String)>,
    ) {
        if let Some(status) = self.lock().values_mut().find(|status| status.group == Some(group)) {
            status.exclusion = exclusion;
        }
    }

    /// Reads the statuses of all services without copying them. Must be fast, because supervisors wait for the lock.
    pub fn read<R>(&self, read: impl FnOnce(&BTreeMap<GroupName, ServiceStatus>) -> R) -> R {
        read(&self.lock())
    }

    /// The decode failures that the workers of a service share.
    pub fn decode_failures(&self, group: &GroupName) -> Arc<DecodeFailures> {
        self.lock().get(group).map(|it| Arc::clone(&it.decode_failures)).unwrap_or_default()
    }

    /// The timeout streaks that the workers of a service share.
    pub fn timeout_streaks(&self, group: &GroupName) -> Arc<TimeoutStreaks> {
        self.lock().get(group).map(|status| Arc::clone(&status.timeout_streaks)).unwrap_or_default()
    }

    /// Replaces the texts of the crashes, decode failures and progress that events of erased keys have caused.
    pub fn forget_error_texts(&self, is_erased: &dyn Fn(u64) -> bool) {
        for ServiceStatus { decode_failures, children, reason, .. } in self.lock().values_mut() {
            decode_failures.forget_error_texts(is_erased);
            for inbox in children.iter().filter_map(|child| child.inbox.as_ref()) {
                inbox.activity().forget_texts(is_erased);
            }
            for child in children.iter_mut().filter(|it| quotes_erased(&it.crashed_keys, is_erased))
            {
                let text = child.last_reason.replace(ERASED_TEXT.to_owned()).unwrap_or_default();
                if let Some(reason) = reason.as_mut().filter(|it| it.ends_with(cut_message(&text)))
                {
                    *reason = ERASED_TEXT.to_owned();
                }
            }
        }
    }

    pub fn all(&self) -> BTreeMap<GroupName, ServiceStatus> {
        self.lock().clone()
    }

    /// The group of a service. A broadcast service is also found without the node's name.
    pub fn find(&self, name: &GroupName, node: NodeId) -> Option<GroupName> {
        let mut names = [name.clone()].into_iter().chain(name.owned_by(node));
        self.read(|services| names.find(|name| services.contains_key(name)))
    }

    /// Requests a restart. `false` if there is no such service in this process.
    pub fn restart(&self, name: &GroupName, node: NodeId) -> bool {
        let group = self.find(name, node);
        let supervisors = self.supervisors.lock();
        let request_restart = group.and_then(|group| supervisors.get(&group));
        request_restart.map(|request| request()).is_some()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<GroupName, ServiceStatus>> {
        self.services.lock()
    }
}

impl fmt::Debug for ServiceRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServiceRegistry").field("services", &self.services).finish_non_exhaustive()
    }
}
