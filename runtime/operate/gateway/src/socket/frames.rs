//! Follows the lengths of the frames that a client sends (RFC 6455, section 5.2), and so the ends of its messages.
//!
//! The WebSocket library checks and decodes the frames, but says nothing about a message until it is complete. The
//! memory of a message has to be counted before that.

/// The header of a masked frame with a short length. Clients must mask.
const HEADER_BYTES_MIN: usize = 6;
const HEADER_BYTES_MAX: usize = 14;
const FINAL_BIT: u8 = 0x80;
const CONTROL_BIT: u8 = 0x08;
const LENGTH_BITS: u8 = 0x7f;
/// The values of the length bits that announce a length of 16 or of 64 bits.
const LENGTH_16: u8 = 126;
const LENGTH_64: u8 = 127;

/// A position in the bytes from a client.
#[derive(Debug, Default)]
pub(super) struct FrameCursor {
    header: [u8; HEADER_BYTES_MAX],
    /// How much of the current header has arrived; 0 outside of a header.
    n_header_bytes: usize,
    n_payload_bytes_missing: usize,
    /// Whether the current message has further frames.
    is_continued: bool,
    n_message_bytes: usize,
}

impl FrameCursor {
    /// The declared length of the current message's frames so far, or else of the last message.
    pub(super) const fn n_message_bytes(&self) -> usize {
        self.n_message_bytes
    }

    /// How many of the next bytes certainly belong to the current message; `None` between two messages.
    pub(super) fn n_bytes_missing(&self) -> Option<usize> {
        if self.n_payload_bytes_missing > 0 {
            return Some(self.n_payload_bytes_missing);
        }
        (self.n_header_bytes > 0 || self.is_continued)
            .then(|| self.header_length() - self.n_header_bytes)
    }

    pub(super) fn advance(&mut self, mut bytes: &[u8]) {
        loop {
            let n_skipped = self.n_payload_bytes_missing.min(bytes.len());
            self.n_payload_bytes_missing -= n_skipped;
            let Some((&byte, rest)) = bytes.split_at(n_skipped).1.split_first() else { return };
            bytes = rest;
            *self.header.get_mut(self.n_header_bytes).expect("a whole header is consumed") = byte;
            self.n_header_bytes += 1;
            if self.n_header_bytes == self.header_length() {
                self.consume_header();
            }
        }
    }

    fn header_length(&self) -> usize {
        match self.header[1] & LENGTH_BITS {
            LENGTH_16 => HEADER_BYTES_MIN + size_of::<u16>(),
            LENGTH_64 => HEADER_BYTES_MIN + size_of::<u64>(),
            _ => HEADER_BYTES_MIN,
        }
    }

    fn consume_header(&mut self) {
        let [flags, length, long_length @ .., _, _, _, _] = std::mem::take(&mut self.header);
        let n_bytes = match length & LENGTH_BITS {
            LENGTH_16 => u16::from_be_bytes([long_length[0], long_length[1]]).into(),
            LENGTH_64 => usize::try_from(u64::from_be_bytes(long_length)).unwrap_or(usize::MAX),
            short => short.into(),
        };
        self.n_header_bytes = 0;
        self.n_payload_bytes_missing = n_bytes;
        // Control frames can stand between the frames of a message.
        let n_earlier = if self.is_continued { self.n_message_bytes } else { 0 };
        if flags & CONTROL_BIT == 0 {
            self.n_message_bytes = n_earlier.saturating_add(n_bytes);
            self.is_continued = flags & FINAL_BIT == 0;
        } else {
            self.n_message_bytes = n_earlier;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::{any, prop_oneof, proptest};

    use super::*;

    fn frame(flags: u8, n_bytes: usize) -> Vec<u8> {
        let length = match u16::try_from(n_bytes) {
            Ok(short @ ..126) => vec![short as u8],
            Ok(medium) => [&[LENGTH_16][..], &medium.to_be_bytes()].concat(),
            Err(_) => [&[LENGTH_64][..], &(n_bytes as u64).to_be_bytes()].concat(),
        };
        let mut frame = [vec![flags], length, vec![0xff; 4 + n_bytes]].concat();
        frame[1] |= 0x80;
        frame
    }

    proptest! {
        /// A message has fragments with pings between them. After its first bytes, reads of at most the missing bytes
        /// end exactly with the message.
        #[test]
        fn the_missing_bytes_lead_to_the_end_of_a_message(
            fragments in vec(prop_oneof![0..130_usize, 65_530..65_540_usize], 1..4),
            n_read_max in 1..100_usize,
        ) {
            let mut bytes = Vec::new();
            for (idx, &n_bytes) in fragments.iter().enumerate() {
                let is_final = idx + 1 == fragments.len();
                bytes.extend(frame(u8::from(idx == 0) | if is_final { FINAL_BIT } else { 0 }, n_bytes));
                if !is_final {
                    bytes.extend(frame(0x89, 3));
                }
            }
            let mut cursor = FrameCursor::default();
            cursor.advance(&frame(0x81, 200));
            cursor.advance(&bytes[..1]);
            let mut n_read = 1;
            while let Some(n_missing) = cursor.n_bytes_missing() {
                let end = n_read + n_missing.min(n_read_max);
                cursor.advance(&bytes[n_read..end]);
                n_read = end;
            }
            assert_eq!(n_read, bytes.len());
            assert_eq!(cursor.n_message_bytes(), fragments.iter().sum::<usize>());
        }

        /// A read of 0 bytes would look like the end of the connection.
        #[test]
        fn no_bytes_bring_it_to_a_halt(bytes in vec(any::<u8>(), 0..100)) {
            let mut cursor = FrameCursor::default();
            cursor.advance(&bytes);
            assert_ne!(cursor.n_bytes_missing(), Some(0));
        }
    }
}
