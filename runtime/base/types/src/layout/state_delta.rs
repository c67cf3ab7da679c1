//! A state as its difference from an earlier state.
//!
//! ```text
//!   delta   0 u8 · prefix len u32 · suffix len u32 · middle len u32 · LZ4 block
//!   whole   the state, whose JSON never begins with 0
//! ```
//!
//! The prefix and the suffix are those that both states share. The block has the new bytes between them, with the old
//! bytes between them as its dictionary.

use bytes::{BufMut, Bytes};
use lz4_flex::block::{compress_with_dict, decompress_into_with_dict};

use super::byte_reader::{ByteReader, Malformed};
use crate::limits::STATE_BYTES_MAX;

const MARK: u8 = 0;
const HEADER_BYTES: usize = 13;

/// Encodes a state. The result is never larger than the state, and needs no base to be decoded if it had none.
pub(super) fn encode(base: Option<&[u8]>, state: &[u8]) -> Bytes {
    let base = base.unwrap_or_default();
    let n_prefix = base.iter().zip(state).take_while(|(old, new)| old == new).count();
    let [old, new] = [base, state].map(|bytes| bytes.split_at(n_prefix).1);
    let n_suffix =
        old.iter().rev().zip(new.iter().rev()).take_while(|(old, new)| old == new).count();
    let [old, new] = [old, new].map(|bytes| bytes.split_at(bytes.len() - n_suffix).0);
    let block = compress_with_dict(new, old);
    if HEADER_BYTES + block.len() >= state.len() {
        return Bytes::copy_from_slice(state);
    }
    let mut bytes = Vec::with_capacity(HEADER_BYTES + block.len());
    bytes.put_u8(MARK);
    for length in [n_prefix, n_suffix, new.len()] {
        bytes.put_u32_le(u32::try_from(length).expect("a state is small"));
    }
    bytes.put_slice(&block);
    bytes.into()
}

/// The reverse of [`encode`]. Bytes that were encoded without a base decode with any base.
pub(super) fn decode(base: &[u8], encoded: Bytes) -> Result<Bytes, Malformed> {
    if encoded.first() != Some(&MARK) {
        return Ok(encoded);
    }
    let mut reader = ByteReader::new("state delta", encoded.slice(1..));
    let n_prefix = reader.u32()? as usize;
    let n_suffix = reader.u32()? as usize;
    let n_middle = reader.u32()? as usize;
    let malformed = |why| Malformed { what: "state delta", why };
    if n_prefix + n_suffix > base.len() || n_prefix + n_middle + n_suffix > STATE_BYTES_MAX {
        return Err(malformed("its lengths exceed their limits"));
    }
    let (prefix, rest) = base.split_at(n_prefix);
    let (old, suffix) = rest.split_at(rest.len() - n_suffix);
    let mut middle = vec![0; n_middle];
    match decompress_into_with_dict(&reader.rest(), &mut middle, old) {
        Ok(n_bytes) if n_bytes == n_middle => Ok([prefix, &middle, suffix].concat().into()),
        _ => Err(malformed("it does not decompress to its declared size")),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::seam::noise;

    proptest! {
        #[test]
        fn a_state_is_decoded_from_its_base(base in "[ab]{0,200}", state in "[ab]{0,200}") {
            let encoded = encode(Some(base.as_bytes()), state.as_bytes());
            prop_assert!(encoded.len() <= state.len());
            prop_assert_eq!(decode(base.as_bytes(), encoded).unwrap(), &state);
            prop_assert_eq!(decode(base.as_bytes(), encode(None, state.as_bytes())).unwrap(), &state);
        }
    }

    #[test]
    fn changes_at_both_ends_of_a_state_take_few_bytes() {
        let filler = noise(20_000);
        let [base, state] = [1, 22].map(|n| format!(r#"{{"a":{n},"b":"{filler}","c":{n}}}"#));
        let encoded = encode(Some(base.as_bytes()), state.as_bytes());
        assert!(encoded.len() < 200, "{}", encoded.len());
        assert_eq!(decode(base.as_bytes(), encoded.clone()).unwrap(), state);
        assert!(decode(b"{}", encoded).is_err());
    }
}
