//! Fetches a schema with all schemas to which it refers.

use std::collections::HashSet;

use serde::Deserialize;

use crate::client::http::{Found, Http, SCHEMA_BYTES_MAX};
use crate::decoded::Format;
use crate::error::{Error, Undecodable};
use crate::frame::SchemaId;
use crate::source::{Import, Source};

/// The most schemas to which one schema refers, directly or not.
const REFERENCES_MAX: usize = 256;

/// A schema as the API returns it.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Document {
    schema: String,
    schema_type: Option<String>,
    references: Option<Vec<Reference>>,
    /// Outside the default context, it has the form `:.CONTEXT:NAME`.
    subject: Option<String>,
}

impl Document {
    /// A reference that names no context means the context of this schema.
    fn qualified_references(&self) -> Vec<Reference> {
        let context =
            self.subject.as_deref().and_then(|subject| subject.strip_prefix(":.")?.split_once(':'));
        let mut references = self.references.clone().unwrap_or_default();
        if let Some((context, _)) = context {
            for reference in
                references.iter_mut().filter(|reference| !reference.subject.starts_with(":."))
            {
                reference.subject = format!(":.{context}:{}", reference.subject);
            }
        }
        references
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Deserialize)]
struct Reference {
    name: String,
    subject: String,
    /// A negative version stands for the latest.
    version: i32,
}

/// The work on a stack, which puts each schema after those that it needs.
enum Step {
    Fetch(Reference),
    Add(Import),
}

/// Returns `None` if the registry has no schema with this id.
pub(super) async fn source(
    http: &Http,
    id: SchemaId,
    subject: Option<&str>,
) -> Result<Option<Source>, Error> {
    let url = match id {
        // The ids of registries are signed. An error about the request must not make one record stop all others.
        SchemaId::Number(number) if i32::try_from(number).is_err() => return Ok(None),
        SchemaId::Number(number) => http.url(&["schemas", "ids", &number.to_string()]),
        SchemaId::Guid(guid) => http.url(&["schemas", "guids", &guid.to_string()]),
    };
    let undecodable = |format, reason| Undecodable { format, id: Some(id), reason };
    let mut found = Found::No;
    if let (Some(subject), SchemaId::Number(_)) = (subject, id) {
        let mut in_context = url.clone();
        in_context.query_pairs_mut().append_pair("subject", subject);
        found = http.get_if_allowed(in_context).await?;
    }
    // A producer may name its subjects in another way, and some registries then deny the id.
    if matches!(found, Found::No) {
        found = http.get(url).await?;
    }
    let document: Document = match found {
        Found::Yes(document) => document,
        Found::No => return Ok(None),
        Found::TooLarge => return Err(undecodable(None, too_large()).into()),
    };
    let format = match document.schema_type.as_deref() {
        None | Some("AVRO") => Format::Avro,
        Some("PROTOBUF") => Format::Protobuf,
        Some("JSON") => Format::JsonSchema,
        Some(other) => {
            return Err(undecodable(None, format!("{other} is not a known format")).into());
        }
    };
    // JSON can be read without its schema.
    let references =
        if format == Format::JsonSchema { Vec::new() } else { document.qualified_references() };
    let refuse = |reason| undecodable(Some(format), reason).into();
    let imports = imports(http, references, refuse).await?;
    Ok(Some(Source { format, text: document.schema, imports }))
}

async fn imports(
    http: &Http,
    references: Vec<Reference>,
    refuse: impl Fn(String) -> Error,
) -> Result<Vec<Import>, Error> {
    let mut steps: Vec<_> = references.into_iter().rev().map(Step::Fetch).collect();
    let mut fetched = HashSet::new();
    let mut n_bytes = 0;
    let mut imports = Vec::new();
    while let Some(step) = steps.pop() {
        let reference = match step {
            Step::Fetch(reference) => reference,
            Step::Add(import) => {
                imports.push(import);
                continue;
            }
        };
        if !fetched.insert(reference.clone()) {
            continue;
        }
        let Reference { name, subject, version } = reference;
        let version = if version < 0 { "latest".to_owned() } else { version.to_string() };
        let mut url = http.url(&["subjects", &subject, "versions", &version]);
        // Old records still need a version that was deleted softly.
        url.query_pairs_mut().append_pair("deleted", "true");
        let document: Document = match http.get(url).await? {
            Found::Yes(document) => document,
            Found::No => {
                return Err(refuse(format!(
                    "its schema refers to version {version} of {subject}, which the registry does not have"
                )));
            }
            Found::TooLarge => return Err(refuse(too_large())),
        };
        let references = document.qualified_references();
        if fetched.len() > REFERENCES_MAX || references.len() > REFERENCES_MAX {
            return Err(refuse(format!("its schema has more than {REFERENCES_MAX} references")));
        }
        n_bytes += document.schema.len();
        if n_bytes > SCHEMA_BYTES_MAX {
            return Err(refuse(too_large()));
        }
        steps.push(Step::Add(Import { name, text: document.schema }));
        steps.extend(references.into_iter().rev().map(Step::Fetch));
    }
    Ok(imports)
}

fn too_large() -> String {
    format!("its schema exceeds {} MiB", SCHEMA_BYTES_MAX >> 20)
}
