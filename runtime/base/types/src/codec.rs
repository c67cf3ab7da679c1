//! The binary codec of commands, checkpoints and messages between nodes: bincode 2, legacy layout.
//!
//! The legacy layout has the same bytes as bincode 1 and wincode. Decoding has a size limit,
//! because a corrupt length would otherwise be allocated before it is read. It must consume all
//! bytes, because the bytes of a longer type could otherwise pass for a shorter type.

use std::cell::RefCell;
use std::io::{self, Write};

use bincode::enc::write::SizeWriter;
use bincode::error::EncodeError;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use thiserror::Error;

use crate::limits::{CHECKPOINT_BYTES_MAX, FRAME_BYTES_MAX};

/// Why bytes could not be decoded.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// The codec rejected the bytes.
    #[error("invalid encoding: {reason}")]
    Codec { reason: String },
    /// Bytes follow the value.
    #[error("{n_left} unexpected bytes after the value")]
    Trailing { n_left: usize },
}

/// Encodes a value of one of our own types, which cannot fail.
///
/// # Panics
/// If the type's `Serialize` returns an error, which none of ours does.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let mut buffer = Vec::new();
    encode_into(value, &mut buffer);
    buffer
}

/// Appends the bytes of [`encode`] to a buffer.
pub fn encode_into<T: Serialize>(value: &T, buffer: &mut Vec<u8>) {
    bincode::serde::encode_into_std_write(value, buffer, bincode::config::legacy())
        .expect("our own types always encode");
}

/// Writes the bytes of [`encode`] in many small pieces, so the writer should have a buffer.
///
/// # Errors
/// If the writer fails.
pub fn write_to<T: Serialize>(value: &T, mut writer: &mut dyn Write) -> io::Result<()> {
    match bincode::serde::encode_into_std_write(value, &mut writer, bincode::config::legacy()) {
        Ok(_) => Ok(()),
        Err(EncodeError::Io { inner, .. }) => Err(inner),
        Err(error) => unreachable!("our own types always encode: {error}"),
    }
}

/// The number of bytes that [`encode`] returns. No payload is read for this.
pub fn encoded_bytes<T: Serialize>(value: &T) -> usize {
    let mut size = SizeWriter::default();
    bincode::serde::encode_into_writer(value, &mut size, bincode::config::legacy())
        .expect("our own types always encode");
    size.bytes_written
}

/// Decodes a message or a command of at most [`FRAME_BYTES_MAX`].
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let config = bincode::config::legacy().with_limit::<FRAME_BYTES_MAX>();
    whole(bytes, bincode::serde::borrow_decode_from_slice(bytes, config))
}

thread_local! {
    /// The input of the running [`decode_shared`]. A derived `Deserialize` can pass no context to its fields.
    static SHARED_INPUT: RefCell<Bytes> = const { RefCell::new(Bytes::new()) };
}

/// Like [`decode`], but fields with [`shared_bytes`] are not copied. They keep all of `bytes` in memory.
pub fn decode_shared<T: DeserializeOwned>(bytes: &Bytes) -> Result<T, DecodeError> {
    let outer = SHARED_INPUT.replace(bytes.clone());
    let decoded = decode(bytes);
    SHARED_INPUT.set(outer);
    decoded
}

/// Deserializes bytes as a slice of the input of [`decode_shared`], or else as a copy. It is for
/// `#[serde(deserialize_with)]`.
pub fn shared_bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    let field = <&[u8]>::deserialize(deserializer)?;
    Ok(SHARED_INPUT.with_borrow(|input| {
        if input.as_ptr_range().contains(&field.as_ptr()) {
            input.slice_ref(field)
        } else {
            Bytes::copy_from_slice(field)
        }
    }))
}

/// Decodes a checkpoint of at most twice [`CHECKPOINT_BYTES_MAX`].
pub fn decode_checkpoint<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let config = bincode::config::legacy().with_limit::<{ 2 * CHECKPOINT_BYTES_MAX }>();
    whole(bytes, bincode::serde::decode_from_slice(bytes, config))
}

fn whole<T>(
    bytes: &[u8],
    decoded: Result<(T, usize), bincode::error::DecodeError>,
) -> Result<T, DecodeError> {
    let (value, n_read) =
        decoded.map_err(|error| DecodeError::Codec { reason: error.to_string() })?;
    let n_left = bytes.len() - n_read;
    if n_left > 0 {
        return Err(DecodeError::Trailing { n_left });
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_fields_are_slices_of_the_input() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Field(#[serde(deserialize_with = "shared_bytes")] Bytes);

        let fields = [Field("payload".into()), Field(Bytes::new())];
        let input = Bytes::from(encode(&fields));
        assert_eq!(encoded_bytes(&fields), input.len());
        let shared: [Field; 2] = decode_shared(&input).unwrap();
        assert_eq!(shared, fields);
        assert_eq!(shared[0].0.as_ptr(), input[size_of::<u64>()..].as_ptr());
        drop(shared);
        let copied: [Field; 2] = decode(&input).unwrap();
        assert!(input.is_unique());
        assert_eq!(copied, fields);
    }

    #[test]
    fn decoding_rejects_trailing_bytes_and_huge_lengths() {
        let mut bytes = encode(&(7_u32, "seven".to_owned()));
        assert_eq!(decode(&bytes), Ok((7_u32, "seven".to_owned())));
        bytes.push(0);
        let longer = decode::<(u32, String)>(&bytes);
        assert_eq!(longer, Err(DecodeError::Trailing { n_left: 1 }));
        let huge = [0xff; 8];
        assert!(matches!(decode::<Vec<u8>>(&huge), Err(DecodeError::Codec { .. })));
    }
}
