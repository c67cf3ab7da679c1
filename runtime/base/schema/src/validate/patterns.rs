//! Decides which regular expressions of a schema are checked, and with how much memory.
//!
//! Patterns are matched in linear time, because an engine that backtracks can take any time. A pattern that needs
//! such an engine, or too much memory, is left out in a way that refuses no valid event.

use std::collections::{BTreeMap, BTreeSet};

use jsonschema::{PatternCache, PatternOptions, Regex};
use serde_json::{Map, Value, json};
use tidings_types::limits::EVENT_BYTES_MAX;

use crate::subschemas::{
    Identity, applied_children, descendants, identity, list, map_children, push, target, text,
};
use crate::validate::flaw::{Flaw, FlawAt};
use crate::validate::{case_folding, word_class};

/// The most regular expressions of a schema, each of which takes memory. A repeated `pattern` is compiled and counted
/// once.
pub(crate) const PATTERNS_MAX: usize = 64;
/// The memory of one compiled regular expression.
const PATTERN_BYTES_MAX: usize = 256 * 1024;
/// The same for all regular expressions of a schema, which get equal parts.
const ALL_PATTERNS_BYTES_MAX: usize = 2 << 20;
/// A limit of memory that suffices for most regular expressions. They are tried with this limit first, because the
/// limit is all that is known about their size.
const SMALL_PATTERN_BYTES: usize = 16 * 1024;
/// The memory of a regular expression as a multiple of its limit: it has two programs, and caches for them.
const MEMORY_FACTOR: usize = 4;
/// Syntax that the validator would misread: a flag for the dot and a POSIX class, which pydantic allows, and
/// JavaScript's escaped angle brackets and class of all characters.
const MISREAD_SYNTAX: [&str; 6] = ["(?s", "(?is", ":]]", r"\<", r"\>", "[^]"];

/// The regular expressions of a schema in normal form.
pub(crate) struct Patterns<'a> {
    root: &'a Value,
    /// The patterns that are not checked, each with the first subschema that has it, and the reason.
    pub(crate) unchecked: BTreeMap<&'a str, (&'a Value, String)>,
    /// The compiled patterns, which spare the validator a second compilation.
    pub(crate) cache: PatternCache,
    n_checked: usize,
    /// The [cost](case_folding::cost) of the patterns that were compiled.
    folding_cost: usize,
    /// The limit that suffices for each checked pattern.
    pattern_bytes: usize,
}

impl<'a> Patterns<'a> {
    pub(crate) fn of(root: &'a Value) -> Result<Self, FlawAt<'a>> {
        let mut found = Vec::new();
        let mut seen = BTreeSet::new();
        for schema in descendants(root) {
            let for_value = text(schema, "pattern").filter(|it| seen.insert(*it));
            found.extend(for_names(schema).chain(for_value).map(|pattern| (schema, pattern)));
        }
        if found.len() > PATTERNS_MAX {
            return Err((root, Flaw::Patterns(PATTERNS_MAX)));
        }
        let n_bytes_max = PATTERN_BYTES_MAX.min(ALL_PATTERNS_BYTES_MAX / found.len().max(1));
        let (unchecked, cache) = Default::default();
        let mut patterns = Self {
            root,
            unchecked,
            cache,
            n_checked: 0,
            folding_cost: 0,
            pattern_bytes: SMALL_PATTERN_BYTES,
        };
        for (schema, pattern) in found {
            patterns.add(schema, pattern, n_bytes_max)?;
        }
        Ok(patterns)
    }

    pub(crate) fn options(&self) -> PatternOptions<Regex> {
        limited_to(self.pattern_bytes)
    }

    /// An estimate of their memory.
    pub(crate) const fn n_bytes(&self) -> usize {
        self.n_checked * self.pattern_bytes * MEMORY_FACTOR
    }

    /// The longest string that may be matched, if any pattern is checked. A match takes time for each byte of both.
    pub(crate) fn text_bytes_max(&self) -> Option<usize> {
        let n_bytes = EVENT_BYTES_MAX / self.pattern_bytes.div_ceil(SMALL_PATTERN_BYTES);
        (self.n_checked > 0).then_some(n_bytes)
    }

    /// The schema without the unchecked patterns, and without the conditions that depend on them.
    pub(crate) fn checked_schema(&self) -> Value {
        self.copy(self.root, &self.loosened())
    }

    fn add(
        &mut self,
        schema: &'a Value,
        pattern: &'a str,
        n_bytes_max: usize,
    ) -> Result<(), FlawAt<'a>> {
        let alone = json!({ "pattern": self.as_meant(pattern) });
        let fits = |n_bytes: &usize| {
            let options = jsonschema::options().with_pattern_cache(self.cache.clone());
            options.with_pattern_options(limited_to(*n_bytes)).build(&alone).is_ok()
        };
        let folding_cost = case_folding::cost(pattern);
        let reason = if MISREAD_SYNTAX.iter().any(|syntax| pattern.contains(syntax)) {
            "its syntax is not supported".to_owned()
        } else if self.folding_cost + folding_cost > case_folding::COST_MAX {
            "ignoring the case of so many characters takes too long; remove the flag i".to_owned()
        } else {
            self.folding_cost += folding_cost;
            if let Some(n_bytes) = [self.pattern_bytes, n_bytes_max].into_iter().find(fits) {
                self.pattern_bytes = n_bytes;
                self.n_checked += 1;
                return Ok(());
            }
            if !is_balanced(pattern) {
                return Err((schema, Flaw::Pattern(pattern.to_owned())));
            }
            why_not_compiled(pattern, n_bytes_max)
        };
        self.unchecked.entry(pattern).or_insert((schema, reason));
        Ok(())
    }

    /// The pattern as the author of the schema means it. A schema that names its draft has the patterns of that
    /// standard. pydantic names none.
    fn as_meant(&self, pattern: &str) -> String {
        match self.root.get("$schema") {
            Some(_) => pattern.to_owned(),
            None => word_class::widen(pattern),
        }
    }

    /// The subschemas that may accept further values, because an unchecked pattern is part of them.
    fn loosened(&self) -> BTreeSet<Identity> {
        let mut users = BTreeMap::<_, Vec<_>>::new();
        let mut pending = Vec::new();
        for schema in descendants(self.root) {
            for part in applied_children(schema).chain(target(schema, self.root)) {
                users.entry(identity(part)).or_default().push(identity(schema));
            }
            let mut patterns = for_names(schema).chain(text(schema, "pattern"));
            if patterns.any(|it| self.unchecked.contains_key(it)) {
                pending.push(identity(schema));
            }
        }
        let mut loosened = BTreeSet::new();
        while let Some(schema) = pending.pop() {
            loosened.insert(schema);
            pending.extend(users.remove(&schema).unwrap_or_default());
        }
        loosened
    }

    fn copy(&self, schema: &Value, loosened: &BTreeSet<Identity>) -> Value {
        let Value::Object(keywords) = schema else { return schema.clone() };
        let mut copy = map_children(keywords.iter(), &|child| self.copy(child, loosened));
        let checked = |it: &str| (!self.unchecked.contains_key(it)).then(|| self.as_meant(it));
        if let Some(pattern) = text(schema, "pattern") {
            copy.remove("pattern");
            copy.extend(checked(pattern).map(|it| ("pattern".to_owned(), it.into())));
        }
        if let Some(Value::Object(by_pattern)) = copy.get_mut("patternProperties") {
            let all = std::mem::take(by_pattern).into_iter();
            by_pattern.extend(all.filter_map(|(pattern, it)| Some((checked(&pattern)?, it))));
        }
        if for_names(schema).any(|it| self.unchecked.contains_key(it)) {
            copy.remove("additionalProperties");
        }
        remove_conditions(&mut copy, schema, |it| loosened.contains(&identity(it)));
        copy.into()
    }
}

/// Removes the keywords that could refuse a value because a subschema accepts more than it should.
fn remove_conditions(
    copy: &mut Map<String, Value>,
    schema: &Value,
    is_loosened: impl Fn(&Value) -> bool,
) {
    for (cause, condition) in [
        (schema.get("not"), "not"),
        (schema.get("if"), "if"),
        (schema.get("contains"), "maxContains"),
        (Some(schema), "unevaluatedProperties"),
        (Some(schema), "unevaluatedItems"),
    ] {
        if cause.is_some_and(&is_loosened) {
            copy.remove(condition);
        }
    }
    if list(schema, "oneOf").iter().any(is_loosened)
        && let Some(branches) = copy.remove("oneOf")
    {
        push(copy, "allOf", json!({ "anyOf": branches }));
    }
}

/// Whether all groups and classes are closed. Nearly any other text is a regular expression in some language.
fn is_balanced(pattern: &str) -> bool {
    let mut n_open_groups = 0;
    let mut is_in_class = false;
    let mut characters = pattern.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => drop(characters.next()),
            '[' | ']' => is_in_class = character == '[',
            '(' if !is_in_class => n_open_groups += 1,
            ')' if !is_in_class => n_open_groups -= 1,
            _ => {}
        }
    }
    n_open_groups == 0 && !is_in_class
}

/// The likely reason why a pattern does not compile. The validator does not say why it refuses a pattern.
fn why_not_compiled(pattern: &str, n_bytes_max: usize) -> String {
    let mut after_backslashes = pattern.split('\\').skip(1);
    if ["(?=", "(?!", "(?<=", "(?<!"].iter().any(|it| pattern.contains(it)) {
        "lookaround can take unbounded time".to_owned()
    } else if after_backslashes.any(|rest| rest.starts_with(|it| matches!(it, '1'..='9' | 'k'))) {
        "a backreference can take unbounded time".to_owned()
    } else {
        format!("it needs more than {} KiB, or its syntax is not supported", n_bytes_max / 1024)
    }
}

fn for_names(schema: &Value) -> impl Iterator<Item = &str> {
    let by_pattern = schema.get("patternProperties").and_then(Value::as_object);
    by_pattern.into_iter().flat_map(Map::keys).map(String::as_str)
}

fn limited_to(n_bytes: usize) -> PatternOptions<Regex> {
    PatternOptions::regex().size_limit(n_bytes).dfa_size_limit(n_bytes)
}
