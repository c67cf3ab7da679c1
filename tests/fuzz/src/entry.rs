//! The data of an entry with all its sections, as read from a disk or received from a peer.

use bytes::Bytes;
use tidings_types::layout::acks::Acks;
use tidings_types::layout::command::Command;
use tidings_types::layout::emitted_asks::asks_in;
use tidings_types::layout::entry::{EntryBuilder, EntryData, SectionKind};
use tidings_types::layout::headers;
use tidings_types::layout::key_transactions::KeyTransactions;
use tidings_types::layout::merged_transaction::MergedTransaction;
use tidings_types::layout::records::{Event, Records, RecordsBuilder};
use tidings_types::layout::reply::{Reply, answered_ticket};
use tidings_types::layout::row::Row;
use tidings_types::layout::transaction::Transaction;

/// Nothing panics, and decoded data is unchanged after it is encoded again.
pub fn run(bytes: &[u8]) {
    let Ok(entry) = EntryData::parse(Bytes::copy_from_slice(bytes)) else { return };
    let mut builder = EntryBuilder::with_capacity(bytes.len());
    for section in &entry.sections {
        builder.push(section.kind, &section.body);
        look_into(section.kind, section.body.clone());
    }
    let again = EntryData::parse(builder.finish(entry.leader, entry.ts_ms, entry.stored_ms));
    assert_eq!(again, Ok(entry));
}

fn look_into(kind: SectionKind, body: Bytes) {
    match kind {
        SectionKind::Records => {
            if let Ok(section) = Records::parse(body) {
                records(&section);
            }
        }
        SectionKind::Acks => {
            if let Ok(acks) = Acks::parse(body) {
                assert_eq!(Acks::parse(acks.encode()), Ok(acks));
            }
        }
        SectionKind::Transaction => {
            if let Ok(transaction) = Transaction::parse(body) {
                transaction.records().iter().flatten().for_each(records);
                assert_eq!(Transaction::parse(transaction.encode()), Ok(transaction));
            }
        }
        SectionKind::KeyTransactions => {
            if let Ok(section) = KeyTransactions::parse(body) {
                let writes = section.transactions.iter().flat_map(|it| &it.write);
                for row in writes.flat_map(|write| Row::parse(write.row.clone())) {
                    assert_eq!(Row::parse(row.encode()).map(|it| it.timers), Ok(row.timers));
                }
                section.transactions.iter().for_each(|it| asks(&it.emitted));
                assert_eq!(KeyTransactions::parse(section.encode()), Ok(section));
            }
        }
        SectionKind::MergedTransaction => {
            if let Ok(transaction) = MergedTransaction::parse(body) {
                asks(&transaction.emitted);
                assert_eq!(MergedTransaction::parse(transaction.encode()), Ok(transaction));
            }
        }
        SectionKind::Command => {
            if let Ok(command) = Command::parse(&body) {
                assert_eq!(Command::parse(&command.clone().encode().into()), Ok(command));
            }
        }
    }
}

/// Each ask that is accepted among the sections of a transaction has all its requests.
fn asks(emitted: &[Bytes]) {
    let sections: Vec<_> = emitted.iter().cloned().flat_map(Records::parse).collect();
    sections.iter().for_each(records);
    for emitted in asks_in(&sections).unwrap_or_default() {
        assert_eq!(emitted.direct.len() + emitted.ask.n_queued(), emitted.ask.n_requests as usize);
    }
}

/// A reply is unchanged after it is encoded again.
fn reply(section: &Records) {
    let ticket = answered_ticket(section);
    let Some(reply) = Reply::parse(section) else { return };
    assert_eq!(ticket.is_some(), matches!(reply, Reply::ToTicket { .. }));
    let again = reply.section(b"").expect("a parsed reply keeps the limits");
    let again = Records::parse(again).expect("it was just written");
    assert_eq!(Reply::parse(&again), Some(reply));
}

/// Decodes every event, as a reader of the topic does, and encodes it again.
pub fn records(section: &Records) {
    reply(section);
    let is_whole = section.check().is_ok();
    let mut builder = RecordsBuilder::with_capacity(section.events_bytes());
    let mut n_events = 0;
    for event in section.events() {
        let Ok(event) = event else { return };
        let _ = headers::parse(event.headers());
        let _ = event.reply_address();
        assert_eq!(event.payload_bytes(), event.payload());
        builder.push(&event.as_new());
        n_events += 1;
    }
    if !is_whole {
        return;
    }
    let again = builder.finish(section.topic, section.producer, section.sequence);
    let again = Records::parse(again).expect("it was just written");
    assert_eq!(again.check(), Ok(()));
    let events = again.events().zip(section.events());
    // The hash of the key is computed again, because a peer's value is not trusted.
    let is_same = |(one, other): &(Result<Event, _>, Result<Event, _>)| match (one, other) {
        (Ok(one), Ok(other)) => one.as_new() == other.as_new(),
        _ => false,
    };
    assert_eq!(events.filter(is_same).count(), n_events);
}
