//! Numbers in LEB128: seven bits in each byte, whose high bit says that more follow.

/// Appends a number.
pub fn put(number: u64, bytes: &mut Vec<u8>) {
    leb128::write::unsigned(bytes, number).expect("a vector takes any bytes");
}

/// Takes a number off the start of these bytes. `None` if it is truncated or exceeds 64 bits.
pub fn take(bytes: &mut &[u8]) -> Option<u64> {
    leb128::read::unsigned(bytes).ok()
}
