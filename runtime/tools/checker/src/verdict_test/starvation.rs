//! A starved machine excuses a lack of progress, and never a loss.

use super::common::{GROUP, Story, TOPIC};
use crate::history::HistoryEvent;
use crate::verdict::Judgement;
use crate::violation::Invariant::I1;

fn before_the_end(story: Story, line: HistoryEvent) -> Story {
    story.before(|seen| matches!(seen, HistoryEvent::End), line)
}

fn starved(story: Story) -> Story {
    before_the_end(story, HistoryEvent::Starved { percent: 80 })
}

fn backlog(n_unsettled: u64) -> HistoryEvent {
    HistoryEvent::Backlog { group: GROUP, topic: TOPIC, end: 4, n_unsettled }
}

/// No handler got the last event, at offset 3, and all nodes report this ack floor.
fn last_event_unhandled(ack_floor: u64) -> Story {
    let mut story = Story::healthy().without(|seen| {
        matches!(
            seen,
            HistoryEvent::Started { offset: 3, .. }
                | HistoryEvent::Ended { offset: 3, .. }
                | HistoryEvent::Settled { first: 3, .. }
        )
    });
    for seen in &mut story.seen {
        if let HistoryEvent::Floor { floor, .. } = seen {
            *floor = ack_floor;
        }
    }
    story
}

/// These nodes' logs end before the last event.
fn last_event_missing(story: Story, nodes: &[u32]) -> Story {
    let mut story = story.without(
        |seen| matches!(seen, HistoryEvent::Read { node, offset: 3, .. } if nodes.contains(node)),
    );
    for seen in &mut story.seen {
        if let HistoryEvent::ReadThrough { node, end, .. } = seen
            && nodes.contains(node)
        {
            *end = 3;
        }
    }
    story
}

#[test]
fn slow_progress_is_inconclusive_only_on_a_starved_machine() {
    let timed_out = HistoryEvent::TimedOut { message: "n2 is not ready".to_owned() };
    for story in [
        before_the_end(last_event_unhandled(3), backlog(1)),
        last_event_missing(Story::healthy(), &[3]),
        before_the_end(Story::healthy(), timed_out),
    ] {
        assert_eq!(story.verdict().judgement, Judgement::Invalid);
        let verdict = starved(story).verdict();
        assert_eq!(verdict.judgement, Judgement::Unknown, "{verdict}");
    }
}

#[test]
fn a_loss_fails_on_a_starved_machine_too() {
    let hole = |seen: &HistoryEvent| matches!(seen, HistoryEvent::Read { node: 3, offset: 1, .. });
    for story in [
        last_event_unhandled(4),
        before_the_end(last_event_unhandled(3), backlog(0)),
        last_event_missing(last_event_unhandled(3), &[1, 2, 3]),
        Story::healthy().without(hole),
    ] {
        let verdict = starved(story).verdict();
        assert!(verdict.violation(I1).is_some(), "{verdict}");
    }
}

#[test]
fn a_run_that_keeps_up_passes_on_a_starved_machine() {
    assert!(starved(Story::healthy()).verdict().is_valid());
}
