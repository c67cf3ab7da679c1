//! Layout of the frames that the PubSub actors of two nodes exchange.
//!
//! ```text
//! body | token u64 | kind u8
//! ```
//!
//! Numbers are little-endian. The receiver has given the token to the sender through the encrypted
//! connection, so it proves which node sent the frame, and over which link. It is at the end, so
//! that a message can be sent without copying it.

use bytes::Bytes;

/// Bytes after the body.
pub(crate) const TRAILER_BYTES: usize = 9;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The first frame: the sender can receive messages. No body.
    Up = 1,
    /// A message of the node above.
    Message = 2,
    /// A number that the answer repeats (u64).
    Ping = 3,
    /// The number of the ping, and how many bytes have arrived over this link (two u64).
    Pong = 4,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) body: Bytes,
    pub(crate) token: u64,
    pub(crate) kind: Kind,
}

impl Frame {
    /// Does not copy the body if nobody else uses its memory and there is room behind it.
    pub(crate) fn encode(self) -> Vec<u8> {
        let mut bytes = Vec::from(self.body);
        bytes.reserve_exact(TRAILER_BYTES);
        bytes.extend_from_slice(&self.token.to_le_bytes());
        bytes.push(self.kind as u8);
        bytes
    }

    /// `None` if the bytes are no frame.
    pub(crate) fn decode(mut bytes: Bytes) -> Option<Self> {
        let (rest, &[kind]) = bytes.split_last_chunk()?;
        let (rest, &token) = rest.split_last_chunk()?;
        let kinds = [Kind::Up, Kind::Message, Kind::Ping, Kind::Pong];
        let kind = kinds.into_iter().find(|known| *known as u8 == kind)?;
        bytes.truncate(rest.len());
        Some(Self { body: bytes, token: u64::from_le_bytes(token), kind })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes of different versions must understand each other.
    #[test]
    fn layout_is_pinned() {
        let frame = Frame { body: Bytes::from_static(b"ab"), token: 0x0102, kind: Kind::Message };
        let bytes = frame.clone().encode();
        assert_eq!(bytes, b"ab\x02\x01\0\0\0\0\0\0\x02");
        assert_eq!(Frame::decode(bytes.into()), Some(frame));
    }

    #[test]
    fn other_bytes_are_no_frame() {
        assert_eq!(Frame::decode(Bytes::from_static(b"\0\0\0\0\0\0\0\x02")), None);
        assert_eq!(Frame::decode(Bytes::from_static(b"\0\0\0\0\0\0\0\0\x09")), None);
    }

    /// A link carries 100 MB/s, so a body must not be copied without need.
    #[test]
    fn a_body_with_room_behind_it_is_not_copied() {
        let mut body = Vec::with_capacity(100);
        body.extend_from_slice(b"abc");
        let address = body.as_ptr();
        let frame = Frame { body: body.into(), token: 1, kind: Kind::Message };
        let bytes = frame.encode();
        assert_eq!(bytes.as_ptr(), address);
    }
}
