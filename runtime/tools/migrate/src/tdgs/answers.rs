//! Moves the answered requests out of the request table and into batches.

use std::collections::BTreeMap;

use tidings_types::offset::TopicOffset;

use crate::error::MigrateError;
use crate::tdgs::answer_batch::{AnswerBatch, Answered, BLOCK_OFFSETS};
use crate::tdgs::layout::{Request, Requests, Stage};
use crate::tdgs::new_rows::NewRows;
use crate::tdgs::unchanged::Asker;

pub(super) fn convert(requests: &mut Requests, rows: &mut NewRows<'_>) -> Result<(), MigrateError> {
    let mut answers = take_answered(requests);
    // Batches expire in the order of their numbers.
    answers.sort_by_key(|answered| answered.since_ms);

    let mut newest_batches = BTreeMap::new();
    for answered in answers {
        let TopicOffset { topic, offset } = answered.position;
        let block = offset.get() / BLOCK_OFFSETS;
        let key = (topic, block, answered.group, answered.caller.clone());
        let number = newest_batches.entry(key).or_default();
        if !requests.batches.get(number).is_some_and(|batch| batch.accepts(&answered)) {
            requests.last_batch += 1;
            *number = requests.last_batch;
        }
        let batch =
            requests.batches.entry(*number).or_insert_with(|| AnswerBatch::new(*number, &answered));
        batch.push(&answered, rows)?;
    }
    Ok(())
}

/// Removes all answered requests, and returns those of callers. TDG8 keeps no others.
fn take_answered(requests: &mut Requests) -> Vec<Answered> {
    let mut answers = Vec::new();
    for (&topic, of_topic) in &mut requests.by_topic {
        for (offset, request) in std::mem::take(of_topic) {
            match request {
                Request {
                    stage: Stage::Answered { answer, since_ms },
                    asker: Asker::Caller { name, fingerprint },
                    ..
                } => answers.push(Answered {
                    position: TopicOffset::new(topic, offset),
                    group: request.group,
                    caller: name,
                    fingerprint,
                    identity: request.identity,
                    key_hash: request.key_hash,
                    appended_at: request.appended_at,
                    answer,
                    since_ms,
                }),
                Request { stage: Stage::Answered { .. }, .. } => {}
                open => _ = of_topic.insert(offset, open),
            }
        }
    }
    requests.by_topic.retain(|_, of_topic| !of_topic.is_empty());
    answers
}
