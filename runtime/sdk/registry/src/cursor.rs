//! Reads the primitive values of Avro, whose integers also encode the message indexes of Protobuf.

use crate::fault::Fault;

/// The bytes of a record that have not been read yet.
pub(crate) struct Cursor<'a> {
    rest: &'a [u8],
}

impl<'a> Cursor<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    pub(crate) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Reads an integer of variable length in zigzag encoding.
    pub(crate) fn long(&mut self) -> Result<i64, Fault> {
        let mut zigzag = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let [byte] = self.array()?;
            let bits = u64::from(byte & 0x7f);
            if bits.leading_zeros() < shift {
                break;
            }
            zigzag |= bits << shift;
            if byte < 0x80 {
                return Ok((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed());
            }
        }
        Err(Fault::new("an integer exceeds 64 bits"))
    }

    /// Reads a length or an index.
    pub(crate) fn size(&mut self) -> Result<usize, Fault> {
        usize::try_from(self.long()?).map_err(|_| Fault::new("a length or an index is negative"))
    }

    /// Reads bytes that follow their length.
    pub(crate) fn bytes(&mut self) -> Result<&'a [u8], Fault> {
        let n_bytes = self.size()?;
        self.take(n_bytes)
    }

    pub(crate) fn string(&mut self) -> Result<&'a str, Fault> {
        str::from_utf8(self.bytes()?).map_err(|_| Fault::new("a string is not UTF-8"))
    }

    pub(crate) fn take(&mut self, n_bytes: usize) -> Result<&'a [u8], Fault> {
        self.rest.split_off(..n_bytes).ok_or_else(ends_early)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], Fault> {
        let (array, rest) = self.rest.split_first_chunk().ok_or_else(ends_early)?;
        self.rest = rest;
        Ok(*array)
    }
}

fn ends_early() -> Fault {
    Fault::new("the record ends too early")
}
