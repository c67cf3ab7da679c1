//! The compiled schemas of a node. A short text can need much memory, so each credential has a quota of it.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tidings_types::name::CredentialName;
use tidings_types::quota::{Quota, Usage};
use tidings_types::schema::RegisteredSchema;

use crate::validate::schema::{InvalidSchema, Schema};

/// The estimated memory that credentials share.
const COMPILED_BYTES_MAX: usize = 256 << 20;

/// Keeps each schema compiled for as long as its registered text exists. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct CompiledSchemas {
    /// The compiled schemas by the address of their text, which the entry keeps from being reused.
    entries: Arc<Mutex<BTreeMap<usize, CacheEntry>>>,
}

#[derive(Debug)]
struct CacheEntry {
    text: Weak<str>,
    credential: Option<CredentialName>,
    schema: Arc<Schema>,
}

impl CompiledSchemas {
    pub(crate) fn compile(
        &self,
        registered: &RegisteredSchema,
    ) -> Result<Arc<Schema>, InvalidSchema> {
        let RegisteredSchema { json, credential, .. } = registered;
        let address = json.as_ptr().addr();
        if let Some(entry) = self.entries.lock().get(&address) {
            return Ok(Arc::clone(&entry.schema));
        }
        let schema = Arc::new(Schema::parse(json)?);
        let mut entries = self.entries.lock();
        entries.retain(|_, entry| entry.text.strong_count() > 0);
        if credential.is_some() {
            let held = entries.values().map(|it| (it.credential == *credential, it.schema.n_bytes));
            Quota::CompiledSchemaBytes.check(
                COMPILED_BYTES_MAX,
                Usage::of(held),
                schema.n_bytes,
            )?;
        }
        let text = Arc::downgrade(json);
        let credential = credential.clone();
        entries.insert(address, CacheEntry { text, credential, schema: Arc::clone(&schema) });
        Ok(schema)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tidings_types::schema::SchemaOwner;

    use super::*;

    fn registered(name: &str) -> RegisteredSchema {
        let branches: Vec<_> = (0..64).map(|n| json!({"pattern": format!("^{n}")})).collect();
        let json = json!({"anyOf": branches});
        let owner = SchemaOwner::Publisher(name.to_owned());
        let schema = RegisteredSchema::new("t.v1".to_owned(), owner, json.to_string().into());
        RegisteredSchema { credential: CredentialName::new(name).ok(), ..schema }
    }

    #[test]
    fn a_credential_has_a_quota_of_the_memory_until_its_schemas_are_deleted() {
        let compiled = CompiledSchemas::default();
        let schemas = ["noise"; 20].map(registered);
        assert_eq!(schemas.iter().filter(|it| compiled.compile(it).is_ok()).count(), 15);
        assert!(compiled.compile(&schemas[0]).is_ok(), "it is compiled only once");
        assert!(compiled.compile(&registered("quiet")).is_ok());
        drop(schemas);
        assert!(compiled.compile(&registered("noise")).is_ok());
    }
}
