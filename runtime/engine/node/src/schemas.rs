//! The rules by which this node checks events, and the mistakes that the checks have found.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tidings_actors::catalog::Catalog;
use tidings_schema::{CompiledSchemas, TopicRules, UnhandledType};
use tidings_types::effect::GroupSnapshot;
use tidings_types::id::TopicId;

/// The most mistaken types that are remembered, and the most invalid schemas that are reported.
const FINDINGS_MAX: usize = 32;
/// For how long a mistaken type is reported after its last event.
const MISTAKE_SHOWN_FOR: Duration = Duration::from_secs(3_600);

/// A cache of the replicated schemas in their parsed form.
#[derive(Debug, Default)]
pub(crate) struct SchemaTable {
    inner: Mutex<Inner>,
    /// The cache of compiled schemas. It outlasts the rules, so that a change of one service does not compile the
    /// schemas of all others again.
    pub(crate) compiled: CompiledSchemas,
}

#[derive(Debug, Default)]
struct Inner {
    rules: BTreeMap<TopicId, Arc<TopicRules>>,
    /// Counts the changes of schemas and groups.
    generation: u64,
    /// The mistaken types, each with the time of its last event.
    mistakes: BTreeMap<(TopicId, UnhandledType), Duration>,
}

/// The mistakes with types and schemas that a node has seen.
#[derive(Clone, Debug, Default)]
pub struct SchemaReport {
    /// Types that were published within the last hour, and are probably misspelled. Each has its topic.
    pub mistaken_types: Vec<(String, UnhandledType)>,
    /// Says for each schema that checks nothing why it is invalid, or why it was not registered.
    pub unusable_schemas: Vec<String>,
}

impl SchemaTable {
    /// The rules of a topic, or else the generation with which to [insert](Self::insert) them.
    pub(crate) fn get(&self, topic: TopicId) -> Result<Arc<TopicRules>, u64> {
        let inner = self.inner.lock();
        inner.rules.get(&topic).cloned().ok_or(inner.generation)
    }

    /// Keeps rules, unless the state has changed since `generation`.
    pub(crate) fn insert(&self, topic: TopicId, rules: Arc<TopicRules>, generation: u64) {
        let mut inner = self.inner.lock();
        if inner.generation == generation {
            inner.rules.insert(topic, rules);
        }
    }

    /// Forgets all rules, because schemas or groups have changed.
    pub(crate) fn invalidate(&self) {
        let mut inner = self.inner.lock();
        inner.generation += 1;
        inner.rules.clear();
    }

    /// Forgets the mistakes with types that this group handles.
    pub(crate) fn note_handled(&self, group: &GroupSnapshot) {
        self.inner.lock().mistakes.retain(|(topic, mistake), _| {
            let name = group.topic_names.get(topic);
            name.is_none_or(|it| !group.filters.matches(it.shown(), &mistake.event_type))
        });
    }

    pub(crate) fn note_mistake(&self, topic: TopicId, mistake: UnhandledType, now: Duration) {
        let mistakes = &mut self.inner.lock().mistakes;
        mistakes.retain(|_, seen| now < *seen + MISTAKE_SHOWN_FOR);
        let key = (topic, mistake);
        if mistakes.len() < FINDINGS_MAX || mistakes.contains_key(&key) {
            mistakes.insert(key, now);
        }
    }

    pub(crate) fn report(&self, now: Duration, catalog: &Catalog) -> SchemaReport {
        let inner = self.inner.lock();
        let recent = inner.mistakes.iter().filter(|(_, seen)| now < **seen + MISTAKE_SHOWN_FOR);
        let invalid = inner.rules.values().flat_map(|rules| rules.invalid_schemas());
        let invalid =
            invalid.map(|(it, error)| format!("{} of the {}: {error}", it.event_type, it.owner));
        SchemaReport {
            mistaken_types: recent
                .map(|((topic, it), _)| (catalog.topic_text(*topic), it.clone()))
                .collect(),
            unusable_schemas: invalid
                .take(FINDINGS_MAX)
                .chain(catalog.schemas.refusals())
                .collect(),
        }
    }
}
