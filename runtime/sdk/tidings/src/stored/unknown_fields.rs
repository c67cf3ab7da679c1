//! The fields of a state or an entry that its type does not read, which the next change would lose.
//!
//! Such a field has either been renamed, or a later release has added it. If a field of the type has got its default,
//! that may be the new name, and no handler must see the default in place of the value. Otherwise the field is written
//! back as it was, which lets an older release run beside a newer one, or after it. An absent optional field is no sign
//! of a rename, so the worker logs a warning.

use std::collections::BTreeMap;

use crate::codec::tree::{Path, Tree};
use crate::stored::storable::Storable;

/// A text that no state has.
const PROBE: &str = "tidings probes this field";

/// The unknown fields of one state or entry, with their values.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnknownFields(Vec<(Path, Tree)>);

impl UnknownFields {
    /// Finds the fields of `stored` that were ignored when it was decoded as `state`.
    pub(crate) fn find(stored: &[u8], state: &dyn Storable) -> Result<Self, String> {
        let known = state.to_json(stored.len()).map_err(|error| error.reason)?;
        let mut stored = Tree::parse(stored)?;
        let known = Tree::parse(&known)?;
        let mut by_name: BTreeMap<String, Vec<Path>> = BTreeMap::new();
        for path in stored.fields_not_in(&known) {
            by_name.entry(path.name().to_owned()).or_default().push(path);
        }
        let mut unknown = Vec::new();
        for paths in by_name.into_values() {
            if !are_read(state, stored.clone(), &paths)? {
                let with_value = |path| stored.get_mut(&path).cloned().map(|value| (path, value));
                unknown.extend(paths.into_iter().filter_map(with_value));
            }
        }
        Ok(Self(unknown))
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
        if let Some(new) = defaulted.first() {
            return Err(format!(
                "the field {old} would be lost, and {new} is missing; to rename a field, {rename_advice}; \
                 after a rollback, deploy the later release again"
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

/// Whether the type reads fields that it does not write, as it does with an alias. It then refuses or repeats a
/// strange value in them. Unlike a wrapper of the deserializer, a trial also sees into flattened and tagged types.
fn are_read(state: &dyn Storable, mut stored: Tree, paths: &[Path]) -> Result<bool, String> {
    let probe = Tree::parse(format!(r#"[["{PROBE}"]]"#).as_bytes())?;
    for path in paths {
        if let Some(value) = stored.get_mut(path) {
            value.clone_from(&probe);
        }
    }
    let probed = stored.to_json();
    let Ok(state) = state.decode_same_type(&probed) else { return Ok(true) };
    let Ok(json) = state.to_json(probed.len()) else { return Ok(true) };
    Ok(String::from_utf8_lossy(&json).contains(PROBE))
}
