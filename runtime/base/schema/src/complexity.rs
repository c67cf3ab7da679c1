//! Limits the work that a schema can cause, because services that are not trusted register schemas.

use serde_json::Value;
use thiserror::Error;

use crate::subschemas::{DEFINITIONS, Subject, children, target, text};

/// Subschemas, when each reference is replaced with its target.
const SUBSCHEMAS_MAX: usize = 10_000;
/// Levels of these subschemas.
const DEPTH_MAX: usize = 64;
/// Regular expressions, each of which takes memory.
pub(crate) const PATTERNS_MAX: usize = 64;
/// Subschemas that a recursion passes for each level of a payload. Each of them takes stack.
const RECURSION_STEPS_MAX: usize = 8;
/// Errors that a payload may be able to cause, if they are to be listed. The validator keeps all of them in memory.
const EXPLAINED_ERRORS_MAX: usize = 1 << 18;
/// A copy of so much text of a schema takes about the memory of one error.
const COPIED_BYTES_PER_ERROR: usize = 32;
/// Levels of a payload whose errors against a recursive schema are listed.
const EXPLAINED_LEVELS_MAX: usize = 32;

/// A schema needs too much work, or refers to something that it does not contain.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum TooComplex {
    #[error(
        "it has more than {SUBSCHEMAS_MAX} subschemas or {DEPTH_MAX} levels, counting the targets of $ref"
    )]
    Size,
    #[error("it has more than {PATTERNS_MAX} patterns")]
    Patterns,
    #[error("$ref must be \"#\" or name an entry of $defs in this schema, but is {0:.80}")]
    Reference(String),
    #[error("a $ref leads back to itself without entering a property or an item")]
    Cycle,
    #[error(
        "a $ref leads back to itself through more than {RECURSION_STEPS_MAX} subschemas for each property or item"
    )]
    LongCycle,
    #[error("the keyword {0} is not supported in this place")]
    Keyword(&'static str),
}

/// The size of a schema that is within the limits.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Complexity {
    pub(crate) n_subschemas: usize,
    /// Names in `required` and similar keywords. Each can cause an error.
    n_required: usize,
    pub(crate) n_patterns: usize,
    /// The text of the largest schema in a `not`. Each of its errors has a copy of that schema.
    n_negated_bytes: usize,
    /// References to a schema that contains them.
    n_recursions: usize,
}

impl Complexity {
    pub(crate) fn of(root: &Value) -> Result<Self, TooComplex> {
        let mut complexity = Self::default();
        complexity.check_keywords(root, root)?;
        complexity.expand(root, root, &mut Vec::new(), 0)?;
        Ok(complexity)
    }

    /// Whether it is cheap to list the errors of a payload. That tries every branch of a recursive schema at
    /// each level of the payload.
    pub(crate) fn can_explain(self, payload: &[u8]) -> bool {
        let count = |signs: &[u8]| payload.iter().filter(|byte| signs.contains(byte)).count();
        // No payload has more levels than opening brackets.
        let (n_levels_max, n_values_max) = (count(b"{["), 1 + count(b"{[,"));
        let n_paths = self.n_recursions.max(1).saturating_pow(n_levels_max as u32);
        let n_errors = n_paths.saturating_mul((self.n_subschemas + self.n_required) * n_values_max);
        n_errors <= EXPLAINED_ERRORS_MAX / (1 + self.n_negated_bytes / COPIED_BYTES_PER_ERROR)
            && (self.n_recursions == 0 || n_levels_max <= EXPLAINED_LEVELS_MAX)
    }

    fn check_keywords(&mut self, schema: &Value, root: &Value) -> Result<(), TooComplex> {
        let only_in_root = ["$id", "$schema"]
            .into_iter()
            .chain(DEFINITIONS)
            .filter(|_| !std::ptr::eq(schema, root));
        let mut unsupported = only_in_root.chain(["$dynamicRef", "$recursiveRef"]);
        if let Some(keyword) = unsupported.find(|keyword| schema.get(keyword).is_some()) {
            return Err(TooComplex::Keyword(keyword));
        }
        if let Some(reference) = text(schema, "$ref") {
            let is_plain = match *reference.split('/').collect::<Vec<_>>() {
                ["#"] => true,
                ["#", keyword, name] => DEFINITIONS.contains(&keyword) && !name.contains('%'),
                _ => false,
            };
            if !is_plain || target(schema, root).is_none() {
                return Err(TooComplex::Reference(reference.to_owned()));
            }
        }
        let n_negated_bytes = schema.get("not").map_or(0, |it| it.to_string().len());
        self.n_negated_bytes = self.n_negated_bytes.max(n_negated_bytes);
        let for_names = schema.get("patternProperties").and_then(Value::as_object);
        self.n_patterns +=
            usize::from(schema.get("pattern").is_some()) + for_names.map_or(0, |it| it.len());
        if PATTERNS_MAX < self.n_patterns {
            return Err(TooComplex::Patterns);
        }
        children(schema).into_iter().try_for_each(|(_, child)| self.check_keywords(child, root))
    }

    /// `path` has the schemas around this schema. Each has its `level`: the depth of the value that it describes.
    fn expand<'a>(
        &mut self,
        schema: &'a Value,
        root: &'a Value,
        path: &mut Vec<(&'a Value, usize)>,
        level: usize,
    ) -> Result<(), TooComplex> {
        let mut outwards = (1..).zip(path.iter().rev());
        if let Some((n_steps, &(_, outer_level))) =
            outwards.find(|(_, (outer, _))| std::ptr::eq(*outer, schema))
        {
            self.n_recursions += 1;
            return match level - outer_level {
                0 => Err(TooComplex::Cycle),
                n_levels if n_levels * RECURSION_STEPS_MAX < n_steps => Err(TooComplex::LongCycle),
                _ => Ok(()),
            };
        }
        self.n_subschemas += 1;
        self.n_required += n_required(schema);
        if SUBSCHEMAS_MAX < self.n_subschemas || DEPTH_MAX <= path.len() {
            return Err(TooComplex::Size);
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

fn n_required(schema: &Value) -> usize {
    let maps =
        ["dependentRequired", "dependencies"].map(|it| schema.get(it).and_then(Value::as_object));
    let lists =
        maps.into_iter().flatten().flat_map(|map| map.values()).chain(schema.get("required"));
    lists.filter_map(Value::as_array).map(Vec::len).sum()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn required_names_count_towards_the_errors_that_are_listed() {
        let payload = serde_json::to_vec(&vec![json!({}); 1_000]).unwrap();
        let can_explain = |n_names: usize| {
            let names: Vec<_> = (0..n_names).map(|number| number.to_string()).collect();
            Complexity::of(&json!({"items": {"required": names}})).unwrap().can_explain(&payload)
        };
        assert_eq!([can_explain(10), can_explain(200)], [true, false]);
    }

    #[test]
    fn recursion_passes_few_subschemas_for_each_level() {
        let refusal = |n_wrappers| {
            let list = json!({"items": {"$ref": "#"}});
            Complexity::of(&(0..n_wrappers).fold(list, |inner, _| json!({"anyOf": [inner]}))).err()
        };
        assert_eq!([refusal(6), refusal(7)], [None, Some(TooComplex::LongCycle)]);
    }
}
