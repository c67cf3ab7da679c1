//! Follows the lengths of the frames that a client sends (RFC 6455, section 5.2), and so the ends of its messages.
//!
//! The WebSocket library checks and decodes the frames, but says nothing about a message until it is complete. The
//! memory of a message has to be counted before that, and a refusal needs the id in its head.

use tidings_http::limits::HEAD_BYTES_MAX;

use crate::limits::SOCKET_BUFFER_BYTES;

/// The header of a masked frame with a short length. Clients must mask.
const HEADER_BYTES_MIN: usize = 6;
const HEADER_BYTES_MAX: usize = 14;
const FINAL_BIT: u8 = 0x80;
const CONTROL_BIT: u8 = 0x08;
const OPCODE_BITS: u8 = 0x0f;
const TEXT_OPCODE: u8 = 0x01;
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
    head: MessageHead,
    /// The mask of the next bytes; `None` unless they belong to a message that may be large.
    mask: Option<[u8; 4]>,
}

/// The first line of a message, as far as it has arrived.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct MessageHead {
    pub(super) is_text: bool,
    pub(super) bytes: Vec<u8>,
}

impl FrameCursor {
    /// The declared length of the current message's frames so far, or else of the last message.
    pub(super) const fn n_message_bytes(&self) -> usize {
        let is_in_first_header = self.n_header_bytes > 0 && !self.is_continued;
        if is_in_first_header { 0 } else { self.n_message_bytes }
    }

    /// Takes the head of the last message, which must have been large.
    pub(super) fn take_head(&mut self) -> MessageHead {
        std::mem::take(&mut self.head)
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
            let (payload, after) = bytes.split_at(n_skipped);
            self.keep_head(payload);
            let Some((&byte, rest)) = after.split_first() else { return };
            bytes = rest;
            *self.header.get_mut(self.n_header_bytes).expect("a whole header is consumed") = byte;
            self.n_header_bytes += 1;
            if self.n_header_bytes == self.header_length() {
                self.consume_header();
            }
        }
    }

    fn keep_head(&mut self, payload: &[u8]) {
        let Some(mask) = &mut self.mask else { return };
        let head = &mut self.head.bytes;
        for &byte in payload {
            if head.last() == Some(&b'\n') || head.len() > HEAD_BYTES_MAX {
                return;
            }
            head.push(byte ^ mask[0]);
            mask.rotate_left(1);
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
        let mask = self.header.split_at(self.header_length()).0.last_chunk::<4>().copied();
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
            let is_first = !self.is_continued;
            if is_first {
                let is_text = flags & OPCODE_BITS == TEXT_OPCODE;
                self.head = MessageHead { is_text, bytes: Vec::new() };
            }
            self.n_message_bytes = n_earlier.saturating_add(n_bytes);
            self.is_continued = flags & FINAL_BIT == 0;
            self.mask =
                mask.filter(|_| !is_first || self.is_continued || n_bytes > SOCKET_BUFFER_BYTES);
        } else {
            self.mask = None;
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

    #[test]
    fn the_head_of_a_fragmented_message_is_unmasked() {
        let masked = |flags: u8, payload: &[u8]| {
            let mask = [flags, 2, 3, 4];
            let payload: Vec<_> =
                payload.iter().zip(mask.iter().cycle()).map(|(a, b)| a ^ b).collect();
            [vec![flags, 0x80 | payload.len() as u8], mask.to_vec(), payload].concat()
        };
        let frames = [masked(0x01, b"the h"), masked(0x89, b"ping"), masked(0x80, b"ead\nbody")];
        let mut cursor = FrameCursor::default();
        frames.concat().chunks(3).for_each(|bytes| cursor.advance(bytes));
        assert_eq!(
            cursor.take_head(),
            MessageHead { is_text: true, bytes: b"the head\n".to_vec() }
        );
        cursor.advance(&[0x81]);
        assert_eq!(cursor.n_message_bytes(), 0, "the next message has no length yet");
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
