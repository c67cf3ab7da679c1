//! Layout of the frames that the PubSub actors of two nodes exchange.
//!
//! ```text
//! body | token u64 | kind u8
//! ```
//!
//! Numbers are little-endian. The receiver has given the token to the sender through the encrypted
//! connection, so it proves which node sent the frame, and over which link.

use bytes::Bytes;

use crate::body::Body;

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

/// A frame that has arrived, or with a [`Body`] a frame to send.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Frame<B = Bytes> {
    pub(crate) body: B,
    pub(crate) token: u64,
    pub(crate) kind: Kind,
}

impl Frame<Body> {
    pub(crate) fn encode(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.body.n_bytes() + TRAILER_BYTES);
        self.body.append_to(&mut bytes);
        bytes.extend_from_slice(&self.token.to_le_bytes());
        bytes.push(self.kind as u8);
        bytes
    }
}

impl Frame {
    /// Decodes a frame; `None` if the bytes are no frame.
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
        let bytes = Frame { body: Body::from("ab"), token: frame.token, kind: frame.kind }.encode();
        assert_eq!(bytes, b"ab\x02\x01\0\0\0\0\0\0\x02");
        assert_eq!(Frame::decode(bytes.into()), Some(frame));
    }

    #[test]
    fn other_bytes_are_no_frame() {
        assert_eq!(Frame::decode(Bytes::from_static(b"\0\0\0\0\0\0\0\x02")), None);
        assert_eq!(Frame::decode(Bytes::from_static(b"\0\0\0\0\0\0\0\0\x09")), None);
    }
}
