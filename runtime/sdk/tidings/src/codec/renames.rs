//! Detects that a type has renamed a field of some stored JSON, and would read a default instead of its value.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codec::checked::{Checked, Nulls};
use crate::codec::tree::{Path, Tree, is_reordering};

/// A text that no stored value contains.
const PROBE: &str = "tidings probes this field";

/// [`rewrite`] for one type.
pub(crate) type Rewrite = fn(&[u8]) -> Option<Vec<u8>>;

/// A stored field that its type ignores, and a field of the type that is not stored.
#[derive(Debug)]
pub(crate) struct Rename {
    pub(crate) old: Path,
    pub(crate) new: Path,
}

impl Rename {
    /// Finds such a pair within one object. An ignored `null` does not count.
    pub(crate) fn find(stored: &[u8], rewrite: Rewrite) -> Option<Self> {
        let known = rewrite(stored).filter(|known| !is_reordering(known, stored))?;
        let known = Tree::parse(&known).ok()?;
        let mut stored = Tree::parse(stored).ok()?;
        let missing = known.fields_not_in(&stored);
        for old in ignored_fields(&stored, &known, rewrite) {
            if let Some(new) = missing.iter().find(|new| new.is_sibling_of(&old))
                && !stored.get_mut(&old)?.is_null()
            {
                return Some(Self { old, new: new.clone() });
            }
        }
        None
    }
}

impl fmt::Display for Rename {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the field {} would be lost, and {} is missing", self.old, self.new)
    }
}

/// Decodes JSON as `T` and encodes it again, with `null` for each skipped field. Returns `None` if either fails.
pub(crate) fn rewrite<T: Serialize + DeserializeOwned>(json: &[u8]) -> Option<Vec<u8>> {
    let value: T = serde_json::from_str(str::from_utf8(json).ok()?).ok()?;
    let nulls = Nulls { has_skipped_fields: true, ..Nulls::default() };
    serde_json::to_vec(&Checked::new(&value, &nulls)).ok()
}

/// The fields of `stored` that its type ignores. `known` is what the type writes for that value.
pub(crate) fn ignored_fields(stored: &Tree, known: &Tree, rewrite: Rewrite) -> Vec<Path> {
    let mut by_name: BTreeMap<String, Vec<Path>> = BTreeMap::new();
    for path in stored.fields_not_in(known) {
        by_name.entry(path.name().to_owned()).or_default().push(path);
    }
    let ignored = by_name.into_values().filter(|paths| !are_read(stored.clone(), paths, rewrite));
    ignored.flatten().collect()
}

/// Whether the type reads fields that it does not write, as it does with an alias. It then refuses or repeats a
/// strange value in them. Unlike a wrapper of the deserializer, a trial also sees into flattened and tagged types.
fn are_read(mut stored: Tree, paths: &[Path], rewrite: Rewrite) -> bool {
    let probe = Tree::parse(format!(r#"[["{PROBE}"]]"#).as_bytes()).expect("the probe is JSON");
    for path in paths {
        if let Some(value) = stored.get_mut(path) {
            value.clone_from(&probe);
        }
    }
    rewrite(&stored.to_json()).is_none_or(|json| String::from_utf8_lossy(&json).contains(PROBE))
}
