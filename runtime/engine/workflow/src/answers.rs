//! Turns the answers to a run's ask into its record.

use std::collections::BTreeSet;
use std::mem;

use tidings_api::{AnswerInfo, AnswerOutcome};
use tidings_types::ask::{AnswersPage, AnswersQuery};
use tidings_types::workflow::{AskResult, Outcome, Record, Run, Value, Wait, keys_hash};

use crate::context::Context;
use crate::error::Result;
use crate::table::json_text;
use crate::waits::{ask_token, record_of_wait};

/// An ask that the handled event ends.
#[derive(Debug)]
pub(crate) struct Answered {
    pub(crate) wait: Wait,
    pub(crate) ask: u64,
    pub(crate) first: AnswersPage,
    /// Whether a cancelled request raises the run's cancellation.
    pub(crate) is_cancelling: bool,
}

impl Answered {
    pub(crate) async fn record(&self, cx: Context<'_>, run: &Run) -> Result<Record> {
        let Self { wait, ask, .. } = self;
        let mut results = Vec::new();
        let mut keys = Vec::new();
        let mut unanswered = BTreeSet::new();
        let mut outcome = Outcome::Succeeded;
        let mut page = self.first.clone();
        loop {
            for item in mem::take(&mut page.items) {
                let answer = AnswerInfo::from(item);
                let key = answer.key.unwrap_or_default();
                if answer.outcome == AnswerOutcome::Cancelled && self.is_cancelling {
                    outcome = Outcome::Cancelled;
                } else if answer.outcome != AnswerOutcome::Replied && outcome == Outcome::Succeeded
                {
                    outcome = Outcome::Failed;
                }
                if matches!(
                    answer.outcome,
                    AnswerOutcome::Timeout | AnswerOutcome::Expired | AnswerOutcome::Unavailable
                ) {
                    unanswered.insert(key.clone());
                }
                keys.push(key);
                results.push(AskResult {
                    outcome: answer.outcome.to_string(),
                    reply: answer.reply.filter(|json| json.get() != "null"),
                    error: answer.error,
                });
            }
            let Some(from) = page.next else { break };
            page = cx.reader.answers(AnswersQuery { ask: *ask, late: None, from }).await?;
        }
        // An erasure or a schema may have changed the keys, and then a replay cannot check them.
        let hash = keys_hash(&keys);
        let has_own_keys = wait.token == Some(ask_token(run, wait, &hash));
        let mut record = record_of_wait(cx, wait, outcome);
        record.value = Some(Value::Json(json_text(&results)));
        record.input_hash = has_own_keys.then_some(hash);
        if !unanswered.is_empty() {
            let keys = Some(Value::Json(json_text(&unanswered)));
            record.left.push(Wait { keys, ..wait.clone() });
        }
        Ok(record)
    }
}
