//! Parses the JSON of an Avro schema.
//!
//! The registry has validated the schema, so only what decoding needs is checked. As the specification demands, a
//! logical type that is unknown or does not fit is ignored.

use std::collections::HashMap;
use std::sync::Arc;

use serde_json::Value;

use crate::avro::types::{Branch, Field, Meaning, Named, Type, Types};
use crate::connect;
use crate::fault::Fault;
use crate::source::Source;
use crate::time::Temporal;

pub(super) fn parse(source: &Source) -> Result<Types, Fault> {
    let mut parser = Parser::default();
    for import in &source.imports {
        parser.document(&import.text)?;
    }
    let root = parser.document(&source.text)?;
    Ok(Types { root, named: parser.named })
}

#[derive(Default)]
struct Parser {
    named: Vec<Named>,
    indexes: HashMap<Arc<str>, usize>,
}

impl Parser {
    fn document(&mut self, text: &str) -> Result<Type, Fault> {
        // Its limit on nesting also bounds the recursion of this parser.
        let schema = serde_json::from_str(text).map_err(|error| Fault::new(error.to_string()))?;
        self.schema(&schema, "")
    }

    fn schema(&mut self, schema: &Value, namespace: &str) -> Result<Type, Fault> {
        if let Value::Array(branches) = schema {
            return self.union(branches, namespace);
        }
        let kind = schema.get("type").unwrap_or(schema);
        let name = match kind {
            Value::String(name) => name.as_str(),
            _ if schema.get("type").is_some() => return self.schema(kind, namespace),
            _ => return Err(lacks("type")),
        };
        Ok(match name {
            "null" => Type::Null,
            "boolean" => Type::Boolean,
            "int" | "long" => temporal(schema).map_or(Type::Integer, Type::Temporal),
            "float" => Type::Float,
            "double" => Type::Double,
            "string" => Type::String,
            "bytes" => Type::Bytes(meaning(schema)),
            "array" => Type::Array(Box::new(self.schema(get(schema, "items")?, namespace)?)),
            "map" => Type::Map(Box::new(self.schema(get(schema, "values")?, namespace)?)),
            "record" | "error" => self.define(schema, namespace, Self::record)?,
            "enum" => self.define(schema, namespace, |_, schema, _| enumeration(schema))?,
            "fixed" => self.define(schema, namespace, |_, schema, _| fixed(schema))?,
            _ => self.reference(name, namespace)?,
        })
    }

    /// Declares the name before it parses the definition, which may use it.
    fn define(
        &mut self,
        schema: &Value,
        enclosing_namespace: &str,
        definition: fn(&mut Self, &Value, &str) -> Result<Type, Fault>,
    ) -> Result<Type, Fault> {
        let name = text(schema, "name").ok_or_else(|| lacks("name"))?;
        let full_name = qualify(name, text(schema, "namespace").unwrap_or(enclosing_namespace));
        let namespace = full_name.rsplit_once('.').map_or("", |(namespace, _)| namespace);
        let named_idx = self.named.len();
        self.indexes.insert(Arc::clone(&full_name), named_idx);
        self.named.push(Named { full_name: Arc::clone(&full_name), definition: Type::Null });
        let definition = definition(self, schema, namespace)?;
        self.named.get_mut(named_idx).expect("it was pushed above").definition = definition;
        Ok(Type::Named(named_idx))
    }

    fn reference(&self, name: &str, namespace: &str) -> Result<Type, Fault> {
        let found = self.indexes.get(&qualify(name, namespace)).or_else(|| self.indexes.get(name));
        let named_idx = found.ok_or_else(|| Fault::new(format!("the type {name} is unknown")))?;
        Ok(Type::Named(*named_idx))
    }

    fn record(&mut self, schema: &Value, namespace: &str) -> Result<Type, Fault> {
        let mut fields = Vec::new();
        for field in get(schema, "fields")?.as_array().ok_or_else(|| lacks("fields"))? {
            let name = text(field, "name").ok_or_else(|| lacks("name"))?;
            let of_type = self.schema(get(field, "type")?, namespace);
            let of_type = of_type.map_err(|fault| fault.within(name))?;
            let key = format!("{}:", Value::from(name));
            fields.push(Field { name: name.to_owned(), key, of_type });
        }
        let is_decimal = text(schema, "connect.name") == Some(connect::VARIABLE_SCALE_DECIMAL);
        Ok(match fields.as_slice() {
            [Field { of_type: Type::Integer, .. }, Field { of_type: Type::Bytes(_), .. }]
                if is_decimal =>
            {
                Type::VariableScaleDecimal
            }
            _ => Type::Record(fields),
        })
    }

    fn union(&mut self, schemas: &[Value], namespace: &str) -> Result<Type, Fault> {
        let mut branches = Vec::new();
        for schema in schemas {
            let of_type = self.schema(schema, namespace)?;
            let label = match &of_type {
                Type::Null => None,
                Type::Union(_) => return Err(Fault::new("a union contains a union")),
                Type::Named(named_idx) => {
                    self.named.get(*named_idx).map(|named| named.full_name.to_string())
                }
                _ => Some(type_name(schema).to_owned()),
            };
            branches.push(Branch { label, of_type });
        }
        let mut labelled = branches.iter_mut().filter(|branch| branch.label.is_some());
        if let (Some(only), None) = (labelled.next(), labelled.next()) {
            only.label = None;
        }
        Ok(Type::Union(branches))
    }
}

fn enumeration(schema: &Value) -> Result<Type, Fault> {
    let symbols = serde_json::from_value(get(schema, "symbols")?.clone());
    Ok(Type::Enum { symbols: symbols.map_err(|_| lacks("symbols"))? })
}

fn fixed(schema: &Value) -> Result<Type, Fault> {
    let n_bytes = get(schema, "size")?.as_u64().and_then(|size| usize::try_from(size).ok());
    Ok(Type::Fixed { n_bytes: n_bytes.ok_or_else(|| lacks("size"))?, meaning: meaning(schema) })
}

fn temporal(schema: &Value) -> Option<Temporal> {
    let of_connect = text(schema, "connect.name").and_then(Temporal::from_connect);
    of_connect.or_else(|| Temporal::from_avro(text(schema, "logicalType")?))
}

fn meaning(schema: &Value) -> Meaning {
    let size = schema.get("size").and_then(Value::as_u64);
    match (text(schema, "logicalType"), size) {
        (Some("decimal"), _) => {
            Meaning::Decimal { scale: schema.get("scale").and_then(Value::as_i64).unwrap_or(0) }
        }
        (Some("big-decimal"), None) => Meaning::BigDecimal,
        (Some("uuid"), Some(16)) => Meaning::Uuid,
        (Some("duration"), Some(12)) => Meaning::Duration,
        _ => connect_scale(schema).map_or(Meaning::Opaque, |scale| Meaning::Decimal { scale }),
    }
}

/// The scale of a decimal that only the attributes of Kafka Connect describe.
fn connect_scale(schema: &Value) -> Option<i64> {
    if text(schema, "connect.name") != Some(connect::DECIMAL) {
        return None;
    }
    text(schema.get("connect.parameters")?, "scale")?.parse().ok()
}

/// The name of a type that has no name of its own, such as `long` or `array`.
fn type_name(schema: &Value) -> &str {
    schema.get("type").map_or(schema.as_str().unwrap_or_default(), type_name)
}

fn qualify(name: &str, namespace: &str) -> Arc<str> {
    if name.contains('.') || namespace.is_empty() {
        return name.trim_start_matches('.').into();
    }
    format!("{namespace}.{name}").into()
}

fn get<'a>(schema: &'a Value, attribute: &str) -> Result<&'a Value, Fault> {
    schema.get(attribute).ok_or_else(|| lacks(attribute))
}

fn text<'a>(schema: &'a Value, attribute: &str) -> Option<&'a str> {
    schema.get(attribute)?.as_str()
}

fn lacks(attribute: &str) -> Fault {
    Fault::new(format!("`{attribute}` is missing or has the wrong type"))
}
