//! Makes up a small value for a schema.
//!
//! It knows the keywords that generators write. The value may be invalid, so callers must check it.

use serde_json::{Map, Value, json};

use crate::subschemas::{SAMPLES, UNCHECKED, list, target, text, types};

/// The most references that are followed within each other. Deeper values are `null`.
const REFERENCES_MAX: u32 = 3;
/// The most items of an array, times the items of the arrays around it.
const ITEMS_MAX: u64 = 1_024;

/// The example of a string without a format. It is a digit, which is also a character and a decimal number.
const PLAIN_TEXT: &str = "1";
const FORMATTED_TEXTS: [(&str, &str); 13] = [
    ("uuid", "7d444840-9dc0-11d1-b245-5ffdce74fad2"),
    ("date-time", "2026-01-02T03:04:05Z"),
    ("zoned-date-time", "2026-01-02T03:04:05+00:00[UTC]"),
    ("partial-date-time", "2026-01-02T03:04:05"),
    ("date", "2026-01-02"),
    ("time", "03:04:05"),
    ("partial-time", "03:04:05"),
    ("duration", "PT1S"),
    ("ip", "192.0.2.1"),
    ("ipv4", "192.0.2.1"),
    ("ipv6", "2001:db8::1"),
    ("uri", "https://example.org/"),
    ("email", "ada@example.org"),
];

/// A value for a subschema of `root`.
pub(crate) fn example(schema: &Value, root: &Value) -> Value {
    Examples { root, n_references: 0, n_items_max: ITEMS_MAX }.of(schema)
}

/// The required properties of a schema, without the properties of its branches.
pub(crate) fn required_properties(schema: &Value, root: &Value) -> Map<String, Value> {
    Examples { root, n_references: 0, n_items_max: ITEMS_MAX }.required(schema)
}

#[derive(Clone, Copy)]
struct Examples<'a> {
    root: &'a Value,
    n_references: u32,
    n_items_max: u64,
}

impl Examples<'_> {
    fn of(self, schema: &Value) -> Value {
        if let Some(value) = schema.get("const").or(list(schema, "enum").first()) {
            return value.clone();
        }
        let deeper = Self { n_references: self.n_references + 1, ..self };
        let referred = target(schema, self.root).filter(|_| self.n_references < REFERENCES_MAX);
        let chosen =
            ["anyOf", "oneOf"].into_iter().filter_map(|keyword| list(schema, keyword).first());
        let branches = list(schema, "allOf").iter().chain(chosen).map(|branch| self.of(branch));
        let mut value = self.of_type(schema);
        for part in referred.map(|it| deeper.of(it)).into_iter().chain(branches) {
            match (&mut value, part) {
                (Value::Object(whole), Value::Object(part)) => whole.extend(part),
                (Value::Null, part) => value = part,
                _ => {}
            }
        }
        value
    }

    fn of_type(self, schema: &Value) -> Value {
        let implied = schema.get("required").map(|_| "object");
        match types(schema).find(|name| *name != "null").or(implied) {
            Some("object") => self.required(schema).into(),
            Some("array") => {
                let n_items = schema.get("minItems").and_then(Value::as_u64).unwrap_or(0);
                let n_items = n_items.min(self.n_items_max);
                let inner = Self { n_items_max: self.n_items_max / n_items.max(1), ..self };
                let item = |idx| list(schema, "prefixItems").get(idx).or(schema.get("items"));
                (0..n_items as usize)
                    .map(|idx| item(idx).map_or(Value::Null, |it| inner.of(it)))
                    .collect()
            }
            Some("string") => match list(schema, SAMPLES).first() {
                Some(sample) => sample.clone(),
                None => text_in(text(schema, "format")).unwrap_or(PLAIN_TEXT).into(),
            },
            Some("integer" | "number") => {
                let number = |keyword| schema.get(keyword).and_then(Value::as_f64);
                let beyond_one = match (number("minimum"), number("maximum")) {
                    (Some(min), _) if min > 1.0 => schema.get("minimum"),
                    (_, Some(max)) if max < 1.0 => schema.get("maximum"),
                    _ => None,
                };
                beyond_one.cloned().unwrap_or(json!(1))
            }
            Some("boolean") => false.into(),
            _ if schema.get(UNCHECKED).is_some() => {
                list(schema, "examples").first().cloned().unwrap_or_default()
            }
            _ => Value::Null,
        }
    }

    fn required(self, schema: &Value) -> Map<String, Value> {
        let value = |name: &str| Some(self.of(schema.get("properties")?.get(name)?));
        let names = list(schema, "required").iter().filter_map(Value::as_str);
        names.map(|name| (name.to_owned(), value(name).unwrap_or_default())).collect()
    }
}

/// A text in this format, if the format is known.
pub(crate) fn text_in(format: Option<&str>) -> Option<&'static str> {
    Some(FORMATTED_TEXTS.iter().find(|(name, _)| Some(*name) == format)?.1)
}

/// The plain text, and a text in each format.
pub(crate) fn sample_texts() -> impl Iterator<Item = &'static str> {
    [PLAIN_TEXT].into_iter().chain(FORMATTED_TEXTS.map(|(_, text)| text))
}
