//! The problems of one group: why its events wait, and which command helps.

use tidings_actors::status::bridge::bridge_name;
use tidings_api::{
    BacklogInfo, CommandLine, EventTypeInfo, LargeStateInfo, NodeWorkersInfo, PausedBy,
    ProblemInfo, ProblemKind, ServiceInfo, ServiceState, Severity, UnhealthyMemberInfo,
    UnreadableStateInfo, WaitReason, WorkersState, printable, shell_option, shell_quote,
};
use tidings_config::quantity::show_size;
use tidings_types::credential::TopicPattern;
use tidings_types::filter::ANY_TYPE;
use tidings_types::limits::GROUP_SUBSCRIPTIONS_MAX;
use tidings_types::name::GroupOwner;

use crate::problems::advice::Advice;
use crate::problems::requests::is_nearly_full;
use tidings_types::workflow::DIVERGED_PREFIX;

use crate::problems::text::{count, quoted};

/// Consecutive failed first attempts after which a group is failing, even if no single event type has
/// enough of them to open its circuit breaker.
const FAILURES_MIN: u32 = 5;
/// The number of waiting events above which a service can be behind. A service is too slow if more than this many
/// events wait, and one of them has waited for longer than `BEHIND_MS`.
const BEHIND_EVENTS: u64 = 20;
pub(super) const BEHIND_MS: u64 = 10_000;
/// The time that a service may take to start or to stop while an event waits for it.
const CHANGING_MS: u64 = 60_000;
/// Keys or tenants that a problem names.
const NAMES_MAX: usize = 3;

/// A group, and the facts about the rest of the system that its problems depend on.
pub(crate) struct GroupProblems<'a> {
    pub(crate) group: &'a ServiceInfo,
    pub(crate) backlog: &'a BacklogInfo,
    /// The lag of its whole service.
    pub(crate) lag: u64,
    pub(crate) advice: &'static Advice,
}

impl GroupProblems<'_> {
    /// One problem for each cause. Lag is a problem of its own only if no other problem explains
    /// it.
    pub(crate) fn all(&self) -> Vec<ProblemInfo> {
        let mut problems: Vec<_> = self.halted().into_iter().collect();
        if problems.is_empty() {
            problems.extend(self.failing());
            problems.extend(self.unreadable_state());
            problems.extend(self.without_handler());
            problems.extend(self.dead_letters_full());
            problems.extend(self.state_full());
            problems.extend(self.asks_full());
        }
        if problems.is_empty() {
            problems.extend(self.behind());
        }
        for member in &self.backlog.unhealthy_members {
            problems.extend(self.failing_member(member));
            problems.extend(self.flapping_member(member));
        }
        problems.extend(self.large_state());
        problems.extend(self.read_model_behind());
        problems.extend(self.undecodable());
        problems.extend(self.reading_limit());
        problems.extend(self.unread_topics());
        problems.extend(self.group.workers_by_node.iter().filter_map(|it| self.on_node(it)));
        problems
    }

    /// A problem whose command shows the group.
    fn problem(
        &self,
        severity: Severity,
        kind: ProblemKind,
        title: String,
        detail: String,
    ) -> ProblemInfo {
        ProblemInfo {
            severity,
            kind,
            title,
            detail,
            base_service: Some(self.group.base_service.clone()),
            service: Some(self.group.name.clone()),
            command: format!("tidings service show {}", self.group.name),
            ..ProblemInfo::default()
        }
    }

    fn pending(&self) -> String {
        match self.lag {
            0 => "No events are pending.".to_owned(),
            lag => format!("{} pending, and none is lost.", count(lag, "event is", "events are")),
        }
    }

    /// Why the group handles no event at all.
    fn halted(&self) -> Option<ProblemInfo> {
        let ServiceInfo { name, base_service: service, state, reason, paused_by, .. } = self.group;
        let pending = self.pending();
        let since = self.group.state_since.clone();
        let paused = format!("{service} is paused");
        let (problem, command) = match (state, paused_by) {
            (_, Some(PausedBy::Operator)) => {
                let detail = format!(
                    "Paused by an operator; run `tidings credential audit` to see who. {pending}"
                );
                (
                    self.problem(Severity::Warning, ProblemKind::Paused, paused, detail),
                    "service resume",
                )
            }
            (_, Some(_)) => (
                self.problem(
                    Severity::Error,
                    ProblemKind::Paused,
                    paused,
                    reason.clone().unwrap_or_default(),
                ),
                "service show",
            ),
            (ServiceState::Blocked, _) => return Some(self.blocked()),
            _ => (self.not_running()?, "service show"),
        };
        Some(ProblemInfo { since, command: format!("tidings {command} {name}"), ..problem })
    }

    /// The problem of events that wait for a service that is not running. A single event is enough: a nightly job has
    /// no more.
    fn not_running(&self) -> Option<ProblemInfo> {
        let ServiceInfo { name, node, state, reason, lag, redriven, oldest_unsettled_ms, .. } =
            self.group;
        // A service that drains still runs its last events.
        let n_running = if *state == ServiceState::Draining { self.backlog.running } else { 0 };
        let n_waiting = (lag + redriven).saturating_sub(n_running);
        let advice = match state {
            ServiceState::Running => return None,
            ServiceState::NotRunning if *oldest_unsettled_ms > BEHIND_MS || *redriven > 0 => {
                match node.as_deref().and_then(GroupOwner::parse) {
                    Some(GroupOwner::Process(process)) if process.is_instance() => {
                        "If its instance is restarted, that creates a new copy.".to_owned()
                    }
                    _ => "Start it: it resumes where it stopped.".to_owned(),
                }
            }
            _ if n_waiting > 0 && self.waiting_ms() > CHANGING_MS => {
                format!("It is still {state}: see its log.")
            }
            _ => return None,
        };
        let mut detail =
            format!("{} for the service. {advice}", count(n_waiting, "event waits", "events wait"));
        if let Some(owner) = node {
            detail += &format!(
                " This copy serves only {owner}. If that is gone for good, see `tidings service rm {name} --dry-run`."
            );
        }
        let problem = self.problem(
            Severity::Warning,
            ProblemKind::NotRunning,
            format!("{name} is not running"),
            detail,
        );
        Some(ProblemInfo { error: reason.clone(), ..problem })
    }

    /// The problem that no node of the group can run a handler.
    fn blocked(&self) -> ProblemInfo {
        let ServiceInfo { name, workers_by_node, .. } = self.group;
        let places = || workers_by_node.iter().filter(|place| place.state == WorkersState::Blocked);
        let nodes = places().map(|place| place.node.as_str()).collect::<Vec<_>>().join(", ");
        let title = format!("{name} is blocked on {nodes}");
        let detail = format!("{} None of its handlers can run.", self.pending());
        let mut problem = self.problem(Severity::Critical, ProblemKind::Blocked, title, detail);
        let events = || places().filter_map(|place| Some(&place.blocked_by.as_ref()?.event));
        let n_nodes = |event: &&String| events().filter(|other| other == event).count();
        if let Some(event) = events().max_by_key(n_nodes) {
            problem.detail += &format!(
                " The handler for {event} is blocking a thread in {}. If that event is the cause, dead-letter it. \
                 Then restart {nodes}.",
                count(n_nodes(&event) as u64, "process", "processes")
            );
            problem.command = dead_letter_command(name, event);
        }
        problem
    }

    /// The problem of a broadcast service that takes long to catch up, and holds up the other services of its process.
    fn read_model_behind(&self) -> Option<ProblemInfo> {
        let ServiceInfo { base_service: service, workers_by_node, last_error, .. } = self.group;
        let is_late =
            |place: &&NodeWorkersInfo| place.catching_up_ms.is_some_and(|ms| ms > BEHIND_MS);
        let node = &workers_by_node.iter().find(is_late)?.node;
        let title = format!("{service} has not caught up on {node}");
        let detail = format!(
            "{} The other services on {node} receive no events until it catches up, because they could act on stale \
             data.",
            self.pending()
        );
        Some(ProblemInfo {
            node: Some(node.clone()),
            error: last_error.clone(),
            ..self.problem(Severity::Error, ProblemKind::ReadModelBehind, title, detail)
        })
    }

    /// The problem of one node while other nodes handle the events.
    fn on_node(&self, place: &NodeWorkersInfo) -> Option<ProblemInfo> {
        let ServiceInfo { name, base_service: service, state, members, .. } = self.group;
        let node = &place.node;
        let handler = place.blocked_by.as_ref().filter(|_| *state != ServiceState::Blocked)?;
        let (consequence, command) = if members.contains(node) {
            (
                "Later events with the same key wait until it returns or the event is dead-lettered",
                dead_letter_command(name, &handler.event),
            )
        } else {
            ("The other events are handled elsewhere", format!("tidings service show {name}"))
        };
        let detail = format!(
            "The handler for {} in {} does not yield, so its timeout cannot stop it. {consequence}. Restart {node} to \
             free the thread.",
            handler.event, handler.worker
        );
        let title = format!("{service} blocks a thread on {node}");
        let node = Some(node.clone());
        let since = Some(handler.since.clone());
        Some(ProblemInfo {
            node,
            since,
            command,
            ..self.problem(Severity::Error, ProblemKind::Blocking, title, detail)
        })
    }

    pub(super) fn failing(&self) -> Option<ProblemInfo> {
        let ServiceInfo {
            name, base_service: service, lag, redriven, consecutive_failures, ..
        } = self.group;
        // Once all failed events are dead letters, nothing is failing any more.
        if lag + redriven == 0 {
            return None;
        }
        // `state_full` explains these failures.
        if self.has_blocked_asks() && self.group.unavailable.is_none() {
            return None;
        }
        let title = format!("{service} is failing");
        let breakers = &self.backlog.circuit_breakers;
        if let Some(error) = &self.group.unavailable {
            // An ask without memory waits as if a system were down, and has a problem that says more.
            if self.asks_full().is_some() {
                return None;
            }
            let detail = format!(
                "{} A dependency is unavailable. Waiting events do not use up attempts, and resume soon after it \
                 recovers.",
                self.pending()
            );
            return Some(ProblemInfo {
                error: Some(error.clone()),
                since: self.group.state_since.clone(),
                command: format!("tidings service retrying {name}"),
                ..self.problem(Severity::Critical, ProblemKind::Failing, title, detail)
            });
        }
        let Some(first) = breakers.first() else {
            let detail = format!("{} Failed events are retried with backoff.", self.pending());
            // Undecodable events and failing members are problems of their own.
            let is_failing = *consecutive_failures >= FAILURES_MIN
                && self.undecodable().is_empty()
                && self.backlog.unhealthy_members.iter().all(|member| member.failing.is_empty());
            return is_failing.then(|| ProblemInfo {
                error: self.group.last_error.clone(),
                since: self.group.state_since.clone(),
                command: format!("tidings service retrying {name}"),
                ..self.problem(Severity::Critical, ProblemKind::Failing, title, detail)
            });
        };
        let kinds: Vec<_> = breakers.iter().map(|breaker| printable(&breaker.kind)).collect();
        let detail = format!(
            "{} The circuit breaker for {} is open: retries wait and failures do not use up attempts, but new events \
             still get their first attempt. Fix the cause; the first success closes the breaker. If only these \
             events are bad, give them up with `tidings service dead-letter`, or close the breaker with `tidings \
             service resume {name}`.",
            self.pending(),
            kinds.join(", ")
        );
        Some(ProblemInfo {
            error: Some(first.last_error.clone()).filter(|error| !error.is_empty()),
            since: Some(first.since.clone()),
            command: format!("tidings service retrying {name}"),
            ..self.problem(Severity::Critical, ProblemKind::Failing, title, detail)
        })
    }

    fn failing_member(&self, member: &UnhealthyMemberInfo) -> Option<ProblemInfo> {
        let node = &member.node;
        let first = member.failing.first()?;
        let kinds: Vec<_> = member.failing.iter().map(|it| printable(&it.kind)).collect();
        let detail = format!(
            "Events of type {} fail on {node} but succeed elsewhere. While other instances handle them, {node} \
             receives only probes, and its failures do not use up attempts. Check its settings and connections; its \
             first success restores its share of events.",
            kinds.join(", ")
        );
        let title = format!("{} is failing on {node}", self.group.base_service);
        Some(ProblemInfo {
            node: Some(node.clone()),
            error: Some(first.last_error.clone()).filter(|error| !error.is_empty()),
            since: Some(first.since.clone()),
            ..self.problem(Severity::Error, ProblemKind::MemberFailing, title, detail)
        })
    }

    fn flapping_member(&self, member: &UnhealthyMemberInfo) -> Option<ProblemInfo> {
        let UnhealthyMemberInfo { node, removals, .. } = member;
        let detail = format!(
            "{node} was removed {removals} times, because the leader did not hear from it. Each time, other instances \
             may repeat its running events. Check whether it is suspended, short of CPU or memory, or losing its \
             network connection."
        );
        let title = format!("{node} keeps getting removed from {}", self.group.name);
        let problem = self.problem(Severity::Warning, ProblemKind::MemberFlapping, title, detail);
        (*removals > 0).then(|| ProblemInfo { node: Some(node.clone()), ..problem })
    }

    fn unreadable_state(&self) -> Option<ProblemInfo> {
        let ServiceInfo { name, base_service: service, keyed_state, .. } = self.group;
        let UnreadableStateInfo { keys, key, event, error } =
            keyed_state.as_ref()?.unreadable.as_ref()?;
        if error.starts_with(DIVERGED_PREFIX) {
            let detail = format!(
                "At least {}, for example with {event}. Nothing has run twice, and other keys are not affected. The \
                 runs resume by themselves once an instance has code that fits them.",
                count(*keys, "run is paused", "runs are paused"),
            );
            let title = format!("{service}'s code does not fit some workflow runs");
            let problem = self.problem(Severity::Error, ProblemKind::DivergedRuns, title, detail);
            let command = format!("tidings workflow ls {name} --status paused");
            return Some(ProblemInfo { error: Some(error.clone()), command, ..problem });
        }
        let detail = format!(
            "At least {}, for example {} with {event}. Nothing is lost, and other keys are not affected. Deploy a \
             version that can read the state. If only these states are wrong, keep a copy and repair them: `tidings \
             state set --help`.",
            count(*keys, "key waits", "keys wait"),
            key.as_deref().map_or_else(|| "the key".to_owned(), quoted),
        );
        let command = key.as_deref().and_then(|key| state_command(name, key));
        let command = command.unwrap_or_else(|| format!("tidings event show {event}"));
        let title = format!("{service} cannot read the state of some keys");
        let problem = self.problem(Severity::Error, ProblemKind::UnreadableState, title, detail);
        Some(ProblemInfo { error: Some(error.clone()), command, ..problem })
    }

    fn without_handler(&self) -> impl Iterator<Item = ProblemInfo> {
        let ServiceInfo { name, base_service: service, state, types, .. } = self.group;
        let counts = self.backlog.waiting_for(WaitReason::NoHandler);
        counts.filter(move |_| *state == ServiceState::Running).map(move |waiting| {
            let kind = printable(waiting.waits_for.kind.as_deref().unwrap_or_default());
            let topic = waiting.waits_for.topic.as_deref().unwrap_or("*");
            let detail = format!(
                "A version of the service used to handle such events, so {} in {}. Nothing is lost, and other keys \
                 are not affected. Deploy a version that handles them, or one that drops them with {}. If the \
                 handler is gone for good, give it up; the command below only counts the events that would stay \
                 unhandled.",
                count(waiting.events, "event waits", "events wait"),
                count(waiting.keys, "key", "keys"),
                self.advice.ignore,
            );
            let shown = if kind == ANY_TYPE { "every type" } else { &kind };
            let title = format!("No running version of {service} handles {shown} in {topic}");
            let is_read = |it: &EventTypeInfo| {
                !it.handled_by.is_empty() && TopicPattern::text_includes(&it.topic, topic)
            };
            let command = if types.is_empty() || types.iter().any(is_read) { format!("forget {name} {}", shell_option("--type", &kind)) } else { format!("unsubscribe {name}") };
            let command = format!("tidings service {command} --topic {} --dry-run", shell_quote(topic));
            ProblemInfo { command, ..self.problem(Severity::Error, ProblemKind::NoHandler, title, detail) }
        })
    }

    /// The problem that the patterns of the group match topics that it does not read.
    fn unread_topics(&self) -> Option<ProblemInfo> {
        let ServiceInfo { name, patterns, pattern_scope, members, .. } = self.group;
        let scope = pattern_scope.as_ref()?;
        let credentials = scope.credentials.join(", ");
        let cause = if scope.topics_without_capacity > 0 {
            format!(
                "It has no capacity for {}: beyond {GROUP_SUBSCRIPTIONS_MAX} topics, a service reads only those whose \
                 creators have few topics, and each credential has a subscription quota. Split the patterns across \
                 several services, or remove unused topics.",
                count(scope.topics_without_capacity, "topic", "topics")
            )
        } else if scope.topics_disputed > 0 && scope.credentials.len() < 2 {
            format!(
                "A credential that started the service keeps it from reading {}. Grant that credential these topics, \
                 or remove the service from it and restart the instances.",
                count(scope.topics_disputed, "topic", "topics")
            )
        } else if scope.topics_disputed > 0 {
            format!(
                "Only some of its credentials ({credentials}) allow {}. Give them the same topics, or remove the \
                 service from a credential that no longer runs it.",
                count(scope.topics_disputed, "topic", "topics")
            )
        } else if scope.allowed.is_empty() && !scope.credentials.is_empty() && !members.is_empty() {
            format!(
                "Its credentials ({credentials}) allow none of them; see `tidings credential allow --help`."
            )
        } else {
            return None;
        };
        let title = format!("{name} does not read all topics of {}", patterns.join(", "));
        let detail =
            format!("{cause} The service then receives the events that these topics still retain.");
        Some(self.problem(Severity::Error, ProblemKind::TopicsUnread, title, detail))
    }

    fn dead_letters_full(&self) -> Option<ProblemInfo> {
        let waiting = self.backlog.waiting_for(WaitReason::DeadLetterQuota).next()?;
        let ServiceInfo { name, dead_letters, dead_letter_bytes_max, .. } = self.group;
        let detail = format!(
            "{name} has used up its quota of {} MiB, or its disk quota, with {}. {} with a failed event; other keys \
             are not affected. Fix the cause, then redrive the dead letters of {name}.",
            dead_letter_bytes_max >> 20,
            count(*dead_letters, "dead letter", "dead letters"),
            count(waiting.keys, "key waits", "keys wait"),
        );
        let title = format!("{} has no capacity for dead letters", self.group.base_service);
        let command = format!("tidings dead ls {name}");
        Some(ProblemInfo {
            command,
            ..self.problem(Severity::Error, ProblemKind::DeadLettersFull, title, detail)
        })
    }

    /// The limit of the state, if it is reached.
    fn reached_state_limit(&self) -> Option<u64> {
        let state = self.group.keyed_state.as_ref()?;
        state.bytes_max.filter(|&it| state.bytes.saturating_sub(state.ask_bytes) >= it)
    }

    fn has_blocked_asks(&self) -> bool {
        self.group.keyed_state.as_ref().is_some_and(|state| state.has_blocked_asks)
    }

    fn state_full(&self) -> Option<ProblemInfo> {
        let keys_wait = match self.backlog.waiting_for(WaitReason::StateLimit).next() {
            Some(waiting) => count(waiting.keys, "key waits", "keys wait"),
            // The backlog counts a key whose ask has no capacity among the retries.
            None if self.has_blocked_asks() => "Keys wait".to_owned(),
            None => return None,
        };
        let name = &self.group.name;
        let state = self.group.keyed_state.as_ref()?;
        let (limit, remedy) = match self.reached_state_limit() {
            Some(n_bytes) => (
                format!("its limit of {}", show_size(n_bytes)),
                format!("Raise the limit with `tidings service set {name} --state-bytes SIZE`"),
            ),
            None => (
                "its disk quota".to_owned(),
                "Add disk space, or free the space used by handled events in a large topic (try `tidings topic set \
                 TOPIC --bytes SIZE --dry-run`)"
                    .to_owned(),
            ),
        };
        let answers = if state.ask_bytes > 0 && self.reached_state_limit().is_none() {
            format!(
                " Its asks occupy {} until their answers are handled, and those may be queued behind the waiting \
                 events.",
                show_size(state.ask_bytes),
            )
        } else {
            String::new()
        };
        let detail = format!(
            "{name} has reached {limit}. {keys_wait} with an event that would grow its state. Nothing is lost, and \
             other keys are not affected. {remedy}, or let the service delete or expire states.{answers}",
        );
        let title = format!("{} has no capacity for more state", self.group.base_service);
        let error = self.group.last_error.clone().filter(|_| self.has_blocked_asks());
        Some(ProblemInfo {
            error,
            ..self.problem(Severity::Error, ProblemKind::StateFull, title, detail)
        })
    }

    fn asks_full(&self) -> Option<ProblemInfo> {
        let ServiceInfo { name, base_service: service, keyed_state, unavailable, .. } = self.group;
        let state = keyed_state.as_ref();
        let state =
            state.filter(|it| is_nearly_full(it.ask_memory_bytes, it.ask_memory_bytes_max))?;
        let detail = format!(
            "Its asks use {} of {} MiB of memory, and {} open. At that quota, events whose handlers ask wait without \
             using attempts. Asks normally spill to disk, but not while their requests are queued or partitions are \
             leaving this cell. Look for a full topic, a stuck move, or an asked service that is down or behind; \
             `tidings state get {name} KEY` names it. Each request to another cell also keeps some memory. If those \
             have stalled a cycle of asks, dead-letter the waiting events with `tidings service dead-letter`, and \
             redrive them later.",
            state.ask_memory_bytes >> 20,
            state.ask_memory_bytes_max >> 20,
            count(state.open_asks, "ask is", "asks are"),
        );
        let title = format!("{service} has too many asks");
        Some(ProblemInfo {
            error: unavailable.clone(),
            command: "tidings service ls".to_owned(),
            ..self.problem(Severity::Error, ProblemKind::AsksFull, title, detail)
        })
    }

    fn large_state(&self) -> Option<ProblemInfo> {
        let ServiceInfo { name, base_service: service, keyed_state, .. } = self.group;
        let LargeStateInfo { key, bytes, limit } = keyed_state.as_ref()?.large.as_ref()?;
        let detail = format!(
            "The state of the key {} uses {} of at most {} KiB. Each change rewrites all of it, and an event that \
             pushes it over the limit becomes a dead letter or pauses its key. Keep the growing part in a map, whose \
             entries are stored individually.",
            quoted(key),
            bytes >> 10,
            limit >> 10,
        );
        let title = format!("A state of {service} nears its limit");
        let mut problem = self.problem(Severity::Warning, ProblemKind::LargeState, title, detail);
        if let Some(command) = state_command(name, key) {
            problem.command = command;
        }
        Some(problem)
    }

    /// What helps a hot key. A large state makes each of its events slow, whatever the handler does.
    fn hot_key_advice(&self) -> &'static str {
        let large = self.group.keyed_state.as_ref().and_then(|state| state.large.as_ref());
        // The backlog has only the start of each key.
        let is_waiting = |large: &LargeStateInfo| {
            self.backlog.keys.iter().any(|it| large.key.starts_with(&it.key))
        };
        if large.is_some_and(is_waiting) {
            "that key's state is large and is rewritten on each change, so keep its growing part in a map"
        } else {
            "make the handler faster, or choose finer-grained keys"
        }
    }

    /// One problem for each event type, with the nodes that cannot decode it.
    fn undecodable(&self) -> Vec<ProblemInfo> {
        let ServiceInfo {
            name, base_service: service, workers_by_node: places, dead_letters, ..
        } = self.group;
        let places = places.iter().filter(|_| *dead_letters > 0);
        let mut all: Vec<_> =
            places.flat_map(|it| it.undecodable.iter().map(|found| (&*it.node, found))).collect();
        all.sort_by_key(|(_, found)| &found.kind);
        let of_type = all.chunk_by(|a, b| a.1.kind == b.1.kind).filter_map(|of_type| {
            let (_, first) = of_type.iter().min_by_key(|(_, found)| &found.since)?;
            let nodes: Vec<_> = of_type.iter().map(|(node, _)| *node).collect();
            let kind = printable(&first.kind);
            let detail = format!(
                "The last {} events of this type there became dead letters. Deploy a version that reads them, or fix \
                 the publisher; then redrive them. Until then, `tidings service pause {name}` keeps new events \
                 pending.",
                of_type.iter().map(|(_, found)| found.events).sum::<u64>()
            );
            let title = format!("{service} cannot decode {kind} on {}", nodes.join(", "));
            Some(ProblemInfo {
                error: Some(first.last_error.clone()),
                since: Some(first.since.clone()),
                command: format!("tidings dead ls {name} {}", shell_option("--type", &kind)),
                ..self.problem(Severity::Critical, ProblemKind::Undecodable, title, detail)
            })
        });
        of_type.collect()
    }

    fn reading_limit(&self) -> Option<ProblemInfo> {
        let BacklogInfo { events, events_max, is_full, .. } = *self.backlog;
        let (severity, kind, title) = if is_full {
            (Severity::Critical, ProblemKind::BacklogFull, "reads no further events")
        } else if events_max > 0 && 2 * events >= events_max {
            (Severity::Warning, ProblemKind::BacklogLarge, "has used half of its reading limit")
        } else {
            return None;
        };
        let detail = format!(
            "{events} events are read but not settled. At {events_max}, later events for all keys wait until some of \
             these are settled.{}",
            self.largest_keys(None)
        );
        Some(self.problem(severity, kind, format!("{} {title}", self.group.base_service), detail))
    }

    /// For how long events have waited. A long job that makes progress does not count, and neither does its key.
    fn waiting_ms(&self) -> u64 {
        self.group.oldest_waiting_ms.unwrap_or(self.group.oldest_unsettled_ms)
    }

    fn is_behind(&self) -> bool {
        let n_waiting = self.group.lag.saturating_sub(self.backlog.running);
        n_waiting > BEHIND_EVENTS && self.waiting_ms() > BEHIND_MS
    }

    /// Names the bottleneck of a group whose events are late.
    fn behind(&self) -> Option<ProblemInfo> {
        let BacklogInfo { workers, busy_workers, unread, is_full, .. } = *self.backlog;
        if self.group.state != ServiceState::Running || !self.is_behind() {
            return None;
        }
        let service = &self.group.base_service;
        let most = self.backlog.reasons.first();
        let behind = |cause: String| {
            let title = format!("{service} is falling behind");
            let pending = self.pending();
            self.problem(Severity::Error, ProblemKind::Behind, title, format!("{pending}{cause}"))
        };
        let reason = most.map(|most| &most.waits_for.reason);
        let is_scanning = !is_full && unread > most.map_or(0, |most| most.events);
        let BacklogInfo { payload_bytes, payload_bytes_max, .. } = *self.backlog;
        Some(match reason {
            Some(reason @ (WaitReason::ServiceLimit | WaitReason::TenantLimit)) => {
                self.limited(reason)
            }
            // The author has asked for this delay.
            Some(WaitReason::FullBatch) => return None,
            // Users cannot change the code of a bridge.
            _ if workers > 0
                && busy_workers == workers
                && bridge_name(&self.group.name).is_some() =>
            {
                behind(format!(
                    " All {workers} workers are busy, so its destination sets the pace."
                ))
            }
            _ if workers > 0 && busy_workers == workers => behind(format!(
                " All {workers} workers are busy. Add workers with {}, {}, or make the handler faster.",
                self.advice.workers, self.advice.scale
            )),
            // The next event does not fit, so the limit is seldom reached exactly.
            _ if payload_bytes > 0 && payload_bytes >= payload_bytes_max / 10 * 9 => {
                behind(format!(
                    " Only {busy_workers} of {workers} workers are busy, because their events fill the \
                 {} MiB of memory that the service may use. Raise `delivery.bytes`, or publish \
                 smaller events.",
                    payload_bytes_max >> 20
                ))
            }
            Some(WaitReason::EarlierEvent) if !is_scanning => {
                let detail = format!(
                    "{} Events with the same key are handled one at a time, so more workers do not help: {}.{}",
                    self.pending(),
                    self.hot_key_advice(),
                    self.largest_keys(reason)
                );
                self.problem(
                    Severity::Error,
                    ProblemKind::HotKey,
                    format!("{service} has a hot key"),
                    detail,
                )
            }
            Some(WaitReason::Retry | WaitReason::Operator) if !is_scanning => self.blocked_key()?,
            _ if is_scanning => behind(format!(
                " Workers are idle while the leader scans the log, as it must after a failover: {} left to read.",
                count(unread, "event is", "events are")
            )),
            _ => behind(most.map_or_else(String::new, |most| {
                format!(" Most wait for {}.", most.waits_for.text)
            })),
        })
    }

    fn limited(&self, reason: &WaitReason) -> ProblemInfo {
        let service = &self.group.base_service;
        let pending = self.pending();
        let Advice { limit, tenant_limit, .. } = self.advice;
        let setting = if *reason == WaitReason::ServiceLimit { limit } else { tenant_limit };
        let advice = format!("More workers do not help; raise the limit with {setting}.");
        if *reason == WaitReason::ServiceLimit {
            let title = format!("{service} is at the limit that its author set");
            return self.problem(
                Severity::Warning,
                ProblemKind::Limited,
                title,
                format!("{pending} {advice}"),
            );
        }
        let tenants = self.backlog.tenants.iter().take(NAMES_MAX);
        let tenants: Vec<_> =
            tenants.map(|it| format!("{} for {}", it.events, quoted(&it.tenant))).collect();
        let title = format!("{service}: tenants are at the limit that the author set");
        let detail = format!(
            "Events wait: {}. Other tenants are not affected. {advice}",
            tenants.join(", ")
        );
        self.problem(Severity::Notice, ProblemKind::Limited, title, detail)
    }

    /// The problem of a key whose later events wait behind a failed event. Failed events with no events behind them are
    /// only retrying.
    fn blocked_key(&self) -> Option<ProblemInfo> {
        let key = self.backlog.keys.iter().find(|key| {
            key.events > 1
                && matches!(key.waits_for.reason, WaitReason::Retry | WaitReason::Operator)
        })?;
        let event = key.offset.map(|offset| format!(" {}@{offset}", key.topic)).unwrap_or_default();
        let detail = format!(
            "Later events with the key {} wait until the failed event{event} succeeds or is dead-lettered. Other keys \
             are not affected.{}",
            quoted(&key.key),
            self.largest_keys(Some(&key.waits_for.reason))
        );
        let title = format!("{} has a blocked key", self.group.base_service);
        let command = format!("tidings service retrying {}", self.group.name);
        Some(ProblemInfo {
            command,
            ..self.problem(Severity::Warning, ProblemKind::BlockedKey, title, detail)
        })
    }

    /// A sentence for each of the keys with the most events, for one reason or for all reasons.
    fn largest_keys(&self, reason: Option<&WaitReason>) -> String {
        let keys = self.backlog.keys.iter();
        let keys = keys.filter(|key| reason.is_none_or(|reason| key.waits_for.reason == *reason));
        let sentences = keys.take(NAMES_MAX).map(|key| {
            let events = count(key.events, "event waits", "events wait");
            format!(" Key {}: {events} for {}.", quoted(&key.key), key.waits_for.text)
        });
        sentences.collect()
    }
}

/// The command that shows a key; `None` if no shell can pass the key.
fn state_command(group: &str, key: &str) -> Option<String> {
    let command = CommandLine::new("tidings state get").operand(group).operand(key);
    (!key.contains('\0')).then(|| command.to_string())
}

fn dead_letter_command(group: &str, event: &str) -> String {
    format!("tidings service dead-letter {group} {event} --reason 'blocks its thread'")
}
