//! Payloads of the run's own events: number, length and checksum.
//!
//! A handler can therefore tell whether its event is intact.

use std::fmt::Write;

use serde::Deserialize;

/// Smallest payload that can hold the largest numbers.
pub const SIZE_MIN: u64 = 96;
/// Largest payload.
pub const SIZE_MAX: u64 = 256 << 10;

/// Creates a JSON payload of `size` bytes.
///
/// # Panics
/// If `size` is less than [`SIZE_MIN`].
pub fn make(event: u64, size: usize) -> String {
    let mut text = String::with_capacity(size);
    let head = format!(r#"{{"event":{event},"length":{size},"crc":"#);
    let around = head.len() + "0000000000".len() + r#","pad":""}"#.len();
    let n_pad = size.checked_sub(around).expect("the size has capacity for all numbers");
    // The padding differs between events, so that a mix of two events is detected.
    let mut state = event.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
    let pad: String = (0..n_pad)
        .map(|_| {
            state = state.rotate_left(5).wrapping_mul(0xD134_2543_DE82_EF95);
            char::from(b'a' + (state >> 59) as u8 % 26)
        })
        .collect();
    let crc = checksum(event, size as u64, &pad);
    // Ten characters for every checksum, because it is text.
    write!(text, r#"{head}"{crc:08x}","pad":"{pad}"}}"#).expect("a string takes everything");
    text
}

/// Whether these bytes are a payload as it was made.
pub fn is_whole(payload: &[u8]) -> bool {
    let Ok(shape) = serde_json::from_slice::<Shape<'_>>(payload) else { return false };
    let Shape { event, length, crc, pad } = shape;
    let is_sound = u32::from_str_radix(crc, 16) == Ok(checksum(event, length, pad));
    is_sound && length == payload.len() as u64
}

#[derive(Deserialize)]
struct Shape<'a> {
    event: u64,
    length: u64,
    crc: &'a str,
    pad: &'a str,
}

fn checksum(event: u64, length: u64, pad: &str) -> u32 {
    let numbers = [event, length].map(u64::to_le_bytes).concat();
    crc32c::crc32c_append(crc32c::crc32c(&numbers), pad.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_have_their_size_and_show_corruption() {
        for size in [SIZE_MIN as usize, 256, 10_000] {
            let payload = make(u64::MAX, size);
            assert_eq!(payload.len(), size);
            assert!(is_whole(payload.as_bytes()));
            let mut corrupted = payload.into_bytes();
            let last = corrupted.len() - 3;
            corrupted[last] ^= 1;
            assert!(!is_whole(&corrupted));
            assert!(!is_whole(&corrupted[..last]));
        }
    }
}
