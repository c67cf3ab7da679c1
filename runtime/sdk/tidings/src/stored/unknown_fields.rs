//! The fields of a state or an entry that its type does not read, which the next change would lose.
//!
//! Such a field has either been renamed, or a later release has added it. If a field of the type has got its default,
//! that may be the new name, and no handler must see the default in place of the value. Otherwise the field is written
//! back as it was, which lets an older release run beside a newer one, or after it. A skipped field counts as a default
//! only within the same object.

use crate::codec::renames::{Rename, ignored_fields};
use crate::codec::tree::{Path, Tree};
use crate::stored::storable::Storable;

/// The unknown fields of one state or entry, with their values.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnknownFields(Vec<(Path, Tree)>);

impl UnknownFields {
    /// Finds the fields of `stored` that were ignored when it was decoded as `state`.
    pub(crate) fn find(stored: &[u8], state: &dyn Storable) -> Result<Self, String> {
        let known = state.to_json(stored.len()).map_err(|error| error.reason)?;
        let mut stored = Tree::parse(stored)?;
        let known = Tree::parse(&known)?;
        let paths = ignored_fields(&stored, &known, state.rewriter());
        let with_value = |path| stored.get_mut(&path).cloned().map(|value| (path, value));
        Ok(Self(paths.into_iter().filter_map(with_value).collect()))
    }

    /// As [`UnknownFields::find`], but fails unless a handler may run and the fields can be written back.
    pub(crate) fn find_keepable(
        stored: &[u8],
        state: &dyn Storable,
        rename_advice: &str,
    ) -> Result<Self, String> {
        let mut unknown = Self::find(stored, state)?;
        let Some(old) = unknown.first() else { return Ok(unknown) };
        let known = Tree::parse(&state.to_json(stored.len()).map_err(|error| error.reason)?)?;
        let defaulted = known.fields_not_in(&Tree::parse(stored)?);
        let rename = defaulted.into_iter().next().map(|new| Rename { old: old.clone(), new });
        if let Some(rename) = rename.or_else(|| Rename::find(stored, state.rewriter())) {
            return Err(format!(
                "{rename}; to rename a field, {rename_advice}; after a rollback, deploy the later release again"
            ));
        }
        // A handler may move, replace or remove the items of a list, so nothing shows which item had the field.
        unknown.0.retain(|(path, value)| !(path.is_in_list() && value.is_null()));
        match unknown.0.iter().find(|(path, _)| path.is_in_list()) {
            Some((path, _)) => Err(format!(
                "the field {path} would be lost, because this version does not know it and it is in a list"
            )),
            None => Ok(unknown),
        }
    }

    /// The names of the fields that are not `null`.
    pub(crate) fn names_with_values(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter(|(_, value)| !value.is_null()).map(|(path, _)| path.name())
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn first(&self) -> Option<&Path> {
        self.0.first().map(|(path, _)| path)
    }

    /// Adds the fields to the JSON of a new state. A field ends with its object.
    pub(crate) fn add_to(self, json: &[u8]) -> Result<Vec<u8>, String> {
        let mut state = Tree::parse(json)?;
        for (path, value) in self.0 {
            state.add(&path, value);
        }
        Ok(state.to_json())
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Serialize, Deserialize)]
    struct Account {
        #[serde(alias = "total", skip_serializing_if = "Option::is_none")]
        cents: Option<u64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        parent: Option<Box<Self>>,
    }

    fn keep(stored: &str) -> Result<UnknownFields, String> {
        let account: Account = serde_json::from_str(stored).unwrap();
        UnknownFields::find_keepable(stored.as_bytes(), &account, "upgrade")
    }

    #[test]
    fn a_skipped_field_beside_an_unknown_value_may_be_its_new_name() {
        let error = keep(r#"{"parent":{"credit":500}}"#).unwrap_err();
        assert!(error.contains("parent.credit would be lost, and parent.cents is"), "{error}");
        keep(r#"{"credit":null}"#).unwrap();
        keep(r#"{"total":500}"#).unwrap();
        keep(r#"{"cents":1,"parent":{},"tier":2}"#).unwrap();
    }
}
