//! Problems with disks: their speed, who holds their space, and which commands free it.
//!
//! The command of each problem only shows data. The commands that delete data are in its text, as dry runs.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use tidings_api::{ProblemInfo, ProblemKind, Severity};
use tidings_config::quantity::show_rounded_size;
use tidings_log::DiskSpace;
use tidings_node::storage::LogReport;
use tidings_replica::DiskSpeed;
use tidings_state_machine::StateMachine;
use tidings_types::disk_quota::Holder;
use tidings_types::name::service_of;

use crate::problems::text::problem;

/// Holders that the problem of a full disk names.
const HOLDERS_MAX: usize = 3;

/// The data of one holder.
#[derive(Debug)]
pub(crate) struct Holding {
    holder: Holder,
    /// The name of its topic or group.
    name: String,
    n_bytes: u64,
}

impl Holding {
    /// The holders that use the most disk space, the largest first.
    pub(crate) fn largest(state: &StateMachine) -> Vec<Self> {
        let mut usage: Vec<_> = state.disk().usage().collect();
        usage.sort_by_key(|&(_, n_bytes)| Reverse(n_bytes));
        let holdings =
            usage.into_iter().filter_map(|(holder, n_bytes)| Self::new(state, holder, n_bytes));
        holdings.take(HOLDERS_MAX).collect()
    }

    fn new(state: &StateMachine, holder: Holder, n_bytes: u64) -> Option<Self> {
        let name = match holder {
            Holder::Events(topic) | Holder::Scheduled(topic) => {
                state.topic_name(topic)?.to_string()
            }
            Holder::State(group)
            | Holder::Steps(group)
            | Holder::DeadLetters(group)
            | Holder::Replies(group) => state.groups().topics_of(group)?.0.to_string(),
        };
        Some(Self { holder, name, n_bytes })
    }

    /// The data in words, such as `the state of the group ledger`.
    fn subject(&self) -> String {
        let data = match self.holder {
            Holder::Steps(_) => "step results of the service",
            Holder::Events(_) => "events of the topic",
            Holder::Scheduled(_) => "scheduled events of the topic",
            Holder::State(_) => "state of the service",
            Holder::DeadLetters(_) => "dead letters of the service",
            Holder::Replies(_) => "replies of the service",
        };
        format!("the {data} {}", self.name)
    }

    fn command(&self) -> String {
        let command = match self.holder {
            Holder::Events(_) => "topic show",
            Holder::Scheduled(_) => "event scheduled --topic",
            Holder::State(_) | Holder::Steps(_) | Holder::Replies(_) => "service show",
            Holder::DeadLetters(_) => "dead ls",
        };
        format!("tidings {command} {}", self.name)
    }

    fn remedy(&self) -> String {
        let name = &self.name;
        let deletions = match self.holder {
            Holder::Replies(_) => return "Old replies are dropped automatically.".to_owned(),
            Holder::Events(_) => format!(
                "`tidings topic set {name} --bytes SIZE --dry-run`. It then deletes the oldest events that all \
                 services have settled; with `--overrun drop`, it deletes unhandled events too"
            ),
            Holder::Scheduled(_) => format!(
                "`tidings topic rm {name} --dry-run`. It then deletes the topic with all its events; for individual \
                 events, see `tidings event cancel --help`"
            ),
            Holder::Steps(_) => {
                return "Space is freed as jobs finish. Let waiting jobs continue, cancel some, or add disk space."
                    .to_owned();
            }
            Holder::State(_) => format!(
                "`tidings service rm {name} --delete-state --dry-run`. It then deletes the service with all its \
                 state, once it is stopped; for individual keys, see `tidings state rm --help`"
            ),
            Holder::DeadLetters(_) => {
                format!(
                    "`tidings dead discard {name} --all --dry-run`. It then deletes the dead letters"
                )
            }
        };
        format!(
            "If you add disk space, everything resumes and nothing is lost. If you no longer need that data, preview \
             this command, then run it without --dry-run: {deletions}."
        )
    }
}

/// The problem of a node whose disk is full. `largest` are the largest holders.
pub(crate) fn disk_full(node: &str, log: &LogReport, largest: &[Holding]) -> Option<ProblemInfo> {
    let mut detail = match log.space {
        DiskSpace::Available => return None,
        _ if log.lacks_descriptor => return None,
        DiskSpace::PublishPaused => "Publishing is paused there.",
        DiskSpace::DeliveryPaused => "Publishing and delivery are paused there.",
    }
    .to_owned();
    let describe = |it: &Holding| format!("{} for {}", show_rounded_size(it.n_bytes), it.subject());
    let sizes = largest.iter().map(describe).collect::<Vec<_>>().join(", ");
    detail += &largest.first().map_or_else(
        || " Free some disk space.".to_owned(),
        |first| format!(" Top disk usage: {sizes}. {}", first.remedy()),
    );
    let command = largest.first().map_or_else(|| "tidings node ls".to_owned(), Holding::command);
    Some(ProblemInfo {
        detail,
        command,
        ..problem(Severity::Outage, ProblemKind::DiskFull, format!("{node} is low on disk space"))
    })
}

/// The problem of a node whose disk is slow.
pub(crate) fn disk_slow(node: &str, speed: DiskSpeed) -> Option<ProblemInfo> {
    let (sync_time, severity, consequence) = match speed {
        DiskSpeed::Normal => return None,
        DiskSpeed::Slow(sync_time) => (
            sync_time,
            Severity::Warning,
            "No majority of nodes is significantly faster, so it keeps serving, and each publish waits that long.",
        ),
        DiskSpeed::Outlier(sync_time) => (
            sync_time,
            Severity::Error,
            "The other nodes are much faster, so it hands leadership and its clients over to them, and reports not \
             ready. It returns to service once its disk has been fast for ten seconds.",
        ),
    };
    Some(ProblemInfo {
        detail: format!(
            "Syncing its log takes {} ms. {consequence} Check the disk, its limits, and other programs that use it.",
            sync_time.as_millis()
        ),
        command: "tidings node ls".to_owned(),
        ..problem(severity, ProblemKind::DiskSlow, format!("The disk of {node} is slow"))
    })
}

/// The problem of a node whose store takes this long for a flush.
pub(crate) fn flushes_slow(node: &str, flush_time: Duration) -> ProblemInfo {
    ProblemInfo {
        detail: format!(
            "Flushing its state, timers and dead letters takes {} s. Write-heavy services have to wait, or this node \
             falls behind. Check the disk, its IOPS limit, and other programs that use it.",
            flush_time.as_secs()
        ),
        command: "tidings node ls".to_owned(),
        ..problem(Severity::Warning, ProblemKind::DiskSlow, format!("The disk of {node} is slow"))
    }
}

/// One problem for each quota that is used up, with its largest holder. The problem of a full disk replaces them.
pub(crate) fn used_up_quotas(state: &StateMachine) -> Vec<ProblemInfo> {
    let quotas = state.disk().disk_quotas();
    let used_up =
        state.disk().usage().filter(|&(it, _)| !quotas.is_disk_full && quotas.is_used_up_here(it));
    let mut used_up: Vec<_> = used_up.collect();
    let mut owners = BTreeSet::new();
    used_up.sort_by_key(|&(_, n_bytes)| Reverse(n_bytes));
    used_up
        .retain(|&(holder, _)| state.disk().quota_owner(holder).is_none_or(|it| owners.insert(it)));
    let describe = |(holder, n_bytes)| {
        let mut problem = used_up_quota(&Holding::new(state, holder, n_bytes)?, quotas.quota_bytes);
        if let Some(owner) = state.disk().quota_owner(holder) {
            problem.detail += &format!(
                " All topics that the credential {owner} created under its prefix share this quota."
            );
        }
        if matches!(holder, Holder::Events(_) | Holder::Scheduled(_)) {
            problem.detail += &overdrawn_groups(state);
        }
        Some(problem)
    };
    let mut problems: Vec<_> = used_up.into_iter().filter_map(describe).collect();
    for (&topic, &cell) in &quotas.full_elsewhere {
        problems.extend(state.topic_name(topic).map(|name| full_in_cell(name.as_str(), cell)));
    }
    problems
}

fn full_in_cell(topic: &str, cell: u16) -> ProblemInfo {
    let title = format!("The topic {topic} has used up its disk quota in cell {cell}");
    ProblemInfo {
        detail: format!(
            "Its publishers get an error in every cell, while other topics and services continue. Check the status of \
             cell {cell} for ways to free space."
        ),
        command: "tidings cell ls".to_owned(),
        ..problem(Severity::Critical, ProblemKind::DiskQuotaUsedUp, title)
    }
}

/// A sentence about the groups whose handlers wait instead of emitting to full topics, if there are any.
fn overdrawn_groups(state: &StateMachine) -> String {
    let burst_allowances = &state.disk().disk_quotas().burst_allowances;
    if burst_allowances.is_empty() {
        return String::new();
    }
    let names: Vec<_> =
        burst_allowances.keys().take(HOLDERS_MAX).map(|name| name.as_str()).collect();
    format!(
        " These services' handlers are waiting because they emitted too much to full topics: {}{}.",
        names.join(", "),
        if burst_allowances.len() > names.len() { ", and others" } else { "" }
    )
}

fn used_up_quota(holding: &Holding, quota_bytes: u64) -> ProblemInfo {
    let (consequence, group) = match holding.holder {
        Holder::Replies(_) => ("Replies are kept for a shorter time", Some(&holding.name)),
        Holder::Events(_) | Holder::Scheduled(_) => (
            "Publishers of such events get an error, and handlers emit them within the burst allowance of their service",
            None,
        ),
        Holder::Steps(_) => ("New jobs will wait before their first step", Some(&holding.name)),
        Holder::State(_) => ("Events that would grow the state must wait", Some(&holding.name)),
        Holder::DeadLetters(_) => {
            ("Events wait instead of becoming dead letters", Some(&holding.name))
        }
    };
    ProblemInfo {
        detail: format!(
            "The size is {}, and the free space allows a quota of {}. {consequence}; other topics and services are \
             not affected. {}",
            show_rounded_size(holding.n_bytes),
            show_rounded_size(quota_bytes),
            holding.remedy()
        ),
        base_service: group.map(|name| service_of(name).0.to_owned()),
        service: group.cloned(),
        command: holding.command(),
        ..problem(
            Severity::Critical,
            ProblemKind::DiskQuotaUsedUp,
            format!("No disk space is left for {}", holding.subject()),
        )
    }
}
