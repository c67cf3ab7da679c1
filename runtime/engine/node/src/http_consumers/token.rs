//! Tokens, which identify one attempt of an event at any node.
//!
//! A token is not signed. It only says what a client claims to have, and the leader checks that claim.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Buf, BufMut};
use tidings_core::worker_batches::Delivery;
use tidings_types::id::{GroupId, NodeId, TopicId};
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::http_consumers::error::LeaseError;

const N_BYTES: usize = 60;
const N_CHARS: usize = N_BYTES / 3 * 4;

const CAN_CLAIM: u8 = 1;
const IS_BROADCAST: u8 = 2;
const LACKS_ROW: u8 = 4;

/// Identifies an attempt. Its text is 80 URL-safe characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Token {
    pub(super) client: TokenClient,
    pub(super) place: GrantPlace,
    pub(super) event: TopicOffset,
    pub(super) key_hash: u64,
    pub(super) attempt: u32,
    pub(super) epoch: GroupEpoch,
    /// The [`fingerprint`] of what the handler saw.
    pub(super) fingerprint: u64,
    /// Whether the fingerprint omits the row, because an earlier handler of the same run had yet to write it.
    pub(super) lacks_row: bool,
}

/// The client to which a token was granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct TokenClient {
    /// The hash of its ID, or 0.
    pub(super) id: u64,
    /// Whether it has an ID and planned workers. Other clients' tokens end with the task that granted them.
    pub(super) can_claim: bool,
    pub(super) is_broadcast: bool,
}

/// Identifies a lease: the events that were granted together, and expire together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct LeaseKey {
    pub(super) node: NodeId,
    /// The granting task's random ID.
    pub(super) task: u32,
    pub(super) number: u32,
}

/// An event's place in its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct GrantPlace {
    pub(super) lease: LeaseKey,
    pub(super) run: u8,
    pub(super) idx: u16,
}

/// Hashes a handler's input. An old attempt may only continue on a delivery with the same fingerprint.
pub(super) fn fingerprint(group: GroupId, delivery: &Delivery, row_hash: Option<u64>) -> u64 {
    let seed = (u64::from(group.get()) << 16)
        | (u64::from(delivery.redrive_tag) << 8)
        | u64::from(delivery.given_up.is_some());
    xxh3_64_with_seed(delivery.event.id().as_bytes(), seed ^ delivery.event.time_ms.rotate_left(32))
        ^ row_hash.unwrap_or(0)
}

impl Token {
    /// The fingerprint including the row. A token that lacks its row needs the `row_hash` from its previous host.
    pub(super) fn full_fingerprint(&self, row_hash: Option<u64>) -> Option<u64> {
        if self.lacks_row { Some(self.fingerprint ^ row_hash?) } else { Some(self.fingerprint) }
    }

    /// Whether one task can decide both tokens.
    pub(super) fn has_same_host(&self, other: &Self) -> bool {
        self.client == other.client
            && (self.client.can_claim || self.place.lease.task == other.place.lease.task)
    }

    /// Whether it comes after `other` in the same run.
    pub(super) fn follows(&self, other: &Self) -> bool {
        let GrantPlace { lease, run, idx } = other.place;
        self.place.lease == lease && self.place.run == run && self.place.idx > idx
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        let mut bytes = [0; N_BYTES];
        let mut out = bytes.as_mut_slice();
        out.put_u8(
            flag(self.client.can_claim, CAN_CLAIM)
                | flag(self.client.is_broadcast, IS_BROADCAST)
                | flag(self.lacks_row, LACKS_ROW),
        );
        out.put_u64(self.client.id);
        out.put_u32(self.place.lease.node.get());
        out.put_u32(self.place.lease.task);
        out.put_u32(self.place.lease.number);
        out.put_u8(self.place.run);
        out.put_u16(self.place.idx);
        out.put_u32(self.event.topic.get());
        out.put_u64(self.event.offset.get());
        out.put_u64(self.key_hash);
        out.put_u32(self.attempt);
        out.put_u32(self.epoch.get());
        out.put_u64(self.fingerprint);
        let mut text = [0; N_CHARS];
        URL_SAFE_NO_PAD.encode_slice(bytes, &mut text).expect("the text has the right length");
        f.write_str(str::from_utf8(&text).expect("base64 is ASCII"))
    }
}

impl FromStr for Token {
    type Err = LeaseError;

    fn from_str(text: &str) -> Result<Self, LeaseError> {
        let mut bytes = [0; N_BYTES];
        if text.len() != N_CHARS || URL_SAFE_NO_PAD.decode_slice(text, &mut bytes) != Ok(N_BYTES) {
            return Err(LeaseError::MalformedToken);
        }
        let mut bytes = bytes.as_slice();
        let flags = bytes.get_u8();
        if flags & !(CAN_CLAIM | IS_BROADCAST | LACKS_ROW) != 0 {
            return Err(LeaseError::MalformedToken);
        }
        Ok(Self {
            client: TokenClient {
                id: bytes.get_u64(),
                can_claim: flags & CAN_CLAIM != 0,
                is_broadcast: flags & IS_BROADCAST != 0,
            },
            place: GrantPlace {
                lease: LeaseKey {
                    node: NodeId::new(bytes.get_u32()),
                    task: bytes.get_u32(),
                    number: bytes.get_u32(),
                },
                run: bytes.get_u8(),
                idx: bytes.get_u16(),
            },
            event: TopicOffset::new(TopicId::new(bytes.get_u32()), Offset::new(bytes.get_u64())),
            key_hash: bytes.get_u64(),
            attempt: bytes.get_u32(),
            epoch: GroupEpoch::new(bytes.get_u32()),
            fingerprint: bytes.get_u64(),
            lacks_row: flags & LACKS_ROW != 0,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_token_has_exactly_one_text() {
        for flags in 0..8 {
            let bytes: Vec<u8> = [flags].into_iter().chain(197..=255).collect();
            let text = URL_SAFE_NO_PAD.encode(bytes);
            assert_eq!(text.parse::<Token>().unwrap().to_string(), text);
        }
        let padded = "A".repeat(78) + "==";
        for text in [String::new(), "A".repeat(84), "_".repeat(80), "é".repeat(40), padded] {
            assert!(text.parse::<Token>().is_err(), "{text}");
        }
    }
}
