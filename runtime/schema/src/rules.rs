//! Checks the events that are published to one topic.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::OnceLock;

use jsonschema::json::JsonText;
use tidings_api::FieldError;
use tidings_types::event::{NewEvent, kind_without_version};
use tidings_types::schema::{RegisteredSchema, SchemaOwner, TopicTypes};

use crate::schema::{InvalidSchema, Mismatch, Schema};

/// Types without a handler that are reported for one request.
const UNHANDLED_MAX: usize = 8;
/// Known types that are compared with such a type.
const COMPARED_MAX: usize = 1_000;
/// A type that differs from a known type in so few characters is probably misspelled.
const TYPO_DISTANCE_MAX: usize = 2;
/// Errors that the text of a refusal names.
const ERRORS_SHOWN: usize = 3;

/// The schemas and the groups of a topic, at one moment of the replicated state.
#[derive(Debug)]
pub struct TopicRules {
    types: TopicTypes,
    /// The enforced schemas of each type that has any, the newest first.
    enforced: BTreeMap<String, Vec<LazySchema>>,
}

/// A schema that is parsed when the first event needs it.
#[derive(Debug)]
struct LazySchema {
    registered: RegisteredSchema,
    parsed: OnceLock<Result<Schema, InvalidSchema>>,
}

/// The result of a check. Each `usize` is the index of an event, and they ascend.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct CheckedEvents {
    /// The events that must not be stored.
    pub refused: Vec<(usize, Refusal)>,
    /// The keys that were taken from payloads.
    pub keys: Vec<(usize, String)>,
    /// The types that no group handles. Their events may be stored.
    pub unhandled: Vec<UnhandledType>,
}

/// An event matches none of the schemas of its type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    pub event_type: String,
    /// The owner of the schema that `errors` come from.
    pub owner: SchemaOwner,
    pub errors: Vec<FieldError>,
}

/// An event type that no group of its topic handles.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnhandledType {
    pub event_type: String,
    /// The known type with the most similar name.
    pub nearest: Option<String>,
    /// Whether it is a misspelling or another version of `nearest`, and has no schema of its own.
    pub is_likely_mistake: bool,
}

impl TopicRules {
    pub fn new(types: TopicTypes) -> Self {
        let lazy =
            |it: &RegisteredSchema| LazySchema { registered: it.clone(), parsed: OnceLock::new() };
        let with_schemas: BTreeSet<_> = types.schemas.iter().map(|it| &it.event_type).collect();
        let mut enforced = BTreeMap::<_, Vec<_>>::new();
        for schema in with_schemas.into_iter().flat_map(|event_type| types.enforced(event_type)) {
            enforced.entry(schema.event_type.clone()).or_default().push(lazy(schema));
        }
        Self { types, enforced }
    }

    /// Checks the events of one request. It stops at the event that exceeds `n_refused_max` refusals.
    pub fn check(&self, events: &[NewEvent<'_>], n_refused_max: usize) -> CheckedEvents {
        let (mut checked, mut first_idx) = (CheckedEvents::default(), 0);
        for run in events.chunk_by(|a, b| a.kind == b.kind) {
            let indexed = (first_idx..).zip(run);
            first_idx += run.len();
            let Some(&NewEvent { kind, .. }) = run.first() else { continue };
            let is_noted = checked.unhandled.iter().any(|it| it.event_type == kind);
            if !is_noted && checked.unhandled.len() < UNHANDLED_MAX {
                checked.unhandled.extend(self.unhandled(kind));
            }
            let Some(schemas) = self.usable(kind) else { continue };
            for (idx, event) in indexed {
                match check_event(&schemas, event) {
                    Ok(key) => checked.keys.extend(key.map(|key| (idx, key))),
                    Err(_) if checked.refused.len() == n_refused_max => return checked,
                    Err(refusal) => checked.refused.push((idx, refusal)),
                }
            }
        }
        checked
    }

    /// The schemas that events have needed, and that turned out to be invalid.
    pub fn invalid_schemas(&self) -> impl Iterator<Item = (&RegisteredSchema, &InvalidSchema)> {
        let schemas = self.enforced.values().flatten();
        schemas.filter_map(|it| Some((&it.registered, it.parsed.get()?.as_ref().err()?)))
    }

    /// `None` if every event of this type is accepted. An invalid schema might have accepted any event.
    fn usable(&self, event_type: &str) -> Option<Vec<(&SchemaOwner, &Schema)>> {
        self.enforced.get(event_type)?.iter().map(LazySchema::get).collect()
    }

    fn unhandled(&self, event_type: &str) -> Option<UnhandledType> {
        let TopicTypes { readers, schemas } = &self.types;
        if readers.iter().any(|reader| reader.handles(event_type)) {
            return None;
        }
        let has_schema = schemas.iter().any(|schema| schema.event_type == event_type);
        // Publishers often start before their consumers.
        if readers.is_empty() && (has_schema || schemas.is_empty()) {
            return None;
        }
        let known =
            schemas.iter().map(|it| &it.event_type).chain(readers.iter().flat_map(|it| &*it.types));
        let others = known.take(COMPARED_MAX).filter(|known| *known != event_type);
        let nearest = others.map(|it| (strsim::osa_distance(it, event_type), it)).min();
        let is_close = nearest.is_some_and(|(distance, known)| {
            distance <= TYPO_DISTANCE_MAX
                || kind_without_version(known) == kind_without_version(event_type)
        });
        Some(UnhandledType {
            event_type: event_type.to_owned(),
            nearest: nearest.map(|(_, known)| known.clone()),
            is_likely_mistake: is_close && !has_schema,
        })
    }
}

impl LazySchema {
    fn get(&self) -> Option<(&SchemaOwner, &Schema)> {
        let parsed = self.parsed.get_or_init(|| Schema::parse(&self.registered.json));
        Some((&self.registered.owner, parsed.as_ref().ok()?))
    }
}

/// Returns the key that the event gets instead of its own key.
fn check_event(
    schemas: &[(&SchemaOwner, &Schema)],
    event: &NewEvent<'_>,
) -> Result<Option<String>, Refusal> {
    let mut wrong_key = None;
    if let Ok(payload) = JsonText::parse(event.payload) {
        for &(owner, schema) in schemas {
            let (pointer, detail) = match schema.check(payload.root(), event.key) {
                Ok(None) => return Ok(None),
                Ok(Some(key)) => match (NewEvent { key: key.as_bytes(), ..*event }).check() {
                    Ok(()) => return Ok(Some(key)),
                    Err(error) => ("#/key", format!("cannot be taken from the data: {error}")),
                },
                Err(Mismatch::Key { pointer }) => {
                    ("#/key", format!("differs from #/data{pointer}; send that value, or no key"))
                }
                Err(Mismatch::Payload) => continue,
            };
            wrong_key
                .get_or_insert((owner, vec![FieldError { pointer: pointer.to_owned(), detail }]));
        }
    }
    let of_newest =
        || schemas.first().map(|&(owner, schema)| (owner, schema.errors(event.payload)));
    let Some((owner, errors)) = wrong_key.or_else(of_newest) else { return Ok(None) };
    Err(Refusal { event_type: event.kind.to_owned(), owner: owner.clone(), errors })
}

impl CheckedEvents {
    /// Gives the checked events the keys that were taken from their payloads.
    pub fn set_keys<'a>(&'a self, events: &mut [NewEvent<'a>]) {
        for (idx, key) in &self.keys {
            events.get_mut(*idx).expect("these events were checked").key = key.as_bytes();
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { event_type, owner, errors } = self;
        let shown: Vec<_> = errors.iter().take(ERRORS_SHOWN).map(FieldError::to_string).collect();
        write!(f, "{event_type} does not match the schema of its {owner}: {}", shown.join("; "))?;
        match errors.len() - shown.len() {
            0 => Ok(()),
            n_more => write!(f, "; and {n_more} more"),
        }
    }
}

impl fmt::Display for UnhandledType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "no group handles the type {}", self.event_type)?;
        self.nearest
            .iter()
            .try_for_each(|nearest| write!(f, "; the nearest known type is {nearest}"))
    }
}
