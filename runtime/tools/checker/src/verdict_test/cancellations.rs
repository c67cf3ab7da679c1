//! Small histories with a cancelled event.

use super::common::{GROUP, Story, TOPIC};
use crate::history::{HandlerOutcome, HistoryEvent};
use crate::violation::Invariant::{I1, I8, I9, I12};

/// Three events of one key are stored, and the second one is cancelled.
fn with_cancelled_event() -> Story {
    let mut story = Story::begin(3);
    for event in [101, 102, 104] {
        story.acked(event, 7);
    }
    story.seen.push(HistoryEvent::Cancelled { group: GROUP, topic: TOPIC, offset: 1 });
    story.settled(1, 1, false);
    story
}

#[test]
fn only_a_cancelled_event_is_settled_without_a_handler() {
    let mut story = with_cancelled_event();
    story.handled(1, 0);
    story.handled(1, 2);
    story.finish();
    story.breaks(&[]);
    story.without(|seen| matches!(seen, HistoryEvent::Cancelled { .. })).breaks(&[I1, I9, I12]);
}

#[test]
fn the_success_of_a_cancelled_event_has_no_place_in_the_order() {
    let mut story = with_cancelled_event();
    story.handled(1, 0);
    story.handled(1, 2);
    story.started(2, 1, 1);
    story.ended(2, 1, HandlerOutcome::Done);
    story.finish();
    story.breaks(&[]);
}

#[test]
fn the_handler_of_a_cancelled_event_holds_its_key() {
    let mut story = with_cancelled_event();
    story.handled(1, 0);
    story.started(2, 1, 1);
    story.handled(1, 2);
    story.ended(2, 1, HandlerOutcome::Done);
    story.finish();
    story.breaks(&[I8]);
}

#[test]
fn a_cancellation_lets_no_event_overtake_an_earlier_one() {
    let mut story = with_cancelled_event();
    story.handled(1, 2);
    story.handled(1, 0);
    story.finish();
    story.breaks(&[I8, I12]);
}
