//! States and entries without their types, so that loading and storing them is compiled only once.

use std::any::Any;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codec::renames::{Rewrite, rewrite};
use crate::codec::{DecodeError, EncodeError, Json, to_json_with_capacity};

/// A state or an entry of any type.
pub(crate) trait Storable: Any + Send {
    /// As [`Json::encode`].
    fn encode(&self, target: &mut Vec<u8>) -> Result<(), EncodeError>;

    /// As [`to_json_with_capacity`].
    fn to_json(&self, n_bytes: usize) -> Result<Vec<u8>, EncodeError>;

    /// Decodes another value of this type.
    fn decode_same_type(&self, json: &[u8]) -> Result<Box<dyn Storable>, DecodeError>;

    /// [`rewrite`] for this type.
    fn rewriter(&self) -> Rewrite;
}

impl<T: Serialize + DeserializeOwned + Send + 'static> Storable for T {
    fn encode(&self, target: &mut Vec<u8>) -> Result<(), EncodeError> {
        Json::encode(self, target)
    }

    fn to_json(&self, n_bytes: usize) -> Result<Vec<u8>, EncodeError> {
        to_json_with_capacity(self, n_bytes)
    }

    fn decode_same_type(&self, json: &[u8]) -> Result<Box<dyn Storable>, DecodeError> {
        Ok(Box::new(Json::decode::<T>(json)?))
    }

    fn rewriter(&self) -> Rewrite {
        rewrite::<T>
    }
}
