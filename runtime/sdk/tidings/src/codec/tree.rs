//! JSON as a tree, to find the fields in which two texts differ.
//!
//! Unlike `serde_json::Value`, it keeps the digits of numbers and the order of fields. It is slow, so callers first
//! compare their texts with [`is_reordering`].

use std::collections::BTreeMap;
use std::fmt;

use serde::{Serialize, Serializer};
use serde_json::value::RawValue;

/// Whether two texts have the same bytes in any order. A `HashMap` or a `HashSet` writes its entries in another order
/// each time that it is decoded, and this recognizes such a copy without parsing it.
pub(crate) fn is_reordering(left: &[u8], right: &[u8]) -> bool {
    left == right || (left.len() == right.len() && count_bytes(left) == count_bytes(right))
}

fn count_bytes(text: &[u8]) -> [usize; 256] {
    let mut counts = [0; 256];
    for &byte in text {
        *counts.get_mut(usize::from(byte)).expect("each byte has a count") += 1;
    }
    counts
}

/// A value of JSON.
#[derive(Clone, Debug)]
pub(crate) enum Tree {
    Object(BTreeMap<String, Field>),
    List(Vec<Tree>),
    Scalar(Box<RawValue>),
}

/// A field of an object.
#[derive(Clone, Debug)]
pub(crate) struct Field {
    /// Its place in the order in which the fields are written.
    rank: usize,
    value: Tree,
}

/// The way from the root to a value, shown as `lines[2].cents`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Path(Vec<Step>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    Name(String),
    Index(usize),
}

/// A child of one tree, and the child at the same place in another tree.
struct Child<'a> {
    step: Step,
    own: &'a Tree,
    others: Option<&'a Tree>,
}

impl Tree {
    /// Parses a text. The error says why consumers could not decode it.
    pub(crate) fn parse(json: &[u8]) -> Result<Self, String> {
        let text = str::from_utf8(json).map_err(|error| error.to_string())?;
        // This limits the depth of the recursion.
        tidings_api::json::check(text).map_err(|error| error.to_string())?;
        serde_json::from_str(text).and_then(Self::of_raw).map_err(|error| error.to_string())
    }

    fn of_raw(raw: &RawValue) -> serde_json::Result<Self> {
        let text = raw.get();
        if text.starts_with('[') {
            let items: Vec<&RawValue> = serde_json::from_str(text)?;
            return items.into_iter().map(Self::of_raw).collect::<Result<_, _>>().map(Self::List);
        }
        if !text.starts_with('{') {
            return Ok(Self::Scalar(raw.to_owned()));
        }
        let mut fields = BTreeMap::new();
        for (name, value) in serde_json::from_str::<BTreeMap<String, &RawValue>>(text)? {
            // The values borrow from one text, so their addresses have its order.
            let rank = value.get().as_ptr().addr();
            fields.insert(name, Field { rank, value: Self::of_raw(value)? });
        }
        Ok(Self::Object(fields))
    }

    pub(crate) fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a tree has only names and JSON")
    }

    pub(crate) fn is_null(&self) -> bool {
        matches!(self, Self::Scalar(raw) if raw.get() == "null")
    }

    /// The value at a path.
    pub(crate) fn get_mut(&mut self, path: &Path) -> Option<&mut Self> {
        self.descend(&path.0)
    }

    fn descend(&mut self, steps: &[Step]) -> Option<&mut Self> {
        steps.iter().try_fold(self, |tree, step| match (tree, step) {
            (Self::Object(fields), Step::Name(name)) => Some(&mut fields.get_mut(name)?.value),
            (Self::List(items), Step::Index(idx)) => items.get_mut(*idx),
            _ => None,
        })
    }

    /// Adds a field, unless its object is gone or has the field already.
    pub(crate) fn add(&mut self, path: &Path, value: Self) {
        if let Some((Step::Name(name), parent)) = path.0.split_last()
            && let Some(Self::Object(fields)) = self.descend(parent)
        {
            fields.entry(name.clone()).or_insert(Field { rank: usize::MAX, value });
        }
    }

    /// The outermost fields of this tree that `other` lacks.
    pub(crate) fn fields_not_in(&self, other: &Self) -> Vec<Path> {
        let mut found = Vec::new();
        for Child { step, own, others } in self.children_beside(other) {
            match others {
                Some(others) => {
                    let inner = own.fields_not_in(others);
                    found.extend(inner.into_iter().map(|path| path.within(step.clone())));
                }
                None if matches!(step, Step::Name(_)) => found.push(Path(vec![step])),
                None => {}
            }
        }
        found
    }

    /// The path of a value that differs in more than its order.
    pub(crate) fn first_difference(&self, other: &Self) -> Option<Path> {
        if is_reordering(&self.to_json(), &other.to_json()) {
            return None;
        }
        let in_child =
            self.children_beside(other).into_iter().find_map(|Child { step, own, others }| {
                let inner = match others {
                    Some(others) => own.first_difference(others)?,
                    None => Path::default(),
                };
                Some(inner.within(step))
            });
        Some(in_child.or_else(|| other.fields_not_in(self).pop()).unwrap_or_default())
    }

    /// Each child with its counterpart. There are none unless both trees are objects or both are lists.
    fn children_beside<'a>(&'a self, other: &'a Self) -> Vec<Child<'a>> {
        match (self, other) {
            (Self::Object(own), Self::Object(others)) => own
                .iter()
                .map(|(name, field)| Child {
                    step: Step::Name(name.clone()),
                    own: &field.value,
                    others: others.get(name).map(|it| &it.value),
                })
                .collect(),
            (Self::List(own), Self::List(others)) => own
                .iter()
                .enumerate()
                .map(|(idx, item)| Child {
                    step: Step::Index(idx),
                    own: item,
                    others: others.get(idx),
                })
                .collect(),
            _ => Vec::new(),
        }
    }
}

impl Serialize for Tree {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Object(fields) => {
                let mut ordered: Vec<_> = fields.iter().collect();
                ordered.sort_by_key(|(_, field)| field.rank);
                serializer
                    .collect_map(ordered.into_iter().map(|(name, field)| (name, &field.value)))
            }
            Self::List(items) => serializer.collect_seq(items),
            Self::Scalar(raw) => raw.serialize(serializer),
        }
    }
}

impl Path {
    fn within(mut self, step: Step) -> Self {
        self.0.insert(0, step);
        self
    }

    /// The name of the innermost field; empty for an item of a list.
    pub(crate) fn name(&self) -> &str {
        match self.0.last() {
            Some(Step::Name(name)) => name,
            _ => "",
        }
    }

    /// Whether both paths lead to fields of the same object.
    pub(crate) fn is_sibling_of(&self, other: &Self) -> bool {
        self.0.iter().rev().skip(1).eq(other.0.iter().rev().skip(1))
    }

    pub(crate) fn is_in_list(&self) -> bool {
        self.0.iter().any(|step| matches!(step, Step::Index(_)))
    }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, step) in self.0.iter().enumerate() {
            match step {
                Step::Name(name) if position == 0 => f.write_str(name)?,
                Step::Name(name) => write!(f, ".{name}")?,
                Step::Index(idx) => write!(f, "[{idx}]")?,
            }
        }
        Ok(())
    }
}
