//! The registered schemas of all topics.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::effect::Refused;
use tidings_types::event::is_word;
use tidings_types::id::TopicId;
use tidings_types::limits::{
    ALL_SCHEMA_BYTES_MAX, NAME_BYTES_MAX, OWNER_SCHEMA_BYTES_MAX, SCHEMA_BYTES_MAX,
    SCHEMA_VERSIONS_MAX,
};
use tidings_types::name::CredentialName;
use tidings_types::quota::{Quota, QuotaExceeded, Usage};
use tidings_types::schema::{RegisteredSchema, SchemaOwner};

/// The schemas of each topic that has any, the newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Schemas(Arc<BTreeMap<TopicId, Vec<RegisteredSchema>>>);

impl Schemas {
    pub(crate) fn of(&self, topic: TopicId) -> &[RegisteredSchema] {
        self.0.get(&topic).map_or(&[], Vec::as_slice)
    }

    /// Checks that no limit forbids a schema. `topic` is `None` if it does not exist yet.
    pub(crate) fn check(
        &self,
        topic: Option<TopicId>,
        schema: &RegisteredSchema,
    ) -> Result<(), Refused> {
        if !is_word(&schema.event_type) || schema.owner.name().len() > NAME_BYTES_MAX {
            return Err(Refused::Malformed);
        }
        if schema.json.len() > SCHEMA_BYTES_MAX {
            return Err(Refused::SchemaTooLarge { n_bytes: schema.json.len() as u64 });
        }
        let before = topic.map_or(&[][..], |topic| self.of(topic));
        let freed = displaced(before, schema).map_or(0, RegisteredSchema::held_bytes);
        let mut n_all = schema.held_bytes();
        let mut n_own = schema.held_bytes();
        for other in self.0.values().flatten() {
            n_all += other.held_bytes();
            n_own += if other.owner == schema.owner { other.held_bytes() } else { 0 };
        }
        if n_all - freed > ALL_SCHEMA_BYTES_MAX || n_own - freed > OWNER_SCHEMA_BYTES_MAX {
            return Err(Refused::TooManySchemas);
        }
        Ok(())
    }

    /// Checks that a schema fits into the quota of the credential that registers it.
    pub(crate) fn check_quota(
        &self,
        credential: &CredentialName,
        topic: Option<TopicId>,
        schema: &RegisteredSchema,
    ) -> Result<(), QuotaExceeded> {
        let is_own = |it: &RegisteredSchema| it.credential.as_ref() == Some(credential);
        let usage = Usage::of(self.0.values().flatten().map(|it| (is_own(it), it.held_bytes())));
        let freed =
            topic.and_then(|topic| displaced(self.of(topic), schema)).filter(|it| is_own(it));
        let n_added =
            schema.held_bytes().saturating_sub(freed.map_or(0, RegisteredSchema::held_bytes));
        Quota::SchemaBytes.check(ALL_SCHEMA_BYTES_MAX, usage, n_added)
    }

    /// Makes a checked schema the newest version. Returns `false` if it was that already.
    pub(crate) fn add(&mut self, topic: TopicId, schema: RegisteredSchema) -> bool {
        if self.of(topic).iter().find(|it| it.is_version_of(&schema)) == Some(&schema) {
            return false;
        }
        let displaced = displaced(self.of(topic), &schema).cloned();
        let schemas = Arc::make_mut(&mut self.0).entry(topic).or_default();
        schemas.retain(|it| Some(it) != displaced.as_ref());
        schemas.insert(0, schema);
        true
    }

    /// Deletes the selected schemas of a topic, and returns their number.
    pub(crate) fn remove(
        &mut self,
        topic: TopicId,
        is_selected: impl Fn(&RegisteredSchema) -> bool,
        keeps_newest: bool,
    ) -> u32 {
        let before = self.of(topic);
        let mut seen = BTreeSet::new();
        let is_kept = |it: &&RegisteredSchema| {
            !is_selected(it)
                || (keeps_newest && seen.insert((it.event_type.clone(), it.owner.clone())))
        };
        let kept: Vec<_> = before.iter().filter(is_kept).cloned().collect();
        let n_removed = before.len() - kept.len();
        if n_removed > 0 {
            let topics = Arc::make_mut(&mut self.0);
            if kept.is_empty() {
                topics.remove(&topic)
            } else {
                topics.insert(topic, kept)
            };
        }
        n_removed as u32
    }

    /// Deletes the selected schemas of all topics, and returns their number.
    pub(crate) fn remove_all(
        &mut self,
        is_selected: impl Fn(TopicId, &RegisteredSchema) -> bool,
    ) -> u32 {
        let topics: Vec<_> = self.0.keys().copied().collect();
        topics.into_iter().map(|topic| self.remove(topic, |it| is_selected(topic, it), false)).sum()
    }

    /// Gives the schemas of one owner to another, in place of its own.
    pub(crate) fn change_owner(&mut self, old: &SchemaOwner, new: &SchemaOwner) {
        self.remove_all(|_, schema| schema.owner == *new);
        for schema in Arc::make_mut(&mut self.0).values_mut().flatten() {
            if schema.owner == *old {
                schema.owner = new.clone();
            }
        }
    }
}

/// The version whose place a new version takes: an equal one, or the oldest one at the limit.
fn displaced<'a>(
    schemas: &'a [RegisteredSchema],
    new: &RegisteredSchema,
) -> Option<&'a RegisteredSchema> {
    let mut versions = schemas.iter().filter(|it| it.is_version_of(new));
    versions
        .clone()
        .find(|it| it.json == new.json)
        .or_else(|| versions.nth(SCHEMA_VERSIONS_MAX - 1))
}
