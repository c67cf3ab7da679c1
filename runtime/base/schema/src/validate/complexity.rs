//! Limits the work that a schema can cause, because services that are not trusted register schemas.

use serde_json::Value;

use crate::subschemas::{Subject, children, descendants, target};
use crate::validate::flaw::{Flaw, FlawAt};

/// The most subschemas, when each reference is replaced with its target. GitHub's `pull_request` event has about
/// 20,000.
const SUBSCHEMAS_MAX: usize = 25_000;
/// The most levels of these subschemas.
const DEPTH_MAX: usize = 64;
/// The most subschemas that a recursion passes for each level of a payload. Each of them takes stack.
const RECURSION_STEPS_MAX: usize = 8;
/// The memory of a parsed array or object, as a multiple of its text.
pub(crate) const TEXT_MEMORY_FACTOR: usize = 32;

/// The size of a schema that is within the limits.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Complexity {
    pub(crate) n_subschemas: usize,
    /// Names in `required` and similar keywords. Each can cause an error.
    pub(crate) n_required: usize,
    /// The memory of the largest part of the schema of which an error has a copy.
    pub(crate) n_quoted_bytes: usize,
    pub(crate) is_recursive: bool,
}

impl Complexity {
    /// Measures a schema in normal form.
    pub(crate) fn of(root: &Value) -> Result<Self, FlawAt<'_>> {
        let n_quoted_bytes = descendants(root).map(n_quoted_bytes).max().unwrap_or(0);
        let mut complexity = Self { n_quoted_bytes, ..Self::default() };
        complexity.expand(root, root, &mut Vec::new(), 0)?;
        Ok(complexity)
    }

    /// Adds a schema to the measurements, with each reference replaced by its target. `path` has the schemas around
    /// this schema. Each has its `level`: the depth of the value that it describes.
    fn expand<'a>(
        &mut self,
        schema: &'a Value,
        root: &'a Value,
        path: &mut Vec<(&'a Value, usize)>,
        level: usize,
    ) -> Result<(), FlawAt<'a>> {
        let mut outwards = (1..).zip(path.iter().rev());
        if let Some((n_steps, &(_, outer_level))) =
            outwards.find(|(_, (outer, _))| std::ptr::eq(*outer, schema))
        {
            self.is_recursive = true;
            return match level - outer_level {
                0 => Err((schema, Flaw::Cycle)),
                n_levels if n_steps > n_levels * RECURSION_STEPS_MAX => {
                    Err((schema, Flaw::LongCycle(RECURSION_STEPS_MAX)))
                }
                _ => Ok(()),
            };
        }
        self.n_subschemas += 1;
        self.n_required += required_lists(schema).map(Vec::len).sum::<usize>();
        if self.n_subschemas > SUBSCHEMAS_MAX {
            return Err((root, Flaw::Size(SUBSCHEMAS_MAX)));
        }
        if path.len() >= DEPTH_MAX {
            return Err((schema, Flaw::Depth(DEPTH_MAX)));
        }
        path.push((schema, level));
        let referred = target(schema, root).map(|it| (Subject::Same, it));
        for (subject, child) in children(schema).into_iter().chain(referred) {
            match subject {
                Subject::Same => self.expand(child, root, path, level)?,
                Subject::Member => self.expand(child, root, path, level + 1)?,
                Subject::Referrer => {}
            }
        }
        path.pop();
        Ok(())
    }
}

fn required_lists(schema: &Value) -> impl Iterator<Item = &Vec<Value>> {
    let maps =
        ["dependentRequired", "dependencies"].map(|it| schema.get(it).and_then(Value::as_object));
    let lists =
        maps.into_iter().flatten().flat_map(|map| map.values()).chain(schema.get("required"));
    lists.filter_map(Value::as_array)
}

fn n_quoted_bytes(schema: &Value) -> usize {
    let quoted = ["not", "const", "pattern"].into_iter().filter_map(|keyword| schema.get(keyword));
    let n_bytes = |part: &Value| match part {
        Value::String(text) => text.len(),
        other => other.to_string().len() * TEXT_MEMORY_FACTOR,
    };
    quoted.chain(required_lists(schema).flatten()).map(n_bytes).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn recursion_passes_few_subschemas_for_each_level() {
        let refusal = |n_wrappers| {
            let list = json!({"items": {"$ref": "#"}});
            let schema = (0..n_wrappers).fold(list, |inner, _| json!({"anyOf": [inner]}));
            Complexity::of(&schema).err().map(|(_, flaw)| flaw)
        };
        assert_eq!([refusal(6), refusal(7)], [None, Some(Flaw::LongCycle(8))]);
    }
}
