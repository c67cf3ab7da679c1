//! The workflows that a service has declared, so that nodes know them while no instance runs.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tidings_types::filter::{EventFilter, EventFilters};
use tidings_types::limits::{ALL_TYPES_MAX, GROUPS_MAX};
use tidings_types::workflow::DeclaredWorkflow;

use crate::state::cancellations::table::filter_hash;

/// The encoded size of all groups' [`Workflows`].
pub(crate) const ALL_WORKFLOWS_BYTES_MAX: usize =
    (2 * ALL_TYPES_MAX + GROUPS_MAX) * size_of::<u64>();

/// Each workflow's signal filters by its start filter. The group already stores the filters, so these are hashes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Workflows(BTreeMap<u64, BTreeSet<u64>>);

impl Workflows {
    /// The workflows of a group with these `filters` after one version of its service has declared its handlers.
    pub(crate) fn after(
        &self,
        filters: &EventFilters,
        handled: &EventFilters,
        declared: &[DeclaredWorkflow],
    ) -> Self {
        let known: BTreeSet<_> = filters.iter().map(filter_hash).collect();
        let handled: BTreeSet<_> = handled.iter().map(filter_hash).collect();
        let mut workflows = self.0.clone();
        workflows.retain(|start, _| !handled.contains(start));
        for DeclaredWorkflow { start, receives } in declared {
            let start = filter_hash(start);
            // During a rolling deploy, another version may still receive signals that this one doesn't know.
            let earlier = self.0.get(&start).into_iter().flatten().copied();
            let kept = earlier.filter(|signal| known.contains(signal) && !handled.contains(signal));
            workflows.insert(start, receives.iter().map(filter_hash).chain(kept).collect());
        }
        workflows.retain(|start, _| known.contains(start));
        Self(workflows)
    }

    pub(crate) fn n_filters(&self) -> usize {
        self.0.values().map(|signals| 1 + signals.len()).sum()
    }

    /// Whether a filter's events start or signal runs.
    pub(crate) fn contains(&self, filter: &EventFilter) -> bool {
        let hash = filter_hash(filter);
        self.0.iter().any(|(&start, signals)| start == hash || signals.contains(&hash))
    }

    /// Looks the hashes up in the group's filters, and leaves out those that it has forgotten.
    pub(crate) fn resolve(&self, filters: &EventFilters) -> Vec<DeclaredWorkflow> {
        let by_hash: BTreeMap<_, _> = filters.iter().map(|it| (filter_hash(it), it)).collect();
        let mut workflows = Vec::new();
        for start in filters.iter() {
            let Some(signals) = self.0.get(&filter_hash(start)) else { continue };
            let receives = signals.iter().filter_map(|hash| by_hash.get(hash).copied().cloned());
            workflows.push(DeclaredWorkflow { start: start.clone(), receives: receives.collect() });
        }
        workflows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filters(kinds: &[&str]) -> EventFilters {
        kinds.iter().map(|kind| EventFilter::of_type(kind)).collect()
    }

    fn claim(receives: &[&str]) -> [DeclaredWorkflow; 1] {
        [DeclaredWorkflow { start: EventFilter::of_type("claim"), receives: filters(receives) }]
    }

    #[test]
    fn a_version_speaks_only_for_its_own_handlers() {
        let all = filters(&["claim", "decide", "note"]);
        let first = Workflows::default().after(&all, &all, &claim(&["decide"]));
        let after = |handled: &[&str], declared: &[DeclaredWorkflow]| {
            first.after(&all, &filters(handled), declared).resolve(&all)
        };
        assert_eq!(after(&["note"], &[]), claim(&["decide"]));
        assert_eq!(after(&["claim"], &claim(&[])), claim(&["decide"]));
        assert_eq!(after(&["claim", "decide"], &claim(&[])), claim(&[]));
        assert_eq!(after(&["claim"], &[]), []);
    }

    #[test]
    fn a_workflow_is_forgotten_with_its_start_type() {
        let all = filters(&["claim", "decide"]);
        let first = Workflows::default().after(&all, &all, &claim(&["decide"]));
        let rest = filters(&["decide"]);
        assert_eq!(first.resolve(&rest), []);
        assert_eq!([first.n_filters(), first.after(&rest, &rest, &[]).n_filters()], [2, 0]);
    }
}
