//! Checks the events that are published to one topic.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::OnceLock;

use jsonschema::json::{JsonText, JsonTextNode};
use tidings_api::FieldError;
use tidings_types::event::{NewEvent, kind_without_version};
use tidings_types::schema::{RegisteredSchema, SchemaOwner, TopicTypes};

use crate::schema::{InvalidSchema, Schema};

/// Types without a handler that are reported for one request.
const UNHANDLED_MAX: usize = 8;
/// Known types that are compared with such a type.
const COMPARED_MAX: usize = 1_000;
/// A type that differs from a known type in so few characters is probably misspelled.
const TYPO_DISTANCE_MAX: usize = 2;
/// Errors that the text of a refusal names.
const ERRORS_SHOWN: usize = 3;
const KEY_POINTER: &str = "#/key";

type SchemaWithOwner<'a> = (&'a SchemaOwner, &'a Schema);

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
    fn usable(&self, event_type: &str) -> Option<Vec<SchemaWithOwner<'_>>> {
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
    fn get(&self) -> Option<SchemaWithOwner<'_>> {
        let parsed = self.parsed.get_or_init(|| Schema::parse(&self.registered.json));
        Some((&self.registered.owner, parsed.as_ref().ok()?))
    }
}

/// Returns the key that the event gets instead of its own key.
fn check_event(
    schemas: &[SchemaWithOwner<'_>],
    event: &NewEvent<'_>,
) -> Result<Option<String>, Refusal> {
    let refusal = |owner: &SchemaOwner, errors| Refusal {
        event_type: event.kind.to_owned(),
        owner: owner.clone(),
        errors,
    };
    let mut wrong_key = None;
    if let Ok(document) = JsonText::parse(event.payload) {
        let payload = document.root();
        for &(owner, schema) in schemas.iter().filter(|(_, schema)| schema.accepts(payload)) {
            let key = match event.key {
                [] => missing_key(schemas, payload, event),
                key => given_key(schema, payload, key),
            };
            match key {
                Ok(key) => return Ok(key),
                Err(detail) => drop(wrong_key.get_or_insert((owner, detail))),
            }
        }
    }
    match (wrong_key, schemas.first()) {
        (Some((owner, detail)), _) => {
            Err(refusal(owner, vec![FieldError { pointer: KEY_POINTER.to_owned(), detail }]))
        }
        (None, Some((owner, newest))) => Err(refusal(owner, newest.errors(event.payload))),
        (None, None) => Ok(None),
    }
}

/// Compares the key of an event with its field. Returns the usual spelling of a UUID that has another one.
fn given_key(
    schema: &Schema,
    payload: JsonTextNode<'_>,
    key: &[u8],
) -> Result<Option<String>, String> {
    match schema.key_in(payload).zip(schema.key_pointer()) {
        Some((in_field, _)) if in_field.as_bytes() == key => Ok(None),
        Some((in_field, _)) if schema.is_same_uuid(key, &in_field) => Ok(Some(in_field.into())),
        Some((_, pointer)) => {
            Err(format!("differs from #/data{pointer}; send that value, or no key"))
        }
        None => Ok(None),
    }
}

/// The key for an event without one. Each owner's newest version that finds its field counts, and they must agree:
/// otherwise the order of their deploys would decide.
fn missing_key(
    schemas: &[SchemaWithOwner<'_>],
    payload: JsonTextNode<'_>,
    event: &NewEvent<'_>,
) -> Result<Option<String>, String> {
    let mut owners = BTreeSet::new();
    let mut keys = schemas
        .iter()
        .filter_map(|&(owner, schema)| Some((owner, schema, schema.key_in(payload)?)))
        .filter(|(owner, ..)| owners.insert(*owner));
    let Some((owner, mut schema, mut key)) = keys.next() else { return Ok(None) };
    for (other, other_schema, other_key) in keys {
        // An owner that reads the field as a UUID has its usual spelling.
        if other_schema.is_same_uuid(key.as_bytes(), &other_key) {
            (schema, key) = (other_schema, other_key);
        } else if other_key != key && !schema.is_same_uuid(other_key.as_bytes(), &key) {
            return Err(format!(
                "is required, because the {owner} and the {other} take it from different fields"
            ));
        }
    }
    match (NewEvent { key: key.as_bytes(), ..*event }).check() {
        Ok(()) => Ok(Some(key.into())),
        Err(error) => Err(format!("cannot be taken from the data: {error}")),
    }
}

impl Refusal {
    /// Whether a schema accepts the payload, and only the key is wrong.
    pub fn is_about_key(&self) -> bool {
        self.errors.iter().any(|error| error.pointer == KEY_POINTER)
    }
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
