//! The binary codec of commands, checkpoints and messages between nodes: bincode 2, legacy layout.
//!
//! The legacy layout has the same bytes as bincode 1 and wincode. Decoding has a size limit,
//! because a corrupt length would otherwise be allocated before it is read. It must consume all
//! bytes, because the bytes of a longer type could otherwise pass for a shorter type.

use serde::Serialize;
use serde::de::DeserializeOwned;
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
    bincode::serde::encode_to_vec(value, bincode::config::legacy())
        .expect("our own types always encode")
}

/// Decodes a message or a command of at most [`FRAME_BYTES_MAX`].
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let config = bincode::config::legacy().with_limit::<FRAME_BYTES_MAX>();
    whole(bytes, bincode::serde::decode_from_slice(bytes, config))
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
