//! A bounds-checked reader for the hand-written layouts.

use bytes::{Buf, Bytes};
use thiserror::Error;

/// Bytes that do not follow their layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("malformed {what}: {why}")]
pub struct Malformed {
    /// Name of the layout.
    pub what: &'static str,
    /// The first violation.
    pub why: &'static str,
}

/// Reads numbers and slices from the front of a buffer.
#[derive(Clone, Debug)]
pub struct ByteReader {
    bytes: Bytes,
    what: &'static str,
}

macro_rules! number {
    ($name:ident, $type:ty) => {
        /// Reads the next number.
        pub fn $name(&mut self) -> Result<$type, Malformed> {
            let (number, _) = self.bytes.split_first_chunk().ok_or(self.malformed("too short"))?;
            let number = <$type>::from_le_bytes(*number);
            self.bytes.advance(size_of::<$type>());
            Ok(number)
        }
    };
}

impl ByteReader {
    /// A reader at the start of these bytes. `what` names the layout in errors.
    pub const fn new(what: &'static str, bytes: Bytes) -> Self {
        Self { bytes, what }
    }

    number!(u8, u8);
    number!(u16, u16);
    number!(u32, u32);
    number!(u64, u64);

    /// Reads the next 16 bytes.
    pub fn array(&mut self) -> Result<[u8; 16], Malformed> {
        let (&array, _) = self.bytes.split_first_chunk().ok_or(self.malformed("too short"))?;
        self.bytes.advance(16);
        Ok(array)
    }

    /// Reads the next `n_bytes` without copying them.
    pub fn bytes(&mut self, n_bytes: usize) -> Result<Bytes, Malformed> {
        if self.bytes.len() < n_bytes {
            return Err(self.malformed("too short"));
        }
        Ok(self.bytes.split_to(n_bytes))
    }

    /// Reads a length as `u32`, and then that many bytes without copying them.
    #[inline]
    pub fn length_prefixed(&mut self) -> Result<Bytes, Malformed> {
        let n_bytes = self.u32()?;
        self.bytes(n_bytes as usize)
    }

    /// The remaining bytes.
    pub fn rest(self) -> Bytes {
        self.bytes
    }

    /// Number of remaining bytes.
    pub fn n_left(&self) -> usize {
        self.bytes.len()
    }

    /// Checks that all bytes were read.
    pub fn end(&self) -> Result<(), Malformed> {
        if self.bytes.is_empty() {
            Ok(())
        } else {
            Err(self.malformed("unexpected trailing bytes"))
        }
    }

    /// An error about this layout.
    pub const fn malformed(&self, why: &'static str) -> Malformed {
        Malformed { what: self.what, why }
    }
}
