//! Losses of unhandled events, as problems and as incidents.

use std::collections::BTreeMap;

use tidings_api::{
    IncidentInfo, IncidentKind, ProblemInfo, ProblemKind, Severity, printable, time_text,
};
use tidings_state_machine::{Loss, LossCause, LossRecord};
use tidings_types::name::service_of;

use crate::problems::text::{count, problem};

/// The losses that a problem describes.
const DESCRIBED_MAX: usize = 3;

/// One problem for each group whose last loss is recent at this cluster time. The newest record comes first.
pub(crate) fn loss_problems(records: &[LossRecord], now_ms: u64) -> Vec<ProblemInfo> {
    let mut by_group = BTreeMap::<_, Vec<_>>::new();
    for record in records.iter().filter(|record| record.is_recent(now_ms)) {
        by_group.entry(record.loss.group.as_ref().map(|it| it.as_str())).or_default().push(record);
    }
    by_group.into_iter().map(|(group, records)| of_group(group, &records)).collect()
}

pub(crate) fn loss_incident(record: &LossRecord, node: &str) -> IncidentInfo {
    IncidentInfo {
        time: time_text(record.first_wall_ms),
        kind: IncidentKind::EventsLost,
        node: node.to_owned(),
        service: record.loss.group.as_ref().map(ToString::to_string),
        message: describe(&record.loss),
    }
}

fn of_group(group: Option<&str>, records: &[&LossRecord]) -> ProblemInfo {
    let losses = || records.iter().map(|record| &record.loss);
    let n_events = count(
        losses().map(|loss| loss.n_events).fold(0, u64::saturating_add),
        "unhandled event",
        "unhandled events",
    );
    let title = format!("{} has lost {n_events}", group.unwrap_or("The cluster"));
    let deleted = losses().find(|it| matches!(it.cause, LossCause::Overrun | LossCause::IdleGroup));
    let (severity, command) = match deleted {
        Some(loss) => (Severity::Error, format!("tidings topic show {}", loss.source)),
        None => (Severity::Warning, "tidings service ls".to_owned()),
    };
    let described: Vec<_> = losses()
        .take(DESCRIBED_MAX)
        .map(|it| format!("{}. {}", describe(it), advice(it.cause)))
        .collect();
    ProblemInfo {
        detail: format!("{} This problem clears an hour after the last loss.", described.join(" ")),
        since: records.iter().map(|record| record.first_wall_ms).min().map(time_text),
        base_service: group.map(|group| service_of(group).0.to_owned()),
        service: group.map(str::to_owned),
        command,
        ..problem(severity, ProblemKind::EventsLost, title)
    }
}

fn describe(Loss { group, source, cause, n_events }: &Loss) -> String {
    let group = group.as_ref().map_or("", |group| group.as_str());
    let events = count(*n_events, "event", "events");
    let source = printable(source);
    match cause {
        LossCause::Overrun | LossCause::IdleGroup => {
            format!("Retention deleted {events} of {source} that {group} had not handled")
        }
        LossCause::Seek => format!("{group} was moved past {events} of {source}"),
        LossCause::Unsubscribed => {
            format!("{group} was unsubscribed from {source} with {events} pending")
        }
        LossCause::GroupRemoved => {
            format!("{group} was removed with {events} of {source} unhandled")
        }
        LossCause::TypeForgotten => {
            format!("{group} gave up its handler for {source} with up to {events} pending")
        }
        LossCause::TopicRemoved => {
            format!("The topic {source} was removed with {events} scheduled")
        }
        LossCause::Corrupted => {
            format!("{events} of {source} that {group} had not handled were corrupted on all nodes")
        }
    }
}

const fn advice(cause: LossCause) -> &'static str {
    match cause {
        LossCause::Overrun => {
            "The topic has `--overrun drop`: change that, keep its events for longer, or make the service faster."
        }
        LossCause::IdleGroup => {
            "They had waited a week for it to run. If it is gone for good, see `tidings service rm --help`."
        }
        LossCause::Seek
        | LossCause::Unsubscribed
        | LossCause::GroupRemoved
        | LossCause::TypeForgotten => {
            "You can still read them in their topic until retention deletes them."
        }
        LossCause::TopicRemoved => {
            "If they are needed, their publishers have to schedule them again."
        }
        LossCause::Corrupted => "They were given up. A backup may still have them.",
    }
}
