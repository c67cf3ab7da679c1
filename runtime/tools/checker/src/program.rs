//! Judges a user's program: its handlers must have run, and its dead letters must be allowed.
//!
//! The invariants hold also if every event is ignored or becomes a dead letter. Such a run shows
//! nothing about the program, so it must not pass.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// A summary of a program's services for a whole run, and the allowances of its publish file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramSummary {
    /// Each published type, once.
    pub types: Vec<TypeSummary>,
    /// The summary of each group, by its name. The groups of a broadcast service count as one.
    pub groups: BTreeMap<String, GroupSummary>,
    /// The allowances, by the name of a group.
    pub allowed: BTreeMap<String, Allowance>,
    /// The result of the user's final check, if there is one.
    pub check: Option<FinalCheck>,
    /// The failures at the start of the user's programs, and those of its load command and outboxes.
    #[serde(default)]
    pub source_failures: Vec<ProgramFailure>,
}

/// The result of the command with which a user checks the effects of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinalCheck {
    pub command: String,
    /// How it ended. `None` if it has passed.
    pub failure: Option<String>,
    /// Its last lines, each quoted after a line break.
    #[serde(default)]
    pub output: String,
}

/// The events of one published type.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TypeSummary {
    pub topic: String,
    /// The type.
    pub kind: String,
    /// Handlers that started on its events, in all groups.
    pub n_started: u64,
}

/// The work of one group, on published events and on events that services emitted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupSummary {
    /// Topic and type of each of its handlers. Both can be patterns.
    pub handlers: Vec<(String, String)>,
    /// Its program uses no library, and so writes no journal. Only its topics, lag and dead letters are known.
    pub is_unobserved: bool,
    /// Whether it is the group of a webhook, and so is unobserved too.
    #[serde(default)]
    pub is_webhook: bool,
    /// The service reads its topics again at each start. So its events are not in the history: they
    /// repeat on purpose.
    pub replays: bool,
    /// Handlers that started.
    pub n_started: u64,
    /// Handlers that succeeded.
    pub n_succeeded: u64,
    /// The topics on whose events handlers have started.
    pub topics_started: BTreeSet<String>,
    /// The topics with deliveries that are not in the history, such as those that only a new version reads.
    pub topics_unrecorded: BTreeSet<String>,
    /// Deliveries that are not in the history, because their events came after the drain or are no longer in the log.
    #[serde(default)]
    pub n_unrecorded: u64,
    /// Timers that had not fired at the end.
    pub n_timers: u64,
    /// What another version of its program has done, if a deploy or a canary has run one.
    pub new_version: Option<VersionSummary>,
    /// Its dead letters, without those that only the kills of the run have caused.
    pub n_dead_letters: u64,
    /// Type, reason and error of the first of them.
    pub first_dead_letter: Option<String>,
    /// Events that were left when the run stopped waiting for the group.
    pub n_unsettled: u64,
    /// State and last error of the group at that time.
    pub last_state: Option<String>,
}

/// The work of the version of a program that a run has deployed, in one group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionSummary {
    /// Events that it has started or ignored.
    pub n_delivered: u64,
    pub n_succeeded: u64,
}

/// The allowances of a `[service.NAME]` section of the publish file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Allowance {
    /// Most dead letters.
    pub dead_letters: u64,
    /// Whether none of its handlers has to run.
    pub idle: bool,
}

/// Why a program fails its run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramFailure {
    /// A description of the failure.
    pub what: String,
    /// Advice on what to change.
    pub help: String,
}

impl ProgramSummary {
    /// All reasons why the program fails, causes before their effects. Empty if it passes.
    pub fn failures(&self) -> Vec<ProgramFailure> {
        let mistakes = self.mistakes_in_file();
        if !mistakes.is_empty() {
            // The run has ended before its load, so the counts mean nothing.
            return mistakes;
        }
        let groups = || self.groups.iter().map(|(name, group)| (name.as_str(), group));
        let dead = groups().filter_map(|(name, group)| self.dead_letters(name, group));
        let stuck = groups().filter_map(|(name, group)| unsettled(name, group));
        let unhandled = self.types.iter().filter_map(|it| self.unhandled_type(it));
        let idle = groups().filter_map(|(name, group)| self.idle_service(name, group));
        let useless = groups().filter_map(|(name, group)| self.without_success(name, group));
        let sources = self.source_failures.iter().cloned();
        sources
            .chain(dead)
            .chain(stuck)
            .chain(unhandled)
            .chain(idle)
            .chain(useless)
            .chain(self.failed_check())
            .collect()
    }

    /// The [failures](Self::failures) that a lack of CPU time can explain: a service's backlog, its idleness, and a
    /// final check that ran too early.
    pub fn delays(&self) -> Vec<ProgramFailure> {
        let mut delays = Vec::new();
        for (name, group) in self.groups.iter().filter(|(_, group)| group.n_unsettled > 0) {
            delays.extend(unsettled(name, group));
            delays.extend(self.idle_service(name, group));
        }
        if !delays.is_empty() {
            delays.extend(self.failed_check());
        }
        delays
    }

    pub fn failed_check(&self) -> Option<ProgramFailure> {
        let FinalCheck { command, failure, output } = self.check.as_ref()?;
        Some(ProgramFailure {
            what: format!("the final check `{command}` {}{output}", failure.as_ref()?),
            help: "its whole output is beside the history".to_owned(),
        })
    }

    /// Why the run says nothing about a deploy.
    pub fn doubts(&self) -> Vec<String> {
        let untried = self.groups.iter().filter(|(name, group)| {
            !self.allowance(name).idle && group.new_version.is_some_and(|it| it.n_delivered == 0)
        });
        untried
            .map(|(name, _)| format!("the deployed version got no event of service {name}"))
            .collect()
    }

    /// The parts of the program about which a pass says nothing, each as a phrase.
    pub fn not_checked(&self) -> Vec<String> {
        let mut parts = Vec::new();
        for (name, group) in &self.groups {
            if group.is_webhook {
                parts.push(format!("order and repeats of the requests of the webhook {name}"));
                continue;
            }
            if group.is_unobserved {
                parts.push(format!(
                    "deliveries to {name}, whose program writes no journal of its handlers"
                ));
                continue;
            }
            if group.replays {
                parts.push(format!("deliveries to {name}, which replays at each start"));
            } else if !group.topics_unrecorded.is_empty() {
                let topics = Vec::from_iter(group.topics_unrecorded.iter().cloned()).join(", ");
                parts.push(format!(
                    "order and repeats of the events that {name} got from programs and timers, on {topics}"
                ));
            }
            if group.n_unrecorded > 0 {
                parts.push(format!(
                    "deliveries to {name} of events that came after the drain, or that are deleted: {}",
                    group.n_unrecorded
                ));
            }
            // The timer topic of a group has the name of the group after the topic of its handler.
            let has_run = |topic: &String| {
                group.topics_started.iter().any(|started| matches_pattern(topic, started))
                    || group.topics_started.contains(&format!("{topic}.{name}"))
            };
            let idle = list(group.handlers.iter().filter(|(topic, _)| !has_run(topic)));
            parts.extend(
                (!idle.is_empty()).then(|| format!("handlers of {name} that never ran: {idle}")),
            );
            let n_timers = group.n_timers;
            parts.extend(
                (n_timers > 0)
                    .then(|| format!("timers of {name} that were not due yet: {n_timers}")),
            );
            if group.new_version.is_some_and(|it| it.n_succeeded == 0) {
                parts.push(format!("the deployed version of {name}, which has handled no event"));
            }
        }
        parts
    }

    /// Topics and groups of the publish file that the program does not have.
    pub fn mistakes_in_file(&self) -> Vec<ProgramFailure> {
        let unread = self
            .types
            .iter()
            .filter(|it| self.handlers().all(|(topic, _)| !matches_pattern(topic, &it.topic)));
        let unread = unread.map(|TypeSummary { topic, kind, .. }| ProgramFailure {
            what: format!("no handler can run for {kind}: no service subscribes to topic {topic}"),
            help: format!("correct `topic` in the publish file; {}", self.handled_types()),
        });
        let names: Vec<_> = self.groups.keys().map(String::as_str).collect();
        let unknown = self.allowed.keys().filter(|name| !self.groups.contains_key(*name));
        let unknown = unknown.map(|name| ProgramFailure {
            what: format!(
                "the publish file has [service.{name}], but the program has no such service"
            ),
            help: format!("correct the name; the program has the services {}", names.join(", ")),
        });
        unread.chain(unknown).collect()
    }

    fn dead_letters(&self, name: &str, group: &GroupSummary) -> Option<ProgramFailure> {
        let n_dead = group.n_dead_letters;
        let n_allowed = self.allowance(name).dead_letters;
        let first = group.first_dead_letter.as_deref().unwrap_or_default();
        let noun = if n_dead == 1 { "dead letter" } else { "dead letters" };
        (n_dead > n_allowed).then(|| ProgramFailure {
            what: format!(
                "service {name} has {n_dead} {noun}, and the publish file allows {n_allowed}; the \
                 first is {first}"
            ),
            help: format!(
                "correct the handler, or `type` and `data` in the publish file; if dead letters \
                 are intended, write `dead_letters = {n_dead}` or more under {} there",
                section(name)
            ),
        })
    }

    fn unhandled_type(&self, published: &TypeSummary) -> Option<ProgramFailure> {
        let TypeSummary { topic, kind, n_started } = published;
        let may_handle = |group: &GroupSummary| {
            group.is_unobserved && group.handlers.iter().any(|(read, _)| read == topic)
        };
        if *n_started > 0 || self.groups.values().any(may_handle) {
            return None;
        }
        let help = if self.handlers().any(|(_, handled)| handled == kind) {
            "it has a handler, so its events were not stored or not decoded: check `rate`, `key` \
             and `data` in the publish file"
                .to_owned()
        } else {
            format!("correct `type` in the publish file; {}", self.handled_types())
        };
        Some(ProgramFailure { what: format!("no handler ran for {kind} on topic {topic}"), help })
    }

    fn idle_service(&self, name: &str, group: &GroupSummary) -> Option<ProgramFailure> {
        (group.n_started == 0 && !group.is_unobserved && !self.allowance(name).idle).then(|| ProgramFailure {
            what: format!("no handler of service {name} ran"),
            help: format!(
                "publish one of its types ({}), or write `idle = true` under {} in the publish file",
                list(group.handlers.iter()),
                section(name)
            ),
        })
    }

    /// Returns the failure of a group in which no handler has succeeded. Allowed dead letters, and the work of the old
    /// version, must not hide a program that handles nothing.
    fn without_success(&self, name: &str, group: &GroupSummary) -> Option<ProgramFailure> {
        let is_useless = |it: VersionSummary| it.n_delivered > 0 && it.n_succeeded == 0;
        let version = match group.new_version {
            _ if self.allowance(name).idle => return None,
            _ if group.n_started > 0 && group.n_succeeded == 0 => "",
            Some(version) if is_useless(version) => " in the deployed version",
            _ => return None,
        };
        Some(ProgramFailure {
            what: format!("no handler of service {name} succeeded{version}"),
            help: "it has failed or ignored all its events; its log is beside the history"
                .to_owned(),
        })
    }

    fn allowance(&self, group: &str) -> Allowance {
        self.allowed.get(group).copied().unwrap_or_default()
    }

    fn handlers(&self) -> impl Iterator<Item = &(String, String)> {
        self.groups.values().flat_map(|group| &group.handlers)
    }

    fn handled_types(&self) -> String {
        match self.handlers().next() {
            Some(_) => format!("the program handles {}", list(self.handlers())),
            None => "the program has no service".to_owned(),
        }
    }
}

/// Whether the topic or the type of a handler includes this name. A final `*` stands for any rest.
pub fn matches_pattern(pattern: &str, name: &str) -> bool {
    pattern.strip_suffix('*').map_or(pattern == name, |prefix| name.starts_with(prefix))
}

fn unsettled(name: &str, group: &GroupSummary) -> Option<ProgramFailure> {
    let n_left = group.n_unsettled;
    let state = group.last_state.as_deref().unwrap_or_default();
    (n_left > 0).then(|| ProgramFailure {
        what: format!("service {name} made no more progress, with {n_left} events left: {state}"),
        help: "correct the cause of its error; the run waits for a retry as long as --for, and at \
               least a minute"
            .to_owned(),
    })
}

fn list<'a>(handlers: impl Iterator<Item = &'a (String, String)>) -> String {
    let mut texts: Vec<_> = handlers.map(|(topic, kind)| format!("{kind} on {topic}")).collect();
    texts.sort();
    texts.dedup();
    texts.join(", ")
}

/// The header of a group's section. In TOML, a name with a dot needs quotes.
fn section(group: &str) -> String {
    if group.contains('.') { format!("[group.\"{group}\"]") } else { format!("[service.{group}]") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn healthy() -> ProgramSummary {
        let topic = "parcels".to_owned();
        let kind = "parcel.booked.v1".to_owned();
        let handlers = vec![(topic.clone(), kind.clone())];
        let billing =
            GroupSummary { handlers, n_started: 9, n_succeeded: 9, ..GroupSummary::default() };
        ProgramSummary {
            types: vec![TypeSummary { topic, kind, n_started: 9 }],
            groups: [("billing".to_owned(), billing)].into(),
            ..ProgramSummary::default()
        }
    }

    fn failures(
        change: impl FnOnce(&mut GroupSummary),
        allowed_group: &str,
        dead_letters: u64,
    ) -> Vec<String> {
        let mut summary = healthy();
        change(summary.groups.get_mut("billing").unwrap());
        summary.allowed.insert(allowed_group.to_owned(), Allowance { dead_letters, idle: false });
        summary.failures().into_iter().map(|failure| failure.what).collect()
    }

    #[test]
    fn an_allowance_is_a_maximum_for_one_existing_group() {
        assert_eq!(failures(|group| group.n_dead_letters = 3, "billing", 3), [""; 0]);
        let too_many = failures(|group| group.n_dead_letters = 4, "billing", 3);
        assert!(too_many[0].contains("has 4 dead letters, and the publish file allows 3"));
        assert!(failures(|_| {}, "biling", 3)[0].contains("no such service"));
    }

    /// A service that decodes nothing must fail, however many dead letters it may have.
    #[test]
    fn allowed_dead_letters_do_not_excuse_a_group_without_a_handler_call() {
        let all_dead = |group: &mut GroupSummary| {
            group.n_started = 0;
            group.n_dead_letters = 9;
        };
        assert_eq!(failures(all_dead, "billing", 9), ["no handler of service billing ran"]);
    }

    #[test]
    fn each_version_must_handle_an_event() {
        let deployed = |n_delivered, n_succeeded| {
            let mut summary = healthy();
            summary.groups.get_mut("billing").unwrap().new_version =
                Some(VersionSummary { n_delivered, n_succeeded });
            (summary.failures().len(), summary.doubts().len())
        };
        assert_eq!([deployed(5, 1), deployed(5, 0), deployed(0, 0)], [(0, 0), (1, 0), (0, 1)]);
        let all_dead = |group: &mut GroupSummary| {
            group.n_succeeded = 0;
            group.n_dead_letters = 9;
        };
        assert_eq!(failures(all_dead, "billing", 9), ["no handler of service billing succeeded"]);
    }

    #[test]
    fn a_group_that_is_stuck_fails_with_its_error() {
        let stuck = |group: &mut GroupSummary| {
            group.n_unsettled = 5;
            group.last_state = Some("paused; no database".to_owned());
        };
        assert!(failures(stuck, "billing", 0)[0].ends_with("5 events left: paused; no database"));
    }
}
