//! Recovery messages: the requests of a replica that has cut off the end of its log, and the reports.
//!
//! ```text
//!   all      version u8 · kind u8 · 0 u16
//!   ask      nonce u64
//!   report   nonce u64 · term u64 · last term u64 · last index u64 · applied u64
//!            has lease u32 · n voters u32 · node u32 (n times)
//!   resend   after u64
//! ```

use bytes::{BufMut, Bytes};
use tidings_types::layout::{ByteReader, Malformed};

use crate::tail_recovery::{LogEnd, ReplicaReport};
use crate::wire::{self, VERSION, take_count, take_node};

const ASK: u8 = 20;
const REPORT: u8 = 21;
const RESEND: u8 = 22;

/// A message from or to a replica that recovers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RecoveryMessage {
    /// Asks for a report with this nonce.
    Ask {
        nonce: u64,
    },
    Report {
        nonce: u64,
        report: ReplicaReport,
    },
    /// The sender takes back its acknowledgements of the entries after this index.
    Resend {
        after: u64,
    },
}

/// Whether this is a recovery message, valid or not.
pub(crate) fn is_recovery_message(bytes: &[u8]) -> bool {
    bytes.get(1).is_some_and(|kind| (ASK..=RESEND).contains(kind))
}

pub(crate) fn encode(message: &RecoveryMessage) -> Bytes {
    let (kind, number) = match *message {
        RecoveryMessage::Ask { nonce } => (ASK, nonce),
        RecoveryMessage::Report { nonce, .. } => (REPORT, nonce),
        RecoveryMessage::Resend { after } => (RESEND, after),
    };
    let mut bytes = vec![VERSION, kind, 0, 0];
    bytes.put_u64_le(number);
    if let RecoveryMessage::Report { report, .. } = message {
        let ReplicaReport { term, end, has_leader_lease, voters, applied } = report;
        [*term, end.term, end.index, *applied]
            .into_iter()
            .for_each(|count| bytes.put_u64_le(count));
        bytes.put_u32_le((*has_leader_lease).into());
        bytes.put_u32_le(u32::try_from(voters.len()).expect("node ids have 32 bits"));
        voters.iter().for_each(|&voter| bytes.put_u32_le(wire::node(voter).get()));
    }
    bytes.into()
}

pub(crate) fn decode(bytes: Bytes) -> Result<RecoveryMessage, Malformed> {
    let mut reader = ByteReader::new("recovery message", bytes);
    if reader.u8()? != VERSION {
        return Err(reader.malformed("unknown version"));
    }
    let kind = reader.u8()?;
    reader.u16()?;
    let message = match kind {
        ASK => RecoveryMessage::Ask { nonce: reader.u64()? },
        REPORT => RecoveryMessage::Report { nonce: reader.u64()?, report: report(&mut reader)? },
        RESEND => RecoveryMessage::Resend { after: take_count(&mut reader)? },
        _ => return Err(reader.malformed("unknown kind")),
    };
    reader.end()?;
    Ok(message)
}

fn report(reader: &mut ByteReader) -> Result<ReplicaReport, Malformed> {
    Ok(ReplicaReport {
        term: take_count(reader)?,
        end: LogEnd { term: take_count(reader)?, index: take_count(reader)? },
        applied: take_count(reader)?,
        has_leader_lease: reader.u32()? != 0,
        voters: (0..reader.u32()?).map(|_| take_node(reader)).collect::<Result<_, _>>()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_have_their_golden_bytes() {
        let voters = [1, 3].into();
        let report = ReplicaReport {
            term: 4,
            end: LogEnd { term: 3, index: 9 },
            has_leader_lease: true,
            voters,
            applied: 8,
        };
        let mut golden = b"\x01\x15\0\0".to_vec();
        [7_u64, 4, 3, 9, 8].iter().for_each(|count| golden.extend(count.to_le_bytes()));
        [1_u32, 2, 1, 3].iter().for_each(|number| golden.extend(number.to_le_bytes()));
        for (message, golden) in [
            (RecoveryMessage::Ask { nonce: 7 }, &b"\x01\x14\0\0\x07\0\0\0\0\0\0\0"[..]),
            (RecoveryMessage::Report { nonce: 7, report }, &golden),
            (RecoveryMessage::Resend { after: 5 }, b"\x01\x16\0\0\x05\0\0\0\0\0\0\0"),
        ] {
            let bytes = encode(&message);
            assert_eq!(bytes, golden);
            assert!(is_recovery_message(&bytes));
            assert!((0..bytes.len()).all(|len| decode(bytes.slice(..len)).is_err()));
            assert_eq!(decode(bytes), Ok(message));
        }
    }
}
