//! Spilled asks get their answers across cells, moves and restores.

use tidings_types::layout::cell_command::Note;
use tidings_types::limits::SPILLED_REPLIES_BYTES_MAX;

use super::*;
use crate::state::asks::table::BYTES_MAX;
use crate::state::requests::remote::apply_note;

impl TestCell {
    /// Handles a new event by asking another key. The ask alone is large enough to spill.
    fn ask(&mut self, asker: &'static str, asked: &str) {
        const N_REQUESTS: u32 = 1_600;
        const { assert!(N_REQUESTS as usize * 256 > BYTES_MAX / 8 * 3) };
        let ask = NewAsk {
            number: 1,
            n_requests: N_REQUESTS,
            deadline_ms: 60_000,
            origin: None,
            priority: Priority::Normal,
            context: b"",
            id: "ask",
            kind: "tidings.answers.t.v1",
            key: asker.as_bytes(),
            headers: &[],
            queued: &[],
        };
        let mut emitted = vec![ask.section()];
        for idx in 0..N_REQUESTS {
            let ask = Some(AskPlace { number: 1, idx, priority: Priority::Normal });
            let headers =
                ReplyAddress { group: "group", caller: None, asked_ms: 0, ask }.before(&[]);
            let id = idx.to_string();
            emitted.push(single_event(TOPIC, &NewEvent { headers: &headers, ..event(asked, &id) }));
        }
        self.publish(&event(asker, "cause"));
        self.commit(asker, vec![at(0)], emitted);
    }

    fn is_spilled(&self) -> bool {
        !self.state.asks.pages.is_empty()
    }

    /// Loads the pages that have updates.
    fn load(&mut self) {
        while let Some((group, row)) = self.state.asks().rows_to_load(7_000, 1).pop() {
            let value = self.rows[&(Table::Asks(group), row.key())].clone();
            self.run(Command::LoadAsks { rows: vec![(row, value)] }).unwrap();
        }
    }

    /// Receives another cell's answer to every request.
    fn receive_answers(&mut self, answer: &Answer) -> Result<(), Refused> {
        let names =
            self.events[1..].iter().map(|it| self.state.requests().request_name(TOPIC, &it.event));
        let notes = names.map(|request| Note::Answer { request, answer: answer.clone() }).collect();
        self.run(Command::Cell(CellCommand::Receive(Received { notes, ..Received::default() })))
    }

    fn n_answered_asks(&self) -> usize {
        self.state.asks().due(0).count()
    }

    fn confirm_release(&mut self) {
        let confirm = CellCommand::Confirm { released: vec![release()], ends: [].into() };
        self.run(Command::Cell(confirm)).unwrap();
    }
}

fn with_forwarded_requests() -> TestCell {
    let mut cell = TestCell::new(1);
    move_with(&mut cell, &[]);
    cell.ask(STAYING, MOVING);
    assert!(cell.is_spilled());
    cell
}

#[test]
fn answers_from_another_cell_reach_a_spilled_ask() {
    let mut cell = with_forwarded_requests();
    cell.ack(1);
    cell.load();
    assert_eq!(cell.state.requests().n_awaited(), cell.events.len() - 1);
    cell.receive_answers(&Answer::NoReply).unwrap();
    cell.load();
    assert_eq!((cell.n_answered_asks(), cell.state.requests().n_awaited()), (1, 0));
}

#[test]
fn answers_wait_at_the_broker_while_loading_is_behind() {
    let mut cell = with_forwarded_requests();
    let answer = Answer::Replied("1".repeat(SPILLED_REPLIES_BYTES_MAX / 1_000).into());
    for taken in &cell.events[1..=1_000] {
        let request = cell.state.requests().request_name(TOPIC, &taken.event);
        let note = Note::Answer { request, answer: answer.clone() };
        apply_note(&mut cell.state, note, &mut Vec::new());
    }
    assert_eq!(cell.receive_answers(&Answer::NoReply), Err(Refused::LoadingAsks));
    cell.load();
    cell.receive_answers(&Answer::NoReply).unwrap();
}

#[test]
fn an_outgoing_move_never_meets_a_spilled_ask() {
    let mut cell = TestCell::new(1);
    cell.start();
    cell.ask(MOVING, STAYING);
    assert!(!cell.is_spilled());
    cell.run_move(MoveCommand::Abort).unwrap();
    let rejection = MoveRefused::SpilledAsks { cell: 1, n_asks: 1 };
    assert_eq!(cell.state.moves().offer_of(2, &[0].into()).err(), Some(rejection));
}

#[test]
fn a_restored_cell_drops_a_spilled_ask_that_has_moved_away() {
    let mut cell = TestCell::new(1);
    cell.ask(MOVING, STAYING);
    let mut cell = cell.restored();
    cell.confirm_release();
    let revision = cell.state.moves().table().clean_revision;
    let done = MoveCommand::Clean { revision, step: CleanStep::Done([0].into()) };
    assert_eq!(cell.run_move(done.clone()), Err(Refused::LoadingAsks));
    cell.ack(1);
    cell.load();
    assert_eq!(cell.table(Table::Asks(GROUP)), []);
    let notes: Vec<_> = cell.state.cells().link().notes_after(0).map(|(_, it)| it.to).collect();
    assert_eq!(notes, [Channel::Partition(0)], "the answer follows the ask");
    cell.run_move(done).unwrap();
}

#[test]
fn a_restored_cell_awaits_spilled_requests_that_have_moved_away() {
    for loads_first in [false, true] {
        let mut cell = TestCell::new(1);
        cell.ask(STAYING, MOVING);
        assert!(cell.is_spilled());
        let mut cell = cell.restored();
        cell.run_move(MoveCommand::Disown { events: cell.events[1..].to_vec() }).unwrap();
        cell.confirm_release();
        if loads_first {
            cell.load();
            assert_eq!(cell.n_answered_asks(), 0);
        }
        cell.receive_answers(&Answer::NoReply).unwrap();
        cell.load();
        assert_eq!(cell.n_answered_asks(), 1);
    }
}
