//! Adds the topics with reports about rejected rows and messages to the scope of an erasure.
//!
//! An outbox has one such topic for all the topics that it feeds, and an erasure takes all of a topic's events with its
//! keys. So the reports of the keys decide whether the scope has their topic.

use std::collections::BTreeSet;

use serde::Deserialize;
use tidings_api::BridgeInfo;
use tidings_types::erasure::{ErasureScope, REPORT_TYPE};
use tidings_types::layout::records::Event;

use crate::erasures::eraser::Eraser;
use crate::erasures::selection::matches;
use crate::error::FindError;

#[derive(Deserialize)]
struct Report {
    topic: String,
}

impl Eraser {
    /// The scope, with the reports that were meant for its topics.
    ///
    /// # Errors
    /// [`FindError::Ambiguous`] if one topic has such reports, and also reports of the keys for another topic.
    pub(super) async fn scope_with_reports(&self) -> Result<ErasureScope, FindError> {
        let Some(selected) = &self.scope.topics else { return Ok(self.scope.clone()) };
        let state = self.state().await?;
        let names = selected.iter().filter_map(|&topic| state.topic_name(topic));
        let names: BTreeSet<_> = names.map(|name| name.shown()).collect();
        // A row is rejected before its topic is created, so a pattern may select a topic that does not exist.
        let is_selected = |name: &str| {
            names.contains(name)
                || self.request.topics.iter().flatten().any(|pattern| matches(pattern, name))
        };
        let feeds_selected = |bridge: &BridgeInfo| {
            names.iter().any(|name| bridge.topics.iter().any(|pattern| matches(pattern, name)))
        };
        let bridges = self.admin.reports.node().bridges;
        let everywhere = ErasureScope { keys: self.scope.keys.clone(), topics: None };
        let mut topics = selected.clone();
        let others: Vec<_> =
            state.topics().all().filter(|topic| !selected.contains(&topic.id)).collect();
        for topic in others {
            let Some(bridge) = topic.name.refusing_bridge() else { continue };
            // The topics of a bridge that is no longer configured are unknown.
            let may_feed_selected = bridges.get(bridge).is_none_or(feeds_selected);
            let mut has_selected = false;
            let mut other = None;
            let look = |_, event: &Event| {
                if !event.is_kind(REPORT_TYPE) || !everywhere.contains(topic.id, event) {
                    return;
                }
                match serde_json::from_slice::<Report>(event.payload()) {
                    Ok(report) if is_selected(&report.topic) => has_selected = true,
                    Ok(report) => other = Some(report.topic),
                    // The bridges of earlier releases name no topic.
                    Err(_) => has_selected |= may_feed_selected,
                }
            };
            let events = topic.start..topic.end;
            if !events.is_empty() {
                self.scan_all(topic.id, &[events], look).await?;
            }
            match other {
                Some(other) if has_selected => return Err(ambiguous(topic.name.shown(), &other)),
                // Even without such a report, a backup may have one, or its key may be unknown.
                None if has_selected || may_feed_selected => _ = topics.insert(topic.id),
                _ => {}
            }
        }
        Ok(ErasureScope { topics: Some(topics), ..everywhere })
    }
}

fn ambiguous(reports: &str, other: &str) -> FindError {
    let matches = vec![
        "reports for the selected topics".to_owned(),
        format!(
            "reports for the topic {other:?}, and an erasure takes all of them or none; to erase them all, run it \
             with only --topic {reports}, and then repeat this one"
        ),
    ];
    FindError::Ambiguous { what: format!("a key in {reports}"), matches }
}
