//! Turns the records of a schema registry and of Kafka Connect into one JSON form.
//!
//! The page `docs/reference/registry.md` defines that form. This crate has no stable API.
//!
//! | item | purpose | feature |
//! |---|---|---|
//! | [`Framed`] | finds the schema id of a record, in its prefix or in a header | |
//! | [`connect::decode`] | converts the envelope `{"schema": …, "payload": …}` of Kafka Connect | |
//! | `Registry` | fetches and caches schemas, and decodes Avro, Protobuf and JSON with them | `client` |
//! | `Schema` | decodes the records of one schema, without I/O | `client` |
//!
//! Only a null payload is a tombstone, and the caller must not pass it here. An empty payload is a valid record when
//! a header has the schema id.
//!
//! ```
//! # #[cfg(feature = "client")]
//! # async fn example(payload: &[u8], header: Option<&[u8]>) -> Result<(), Box<dyn std::error::Error>> {
//! use tidings_registry::{Error, Framed, Registry, Settings};
//!
//! let registry = Registry::new(Settings::new("http://localhost:8081"))?;
//! // `header` is the value of the record's header `VALUE_SCHEMA_HEADER`, if it has one.
//! match registry.decode(Framed::parse(payload, header)?).await {
//!     Ok(decoded) => println!("{:?}: {} bytes of JSON", decoded.name, decoded.json.len()),
//!     Err(Error::Unavailable(why)) => println!("wait, and try this record again: {why}"),
//!     Err(Error::Undecodable(why)) => println!("keep this record aside: {why}"),
//! }
//! # Ok(())
//! # }
//! ```

#![cfg_attr(
    not(feature = "client"),
    allow(dead_code, reason = "Kafka Connect has only some of the types that the writer knows")
)]

mod frame;

mod decoded;

mod error;

mod fault;

mod writer;

mod decimal;

mod time;

pub mod connect;

#[cfg(feature = "client")]
mod source;

#[cfg(feature = "client")]
mod cursor;

#[cfg(feature = "client")]
mod avro;

#[cfg(feature = "client")]
mod protobuf;

#[cfg(feature = "client")]
mod schema;

#[cfg(feature = "client")]
mod client;

#[cfg(feature = "client")]
pub use client::Registry;
#[cfg(feature = "client")]
pub use client::settings::{Credentials, Settings};
pub use decoded::{Decoded, Format, MessageIndexes, Options};
pub use error::{Error, InvalidSettings, Unavailable, Undecodable};
pub use frame::{Framed, KEY_SCHEMA_HEADER, NotFramed, SchemaId, VALUE_SCHEMA_HEADER};
#[cfg(feature = "client")]
pub use schema::Schema;
