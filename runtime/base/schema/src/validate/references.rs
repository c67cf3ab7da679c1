//! Finds the subschema that a `$ref` means: by a JSON Pointer, by an `$id` or by an anchor.

use std::collections::BTreeMap;
use std::rc::Rc;

use jsonschema::uri;
use percent_encoding::percent_decode_str;
use serde_json::Value;

use crate::subschemas::{Identity, children, identity, text};
use crate::validate::flaw::{Flaw, FlawAt};

/// The address of a document without an `$id`.
const DEFAULT_URI: &str = "json-schema:///";
/// The longest address. Each relative `$id` and `$ref` makes a copy of the address around it.
const URI_BYTES_MAX: usize = 512;

/// The root or a subschema with an `$id`. The references within it are relative to it.
#[derive(Clone)]
struct Resource<'a> {
    uri: Rc<str>,
    schema: &'a Value,
}

/// The subschemas of one document, by all their names.
pub(crate) struct References<'a> {
    root: &'a Value,
    /// The innermost resource around each subschema.
    scopes: BTreeMap<Identity, Resource<'a>>,
    /// The first resource with each address. TypeBox repeats a named part wherever it is used.
    resources: BTreeMap<Rc<str>, &'a Value>,
    /// The subschemas with an anchor, by resource and name.
    anchors: BTreeMap<(Identity, &'a str), &'a Value>,
}

impl<'a> References<'a> {
    pub(crate) fn of(root: &'a Value) -> Result<Self, FlawAt<'a>> {
        let (scopes, resources, anchors) = Default::default();
        let mut references = Self { root, scopes, resources, anchors };
        references.add(root, Resource { uri: DEFAULT_URI.into(), schema: root })?;
        Ok(references)
    }

    /// The subschema to which `schema` refers, if it has a `$ref`.
    pub(crate) fn target(&self, schema: &'a Value) -> Result<Option<&'a Value>, FlawAt<'a>> {
        let Some(reference) = schema.get("$ref") else { return Ok(None) };
        match reference.as_str().and_then(|it| self.find(schema, it)) {
            Some(target) => Ok(Some(target)),
            None => Err((reference, Flaw::Reference(reference.to_string()))),
        }
    }

    fn add(&mut self, schema: &'a Value, mut scope: Resource<'a>) -> Result<(), FlawAt<'a>> {
        // Up to draft 7, an anchor is written as the fragment of an `$id`.
        let (address, fragment) = split(text(schema, "$id").unwrap_or_default());
        if !address.is_empty() {
            scope = Resource { uri: scope.resolve(address), schema };
            if scope.uri.len() > URI_BYTES_MAX {
                return Err((schema, Flaw::LongId(URI_BYTES_MAX)));
            }
            self.resources.entry(Rc::clone(&scope.uri)).or_insert(schema);
        }
        let anchors = [Some(fragment), text(schema, "$anchor"), text(schema, "$dynamicAnchor")];
        for anchor in anchors.into_iter().flatten().filter(|it| !it.is_empty()) {
            self.anchors.entry((identity(scope.schema), anchor)).or_insert(schema);
        }
        self.scopes.insert(identity(schema), scope.clone());
        children(schema).into_iter().try_for_each(|(_, child)| self.add(child, scope.clone()))
    }

    fn find(&self, referrer: &Value, reference: &str) -> Option<&'a Value> {
        let scope = self.scopes.get(&identity(referrer))?;
        let (address, fragment) = split(reference);
        if address.is_empty() {
            // Bundlers write pointers from the root, and leave the `$id` of each bundled file in place.
            return [scope.schema, self.root].into_iter().find_map(|it| self.find_in(it, fragment));
        }
        let uri = scope.resolve(address);
        // TypeBox repeats the text of an `$id`, even if a slash in it makes that another address.
        let is_own = uri == scope.uri || text(scope.schema, "$id") == Some(address);
        self.find_in(if is_own { scope.schema } else { self.resources.get(&uri)? }, fragment)
    }

    fn find_in(&self, resource: &'a Value, fragment: &str) -> Option<&'a Value> {
        // Not every tool encodes the names in its pointers.
        let decoded = percent_decode_str(fragment).decode_utf8_lossy();
        match resource.pointer(&decoded).or_else(|| resource.pointer(fragment)) {
            Some(found) => self.scopes.contains_key(&identity(found)).then_some(found),
            None => self.anchors.get(&(identity(resource), fragment)).copied(),
        }
    }
}

impl Resource<'_> {
    /// The absolute form of an address. A name that is no URI, such as `Line item`, stands for itself.
    fn resolve(&self, address: &str) -> Rc<str> {
        let base = uri::from_str(&self.uri).or_else(|_| uri::from_str(DEFAULT_URI));
        match base.and_then(|base| uri::resolve_against(&base.borrow(), address)) {
            Ok(uri) => uri.as_str().into(),
            Err(_) => address.into(),
        }
    }
}

/// The address and the fragment of a URI.
fn split(uri: &str) -> (&str, &str) {
    uri.split_once('#').unwrap_or((uri, ""))
}
