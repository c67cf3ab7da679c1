//! Widens the schema of a Rust type until it accepts the payloads that the type decodes.
//!
//! Where a trial gives no clear result, the schema gets a branch with `x-unchecked`: such events pass, and a
//! comparison does not rely on them.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use crate::example::{example, required_properties, sample_texts};
use crate::formats;
use crate::rust_type::trial::{Decoder, Trial};
use crate::subschemas::{
    ALIAS_OF, BRANCHES, SAMPLES, UNCHECKED, branches, list, pointer_to, properties, push, target,
    text, types,
};

/// A name that no field and no variant of any type has.
const UNKNOWN: &str = "?unknown?";

/// Keys that tell the usual key types of maps apart. Only a string takes all of them.
const SAMPLE_KEYS: &str = "key 7d444840-9dc0-11d1-b245-5ffdce74fad2 -2147483649 -32769 -129 -1 1 128 256 \
    32768 65536 2147483648 4294967296 9223372036854775808";

type Object = Map<String, Value>;

/// Widens a schema that schemars has made with inlined subschemas.
pub(super) fn widen(root: &Value, decoder: Decoder) -> Value {
    let mut widener = Widener { root, decoder, definitions: BTreeMap::new() };
    let mut widened = widener.value(root, &Place::default());
    for (pointer, definition) in widener.definitions {
        if let Some(original) = widened.pointer_mut(&pointer) {
            *original = definition;
        }
    }
    widened
}

/// A place in a payload that is valid everywhere else, as far as examples are.
#[derive(Clone, Default)]
struct Place {
    payload: Value,
    path: Vec<String>,
    /// Whether it is inside an untagged enum, whose decoder hides the errors of its variants.
    is_untagged: bool,
}

impl Place {
    fn payload_with(&self, value: Value) -> Value {
        let pointer =
            self.path.iter().fold(String::new(), |parent, name| pointer_to(&parent, name));
        let mut payload = self.payload.clone();
        *payload.pointer_mut(&pointer).expect("each container has its member") = value;
        payload
    }

    /// The place of a member, if this place has `container`.
    fn member(&self, container: Value, name: &str) -> Self {
        let path = self.path.iter().cloned().chain([name.to_owned()]).collect();
        Self { payload: self.payload_with(container), path, ..*self }
    }
}

/// The properties that other parts of a schema add to the same object: flattened fields and tags.
#[derive(Clone, Default)]
struct Neighbours {
    required: Object,
    names: BTreeSet<String>,
}

struct Widener<'a> {
    root: &'a Value,
    decoder: Decoder,
    /// The widened definitions of recursive types, by their pointers.
    definitions: BTreeMap<String, Value>,
}

impl Widener<'_> {
    fn attempt(&self, place: &Place, value: Value) -> Trial {
        (self.decoder)(&place.payload_with(value), &place.path)
    }

    /// Widens the whole schema of one value.
    fn value(&mut self, schema: &Value, place: &Place) -> Value {
        if !schema.is_object() {
            return schema.clone();
        }
        if self.has_custom_decoder(schema, place) {
            let is_decoded = self.attempt(place, example(schema, self.root)).error.is_none();
            let mut own = schema.clone();
            let mut widened = Object::new();
            for keyword in ["$schema", "$defs", "title", "description"] {
                widened.extend(own.as_object_mut().and_then(|it| it.remove_entry(keyword)));
            }
            let mut samples =
                [json!(1), json!(true)].into_iter().chain(sample_texts().map(Value::from));
            let taken = samples.find(|sample| self.attempt(place, sample.clone()).took_place());
            let others = unchecked(taken.map_or(json!({}), |taken| json!({ "examples": [taken] })));
            let branches = is_decoded.then_some(own).into_iter().chain([others]);
            widened.insert("anyOf".to_owned(), branches.collect());
            return widened.into();
        }
        let mut widened = self.part(schema, place, &Neighbours::default());
        if unit_variants(schema).next().is_some() {
            let further = self.further_names(std::slice::from_ref(schema), place);
            if let (Some(further), Value::Object(keywords)) = (further, &mut widened) {
                let own: Object = ["type", "enum", "const"]
                    .iter()
                    .filter_map(|it| keywords.remove_entry(*it))
                    .collect();
                keywords.insert("anyOf".to_owned(), json!([own, further]));
            }
        }
        widened
    }

    /// Whether the decoder fails to refuse a kind of value that the schema refuses.
    fn has_custom_decoder(&self, schema: &Value, place: &Place) -> bool {
        let probes = [
            ("null", json!(null), ["null", "unit value"]),
            ("boolean", json!(true), ["boolean `true`"; 2]),
            ("integer", json!(79), ["`79`"; 2]),
            ("number", json!(79.5), ["`79.5`"; 2]),
            ("string", json!("79"), ["\"79\"", "`79`"]),
        ];
        probes.into_iter().filter(|(kind, ..)| !allows(schema, kind)).any(|(_, value, quotes)| {
            let error = self.attempt(place, value).error.unwrap_or_default();
            let cause = error.split(", expected").next().unwrap_or_default();
            // An invalid value has a type that the decoder takes.
            let is_quoted = quotes.iter().any(|quote| cause.ends_with(quote));
            let is_refused = is_quoted && !cause.starts_with("invalid value");
            let is_untagged = place.is_untagged || schema.get("anyOf").is_some();
            !(is_refused || is_untagged && cause.contains("did not match any variant"))
        })
    }

    /// Widens a schema or a branch, with all its subschemas.
    fn part(&mut self, schema: &Value, place: &Place, outer: &Neighbours) -> Value {
        let Value::Object(mut widened) = schema.clone() else { return schema.clone() };
        let mut own = outer.clone();
        own.required.extend(required_properties(schema, self.root));
        own.names.extend(properties(schema).map(|(name, _)| name.clone()));
        let mut object = outer.required.clone();
        object.extend(example(schema, self.root).as_object().cloned().unwrap_or_default());

        self.definition(schema, place, &own);
        self.members(schema, place, &object, &mut widened);
        let samples = self.map_keys(schema, place, &object).or_else(|| self.texts(schema, place));
        widened.extend(samples.map(|samples| (SAMPLES.to_owned(), samples)));
        let is_untagged = place.is_untagged || schema.get("anyOf").is_some();
        let place = &Place { is_untagged, ..place.clone() };
        for keyword in BRANCHES.into_iter().filter(|keyword| schema.get(keyword).is_some()) {
            widened.remove(keyword);
        }
        for (idx, branch) in list(schema, "allOf").iter().enumerate() {
            let mut neighbours = own.clone();
            for (_, other) in list(schema, "allOf").iter().enumerate().filter(|it| it.0 != idx) {
                neighbours
                    .required
                    .extend(example(other, self.root).as_object().cloned().unwrap_or_default());
                neighbours.names.extend(property_names(other));
            }
            push(&mut widened, "allOf", self.part(branch, place, &neighbours));
        }
        for variants in
            [list(schema, "oneOf"), list(schema, "anyOf")].into_iter().filter(|it| !it.is_empty())
        {
            let mut all: Vec<_> = variants.iter().map(|it| self.part(it, place, &own)).collect();
            all.extend(self.further_names(variants, place));
            all.extend(self.further_tags(variants, place, &own));
            // Widened variants can overlap, and serde takes the first one that fits.
            add_any_of(&mut widened, all);
        }
        if schema.get("properties").is_some() {
            own.names.extend(property_names(schema));
            self.aliases(schema, place, &own, &mut widened);
        }
        widened.into()
    }

    /// Widens the definition to which a schema refers. A definition is widened at the first place that refers to it.
    fn definition(&mut self, schema: &Value, place: &Place, outer: &Neighbours) {
        let pointer =
            text(schema, "$ref").and_then(|it| it.strip_prefix('#')).filter(|it| !it.is_empty());
        let Some((pointer, definition)) = pointer.zip(target(schema, self.root)) else { return };
        if !self.definitions.contains_key(pointer) {
            self.definitions.insert(pointer.to_owned(), definition.clone());
            let widened = self.part(definition, place, outer);
            self.definitions.insert(pointer.to_owned(), widened);
        }
    }

    /// Widens the schemas of properties and items. `object` is an example of the value.
    fn members(&mut self, schema: &Value, place: &Place, object: &Object, widened: &mut Object) {
        let mut members = Vec::new();
        let property = |name: &str| place.member(with(object, name, Value::Null), name);
        for (name, _) in properties(schema).filter(|(_, field)| field.get("const").is_none()) {
            members.push((pointer_to("/properties", name), property(name)));
        }
        // schemars writes patterns only for integer keys.
        for pattern in schema
            .get("patternProperties")
            .and_then(Value::as_object)
            .into_iter()
            .flat_map(Map::keys)
        {
            members.push((pointer_to("/patternProperties", pattern), property("1")));
        }
        members.push(("/additionalProperties".to_owned(), property("key")));
        let mut items = example(schema, self.root).as_array().cloned().unwrap_or_default();
        items.resize(items.len().max(list(schema, "prefixItems").len()).max(1), Value::Null);
        let item = |idx: usize| place.member(items.clone().into(), &idx.to_string());
        members.extend(
            (0..list(schema, "prefixItems").len())
                .map(|idx| (format!("/prefixItems/{idx}"), item(idx))),
        );
        members.push(("/items".to_owned(), item(0)));

        let mut whole = Value::Object(std::mem::take(widened));
        for (pointer, place) in members {
            if let Some(member) = whole.pointer_mut(&pointer) {
                *member = self.value(member, &place);
            }
        }
        if let Value::Object(whole) = whole {
            *widened = whole;
        }
    }

    /// The sample keys that a map takes, unless it takes all of them.
    fn map_keys(&self, schema: &Value, place: &Place, object: &Object) -> Option<Value> {
        let by_pattern =
            schema.get("patternProperties").and_then(|it| it.as_object()?.values().next());
        let values =
            by_pattern.or(schema.get("additionalProperties").filter(|it| **it != false))?;
        let without_key = self.attempt(place, object.clone().into()).error;
        let is_taken = |key: &&str| {
            self.attempt(place, with(object, key, example(values, self.root))).error == without_key
        };
        let taken: Vec<_> = SAMPLE_KEYS.split(' ').filter(is_taken).collect();
        (taken.len() < SAMPLE_KEYS.split(' ').count()).then(|| taken.into())
    }

    /// The sample texts that a string without a checked format takes, unless it takes all of them.
    fn texts(&self, schema: &Value, place: &Place) -> Option<Value> {
        let is_described = unit_variants(schema).next().is_some()
            || schema.get(SAMPLES).is_some()
            || text(schema, "format").is_some_and(formats::is_checked);
        if is_described || types(schema).all(|name| name != "string") {
            return None;
        }
        let is_taken = |text: &&str| self.attempt(place, (*text).into()).took_place();
        let taken: Vec<_> = sample_texts().filter(is_taken).collect();
        (taken.len() < sample_texts().count()).then(|| taken.into())
    }

    /// A branch for the further names that an externally tagged enum takes.
    fn further_names(&self, variants: &[Value], place: &Place) -> Option<Value> {
        let units: Vec<_> = variants.iter().flat_map(unit_variants).collect();
        let with_content: Vec<_> = variants.iter().filter_map(variant_with_content).collect();
        let known: Vec<_> = units.iter().chain(&with_content).copied().collect();
        if known.is_empty() {
            return None;
        }
        let trial = self.attempt(place, UNKNOWN.into());
        let Some(names) = trial.expected_instead_of("variant", UNKNOWN) else {
            let others = json!({ "type": "string", "not": { "enum": known } });
            return Some(if trial.error.is_none() { others } else { unchecked(others) });
        };
        let aliases: Vec<_> = names.iter().filter(|name| !known.contains(&name.as_str())).collect();
        let with_any_content = json!({ "type": "object", "propertyNames": { "enum": aliases } });
        let (of_units, of_others): (Vec<&String>, Vec<_>) = aliases
            .iter()
            .partition(|alias| self.attempt(place, alias.as_str().into()).error.is_none());
        match (of_units.is_empty(), of_others.is_empty()) {
            (true, true) => None,
            (false, true) => Some(json!({ "enum": of_units })),
            _ => Some(unchecked(json!({ "anyOf": [{ "enum": aliases }, with_any_content] }))),
        }
    }

    /// The branches for the further tags that an internally or adjacently tagged enum takes.
    fn further_tags(&self, variants: &[Value], place: &Place, outer: &Neighbours) -> Vec<Value> {
        let mut fields = variants.iter().flat_map(properties);
        let Some((tag, _)) = fields.find(|(_, field)| field.get("const").is_some()) else {
            return Vec::new();
        };
        let known: Vec<_> = variants
            .iter()
            .filter_map(|it| text(it.get("properties")?.get(tag)?, "const"))
            .collect();
        let branch = |names: Value| json!({ "type": "object", "required": [tag], "properties": { tag: names } });
        let trial = self.attempt(place, with(&outer.required, tag, UNKNOWN.into()));
        if let Some(names) = trial.expected_instead_of("variant", UNKNOWN) {
            let aliases = names.iter().filter(|name| !known.contains(&name.as_str()));
            return aliases.map(|alias| unchecked(branch(json!({ "const": alias })))).collect();
        }
        // The `other` variant of an adjacently tagged enum takes no content.
        let mut full: Object =
            variants.iter().flat_map(property_names).map(|name| (name, json!(1))).collect();
        full.extend(outer.required.clone());
        let is_certain = self.attempt(place, with(&full, tag, UNKNOWN.into())).error.is_none();
        let others = branch(json!({ "type": "string", "not": { "enum": known } }));
        vec![if is_certain { others } else { unchecked(others) }]
    }

    /// Adds the aliases of a struct's fields.
    fn aliases(&self, schema: &Value, place: &Place, own: &Neighbours, widened: &mut Object) {
        let tags: Object =
            own.required.clone().into_iter().filter(|(name, _)| is_tag(schema, name)).collect();
        let trial = self.attempt(place, with(&tags, UNKNOWN, Value::Null));
        if trial.expected_instead_of("variant", UNKNOWN).is_some() {
            return;
        }
        let names = trial.fields.map(|names| names.iter().map(|&name| name.to_owned()).collect());
        let names: Option<Vec<_>> = names.or_else(|| trial.expected_instead_of("field", UNKNOWN));
        // serde reports a field and its alias as a duplicate.
        let field_of = |alias: String| {
            let field = properties(schema).find(|(name, field)| {
                let value = example(field, self.root);
                let mut both = tags.clone();
                both.extend([((*name).clone(), value.clone()), (alias.clone(), value)]);
                self.attempt(place, both.into()).error == Some(format!("duplicate field `{name}`"))
            });
            field.map(|(name, _)| (name, alias))
        };
        let aliases = names.and_then(|names| {
            names
                .into_iter()
                .filter(|name| !own.names.contains(name))
                .map(field_of)
                .collect::<Option<Vec<_>>>()
        });
        match aliases {
            Some(aliases) => add_aliases(widened, &aliases),
            None => allow_unknown_aliases(widened, &tags, &own.names),
        }
    }
}

/// Adds the aliases of fields to the schema of an object. `aliases` has the name of a field and one of its aliases in
/// each pair.
fn add_aliases(object: &mut Object, aliases: &[(&String, String)]) {
    for name in aliases.iter().map(|(name, _)| name.as_str()).collect::<BTreeSet<_>>() {
        let of_field = aliases.iter().filter(|it| it.0 == name).map(|it| it.1.as_str());
        if let Some(Value::Object(fields)) = object.get_mut("properties") {
            let field = fields.get(name).and_then(Value::as_object).cloned().unwrap_or_default();
            fields.extend(
                of_field
                    .clone()
                    .map(|alias| (alias.to_owned(), with(&field, ALIAS_OF, name.into()))),
            );
        }
        let required = object.get_mut("required").and_then(Value::as_array_mut);
        let is_required =
            required.is_some_and(|names| names.extract_if(.., |it| *it == name).count() != 0);
        let spellings: Vec<_> = [name].into_iter().chain(of_field).collect();
        // An object has one spelling of the field, or none if the field is optional.
        let choices =
            spellings.iter().map(Some).chain((!is_required).then_some(None)).map(|chosen| {
                let others = spellings.iter().filter(|it| Some(*it) != chosen);
                let absent: Object =
                    others.map(|&other| (other.to_owned(), false.into())).collect();
                json!({ "required": Vec::from_iter(chosen), "properties": absent })
            });
        add_any_of(object, choices.collect());
    }
}

/// Lets required fields be missing in an object with an unknown property, which may be an alias.
fn allow_unknown_aliases(object: &mut Object, tags: &Object, known: &BTreeSet<String>) {
    let required = object.get_mut("required").and_then(Value::as_array_mut).into_iter();
    let is_field = |name: &mut Value| !name.as_str().is_some_and(|name| tags.contains_key(name));
    let required: Vec<_> = required.flat_map(|names| names.extract_if(.., is_field)).collect();
    let only_known = json!({ "propertyNames": { "enum": known } });
    let mut strict = Object::from_iter([("required".to_owned(), Value::from(required.clone()))]);
    if object.get("additionalProperties") == Some(&json!(false)) {
        object.remove("additionalProperties");
        strict.insert("propertyNames".to_owned(), json!({ "enum": known }));
    } else if required.is_empty() {
        return;
    }
    add_any_of(object, vec![strict.into(), unchecked(json!({ "not": only_known }))]);
}

/// Demands one of these branches, in addition to the other keywords.
fn add_any_of(keywords: &mut Object, branches: Vec<Value>) {
    if keywords.contains_key("anyOf") {
        push(keywords, "allOf", json!({ "anyOf": branches }));
    } else {
        keywords.insert("anyOf".to_owned(), branches.into());
    }
}

fn with(object: &Object, name: &str, value: Value) -> Value {
    let mut object = object.clone();
    object.insert(name.to_owned(), value);
    object.into()
}

fn unchecked(branch: Value) -> Value {
    with(branch.as_object().expect("a branch is an object"), UNCHECKED, true.into())
}

/// Whether the schema may accept a value of this type.
fn allows(schema: &Value, kind: &str) -> bool {
    let is_kind = |name: &str| name == kind || (name, kind) == ("number", "integer");
    let is_in_one = |keyword| {
        schema.get(keyword).is_none() || list(schema, keyword).iter().any(|it| allows(it, kind))
    };
    (schema.get("type").is_none() || types(schema).any(is_kind))
        && is_in_one("anyOf")
        && is_in_one("oneOf")
}

fn unit_variants(schema: &Value) -> impl Iterator<Item = &str> {
    list(schema, "enum").iter().chain(schema.get("const")).filter_map(Value::as_str)
}

/// The name of a variant that is written as `{"Name": content}`.
fn variant_with_content(schema: &Value) -> Option<&str> {
    let is_closed = schema.get("additionalProperties") == Some(&json!(false));
    let [name] = list(schema, "required") else { return None };
    name.as_str()
        .filter(|name| is_closed && properties(schema).count() == 1 && !is_tag(schema, name))
}

fn is_tag(schema: &Value, name: &str) -> bool {
    properties(schema).any(|(found, field)| found == name && field.get("const").is_some())
}

/// The names of the properties of a schema and of its branches.
fn property_names(schema: &Value) -> Vec<String> {
    properties(schema)
        .map(|(name, _)| name.clone())
        .chain(branches(schema).flat_map(property_names))
        .collect()
}
