//! A message survives its frames, whatever comes between them, and a corrupted frame never becomes a message.

use bytes::Bytes;
use tidings_types::cell::Cell;
use tidings_types::event::NewEvent;
use tidings_types::id::TopicId;
use tidings_types::layout::headers::{self, ReplyAddress};
use tidings_types::layout::records::single_event;

use crate::broker::MESSAGE_BYTES_MAX;
use crate::pack::{Outgoing, Pack, PackBuilder};
use crate::support_test::{CELL, event, serial, topic_name};
use crate::wire::{Assembler, BadFrame, Envelope, Message, WHOLE_BYTES_MAX, frames};

fn reply(id: u64, n_bytes: usize) -> Message {
    Message::Reply { id, body: vec![id as u8; n_bytes].into() }
}

fn assemble<'a>(frames: impl IntoIterator<Item = &'a Bytes>) -> Vec<Message> {
    let mut assembler = Assembler::new(CELL);
    let envelopes = frames.into_iter().filter_map(|frame| assembler.push(frame.clone()).unwrap());
    envelopes.map(|it| it.message).collect()
}

#[test]
fn messages_of_all_sizes_fit_the_broker_and_return() {
    for n_bytes in [0, MESSAGE_BYTES_MAX - 64, MESSAGE_BYTES_MAX, WHOLE_BYTES_MAX - 64] {
        let message = reply(1, n_bytes);
        let frames = frames(CELL, &message).unwrap();
        assert!(frames.iter().all(|frame| frame.len() <= MESSAGE_BYTES_MAX));
        assert!(assemble(&frames) == [message]);
    }
    assert!(frames(CELL, &reply(1, WHOLE_BYTES_MAX)).is_none());
}

#[test]
fn frames_may_be_doubled_and_mixed_but_not_missing() {
    let [first, second] = [1, 2].map(|id| reply(id, MESSAGE_BYTES_MAX));
    let [a, b] = [&first, &second].map(|message| frames(CELL, message).unwrap());
    assert!(assemble([&a[0], &b[0], &a[0], &b[1], &a[1]]) == [second, first]);
    assert!(assemble([&a[0], &b[1]]).is_empty());
}

#[test]
fn a_corrupted_or_cut_frame_is_refused() {
    let frame = frames(CELL, &reply(1, 10)).unwrap().remove(0);
    let mut corrupted = frame.to_vec();
    *corrupted.last_mut().unwrap() ^= 1;
    for bad in (0..frame.len()).map(|end| frame.slice(..end)).chain([corrupted.into()]) {
        assert_eq!(Assembler::new(CELL).push(bad), Err(BadFrame::Malformed));
    }
}

/// In the reply address of release `c044f262`, the lengths of the names came one byte earlier.
#[test]
fn a_pack_with_a_request_in_an_older_layout_is_refused() {
    let push = |caller, is_old: bool| {
        let address = ReplyAddress { group: "bank", caller, asked_ms: 1, ask: None };
        let mut encoded = Vec::new();
        headers::put_from_broker(&address.before(&[]), &mut encoded);
        if is_old {
            encoded.remove(16);
        }
        let plain = event(1, "ada", b"1");
        let mut builder = PackBuilder::new(serial(1));
        let topic = &topic_name(1);
        builder.push(Outgoing { topic, serial: serial(1), is_direct: false, event: &plain });
        let mut runs = builder.finish();
        let request = NewEvent { headers: &encoded, ..plain.as_new() };
        runs[0].section = single_event(TopicId::new(1), &request);
        let pack = Pack { after: serial(0), through: serial(1), round: 0, runs };
        Assembler::new(CELL).push(frames(CELL, &Message::Pack(pack)).unwrap().remove(0))
    };
    for caller in [None, Some("shop")] {
        assert!(matches!(push(caller, false), Ok(Some(_))));
        assert_eq!(push(caller, true), Err(BadFrame::Malformed));
    }
}

#[test]
fn only_the_greeting_of_a_cell_with_other_partitions_is_taken() {
    let other = Cell { number: 2, n_partitions: 8, ..CELL };
    let push = |message| Assembler::new(CELL).push(frames(other, message).unwrap().remove(0));
    let message = reply(1, 1);
    assert_eq!(push(&message), Err(BadFrame::OtherPartitions { from: 2, n_partitions: 8 }));
    let hello = Message::Hello { id: 1, cell: other };
    assert_eq!(push(&hello), Ok(Some(Envelope { from: 2, message: hello.clone() })));
}
