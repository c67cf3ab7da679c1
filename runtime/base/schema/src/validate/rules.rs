//! Checks the events that are published to one topic.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, OnceLock};

use jsonschema::json::{JsonText, JsonTextNode};
use tidings_api::FieldError;
use tidings_api::payload::is_tombstone;
use tidings_types::event::{NewEvent, kind_without_version};
use tidings_types::schema::{RegisteredSchema, SchemaOwner, TopicTypes};

use crate::validate::compiled::CompiledSchemas;
use crate::validate::field_errors::in_payload;
use crate::validate::meter::{self, Budget, EVENT_TIME_MAX};
use crate::validate::nearest::nearest;
use crate::validate::schema::{InvalidSchema, Schema};

/// Types without a handler that are reported for one request.
const UNHANDLED_MAX: usize = 8;
/// The largest edit distance from a known type at which a type is probably misspelled.
const TYPO_DISTANCE_MAX: usize = 2;
/// Errors that the text of a refusal names.
const ERRORS_SHOWN: usize = 3;
const KEY_POINTER: &str = "#/key";

/// A compiled schema, and its owner.
#[derive(Clone, Copy)]
struct SchemaWithOwner<'a> {
    owner: &'a SchemaOwner,
    schema: &'a Schema,
}

/// The schemas and the groups of a topic, at one moment of the replicated state.
#[derive(Debug)]
pub struct TopicRules {
    types: TopicTypes,
    /// The enforced schemas of each type that has any, the newest first.
    enforced: BTreeMap<String, OnceLock<Vec<LazySchema>>>,
    compiled: CompiledSchemas,
}

/// A schema that is parsed when the first event needs it.
#[derive(Debug)]
struct LazySchema {
    registered: RegisteredSchema,
    parsed: OnceLock<Result<Arc<Schema>, InvalidSchema>>,
}

/// The result of a check. Each `usize` is the index of an event, and they ascend.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct CheckedEvents {
    /// The events that must not be stored.
    pub refused: Vec<(usize, Refusal)>,
    /// The keys that were taken from payloads, also for refused events.
    pub keys: Vec<(usize, String)>,
    /// The types that no group handles. Their events may be stored.
    pub unhandled: Vec<UnhandledType>,
    /// The events that are checked so far.
    n_checked: usize,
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
    /// Creates the rules of a topic with these types. Schemas that `compiled` already has are not compiled again.
    pub fn new(types: TopicTypes, compiled: CompiledSchemas) -> Self {
        let enforced =
            types.schemas.iter().map(|it| (it.event_type.clone(), OnceLock::new())).collect();
        Self { types, enforced, compiled }
    }

    /// Continues to check the events of one request, as far as the budget goes. Returns `true` once all events are
    /// checked, or `n_refused_max` of them are refused. Otherwise it must be called again with the same `checked`.
    ///
    /// An event that alone takes a second is refused.
    pub fn check(
        &self,
        events: &[NewEvent<'_>],
        n_refused_max: usize,
        checked: &mut CheckedEvents,
        budget: Budget,
    ) -> bool {
        let unchecked = events.get(checked.n_checked..).unwrap_or_default();
        meter::measure(budget, || {
            let mut runs = unchecked.chunk_by(|a, b| a.kind == b.kind);
            runs.try_for_each(|run| self.check_run(run, n_refused_max, checked, budget))
        });
        checked.n_checked == events.len() || checked.refused.len() >= n_refused_max
    }

    /// Checks events of one type. `None` if the call of [`Self::check`] has to end.
    fn check_run(
        &self,
        run: &[NewEvent<'_>],
        n_refused_max: usize,
        checked: &mut CheckedEvents,
        budget: Budget,
    ) -> Option<()> {
        let kind = run.first()?.kind;
        let is_noted = checked.unhandled.iter().any(|it| it.event_type == kind);
        if !is_noted && checked.unhandled.len() < UNHANDLED_MAX {
            checked.unhandled.extend(self.unhandled(kind));
        }
        let schemas = self.usable(kind).filter(|_| !meter::is_exhausted())?;
        let Some(&SchemaWithOwner { owner, .. }) = schemas.first() else {
            checked.n_checked += run.len();
            return (!meter::is_slice_over()).then_some(());
        };
        for event in run {
            let idx = checked.n_checked;
            let result = check_event(&schemas, event);
            match (result, meter::is_exhausted().then_some(budget)) {
                (_, Some(Budget::Brief)) => return None,
                (_, Some(Budget::Slice(_))) => checked.refused.push((idx, too_costly(kind, owner))),
                (Ok(key), None) => checked.keys.extend(key.map(|key| (idx, key))),
                (Err(refusal), None) => {
                    checked.keys.extend(key_of_refused(&schemas, event).map(|key| (idx, key)));
                    checked.refused.push((idx, refusal));
                }
            }
            checked.n_checked += 1;
            if meter::is_slice_over() || checked.refused.len() >= n_refused_max {
                return None;
            }
        }
        Some(())
    }

    /// The schemas that events have needed, and that turned out to be invalid.
    pub fn invalid_schemas(&self) -> impl Iterator<Item = (&RegisteredSchema, &InvalidSchema)> {
        let schemas = self.enforced.values().filter_map(OnceLock::get).flatten();
        schemas.filter_map(|it| Some((&it.registered, it.parsed.get()?.as_ref().err()?)))
    }

    /// The schemas of a type; none if every event of it is accepted. `None` if compiling them needs another call.
    fn usable(&self, event_type: &str) -> Option<Vec<SchemaWithOwner<'_>>> {
        let Some(enforced) = self.enforced.get(event_type) else { return Some(Vec::new()) };
        let lazy =
            |it: &RegisteredSchema| LazySchema { registered: it.clone(), parsed: OnceLock::new() };
        let select = || self.types.enforced(event_type).into_iter().map(lazy).collect();
        let mut usable = Vec::new();
        for LazySchema { registered, parsed } in init_slowly(enforced, select)? {
            match init_slowly(parsed, || self.compiled.compile(registered))? {
                Ok(schema) => usable.push(SchemaWithOwner { owner: &registered.owner, schema }),
                // An invalid schema might have accepted any event.
                Err(_) => return Some(Vec::new()),
            }
        }
        Some(usable)
    }

    fn unhandled(&self, event_type: &str) -> Option<UnhandledType> {
        let TopicTypes { readers, schemas, .. } = &self.types;
        if !meter::spend(readers.len()) || readers.iter().any(|reader| reader.handles(event_type)) {
            return None;
        }
        let has_schema = self.enforced.contains_key(event_type);
        // Publishers often start before their consumers.
        if readers.is_empty() && (has_schema || schemas.is_empty()) {
            return None;
        }
        let known =
            schemas.iter().map(|it| &it.event_type).chain(readers.iter().flat_map(|it| &it.types));
        let nearest = meter::allow_slow_work().then(|| nearest(event_type, known))?;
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

/// The value of a cell that takes long to fill. `None` if the budget does not allow that, or has ended with it.
fn init_slowly<T>(cell: &OnceLock<T>, init: impl FnOnce() -> T) -> Option<&T> {
    cell.get().or_else(|| {
        let value = meter::allow_slow_work().then(|| cell.get_or_init(init))?;
        (meter::read_clock() && !meter::is_slice_over()).then_some(value)
    })
}

fn too_costly(event_type: &str, owner: &SchemaOwner) -> Refusal {
    let detail = format!(
        "cannot be checked within {EVENT_TIME_MAX:?}; send less data, or simplify the schema and its patterns"
    );
    let errors = vec![in_payload("", &detail)];
    Refusal { event_type: event_type.to_owned(), owner: owner.clone(), errors }
}

/// Returns the key that the event gets instead of its own key. The result means nothing if the meter is exhausted.
fn check_event(
    schemas: &[SchemaWithOwner<'_>],
    event: &NewEvent<'_>,
) -> Result<Option<String>, Refusal> {
    let refusal = |owner: &SchemaOwner, errors| Refusal {
        event_type: event.kind.to_owned(),
        owner: owner.clone(),
        errors,
    };
    if !meter::spend(event.payload.len()) || is_tombstone(event.payload, event.headers) {
        return Ok(None);
    }
    let mut wrong_key = None;
    if let Ok(document) = JsonText::parse(event.payload) {
        let payload = document.root();
        for &SchemaWithOwner { owner, schema } in
            schemas.iter().filter(|it| it.schema.accepts(payload))
        {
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
        (None, Some(newest)) => Err(refusal(newest.owner, newest.schema.errors(event.payload))),
        (None, None) => Ok(None),
    }
}

/// The key that a refused event would have got. A bridge reports the event under that key, where an erasure finds it.
fn key_of_refused(schemas: &[SchemaWithOwner<'_>], event: &NewEvent<'_>) -> Option<String> {
    let document = JsonText::parse(event.payload).ok()?;
    let payload = document.root();
    match event.key {
        [] => missing_key(schemas, payload, event).ok()?,
        key => schemas.iter().find_map(|it| given_key(it.schema, payload, key).ok()?),
    }
}

/// Compares the key of an event with its field. Returns the usual spelling of a UUID that has another one.
fn given_key(
    schema: &Schema,
    payload: JsonTextNode<'_>,
    key: &[u8],
) -> Result<Option<String>, String> {
    match schema.key_in(payload) {
        Some(in_field) if in_field.as_bytes() == key => Ok(None),
        Some(in_field) if schema.is_same_uuid(key, &in_field) => Ok(Some(in_field.into())),
        Some(_) => Err(match schema.key_pointers().as_slice() {
            [pointer] => format!("differs from #/data{pointer}; send that value, or no key"),
            pointers => {
                format!("differs from the joined #/data{}; send no key", pointers.join(", #/data"))
            }
        }),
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
        .filter_map(|&SchemaWithOwner { owner, schema }| {
            Some((owner, schema, schema.key_in(payload)?))
        })
        .filter(|(owner, ..)| owners.insert(*owner));
    let Some((owner, mut schema, mut key)) = keys.next() else { return Ok(None) };
    for (other, other_schema, other_key) in keys {
        // An owner that reads the field as a UUID has its usual spelling.
        if other_schema.is_same_uuid(key.as_bytes(), &other_key) {
            schema = other_schema;
            key = other_key;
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
        write!(f, "no service handles the type {}", self.event_type)?;
        self.nearest
            .iter()
            .try_for_each(|nearest| write!(f, "; the nearest known type is {nearest}"))
    }
}
