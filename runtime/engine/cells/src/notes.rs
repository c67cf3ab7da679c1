//! Sends the notes of the replicated state, and sends them again until their receivers have confirmed them.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tidings_state_machine::{OutgoingNote, StateMachine};
use tidings_types::cell::Channel;
use tidings_types::codec;
use tidings_types::layout::cell_command::Note;
use tokio::time::{Instant, timeout_at};

use crate::answer_rows::read_answer;
use crate::link::{CellLink, LinkError};
use crate::status::Part;
use crate::wire::Message;

/// The size from which on a message takes no further note.
const MESSAGE_BYTES: usize = 256 << 10;
/// The stored answers that one round reads for a channel. The rest follow when unconfirmed notes are resent.
const ROUND_ROW_BYTES: usize = 8 << 20;
/// How often the unconfirmed notes are looked at.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time without a confirmation after which notes are sent again. It doubles each time, because the broker keeps
/// every copy for a cell that is down.
const REPEAT_AFTER: Duration = Duration::from_secs(2);
const REPEAT_AFTER_MAX: Duration = Duration::from_secs(300);

struct NumberedNote {
    number: u64,
    outgoing: Arc<OutgoingNote>,
}

/// Some of the unconfirmed notes.
struct Unconfirmed {
    /// The number of the newest note, which may be confirmed already.
    last_note: u64,
    by_channel: BTreeMap<Channel, Vec<NumberedNote>>,
    is_recovering: bool,
}

/// The oldest unconfirmed note to one channel.
struct Oldest {
    number: u64,
    repeat_at: Instant,
    repeat_after: Duration,
}

/// Sends the notes. It never returns.
pub(crate) async fn run(link: &CellLink) {
    let mut progress = link.progress.subscribe();
    let mut last_sent = 0;
    let mut oldest = BTreeMap::new();
    // The failure of a channel lasts until a send to it succeeds, or it has no notes.
    let mut failures = BTreeMap::new();
    let mut check_at = None;
    let mut n_incidents = link.broker.n_incidents();
    let mut had_incidents = false;
    loop {
        let has_news = progress.wait_for(|it| it.last_note > last_sent);
        match check_at {
            Some(at) => _ = timeout_at(at, has_news).await,
            None => _ = has_news.await,
        }
        let now = Instant::now();
        let is_check = check_at.is_some_and(|at| at <= now);
        let after = if is_check { 0 } else { last_sent };
        let Unconfirmed { last_note, mut by_channel, is_recovering } =
            link.persist(Part::State, || read(link, after)).await;
        if is_check {
            let n_before = mem::replace(&mut n_incidents, link.broker.n_incidents());
            let has_incidents = n_incidents != n_before;
            // The pauses begin anew only when the incidents have ended. Otherwise one channel that keeps failing would
            // put off the repeats to all others for ever.
            if had_incidents && !has_incidents {
                oldest.clear();
            }
            had_incidents = has_incidents;
            oldest.retain(|channel, _| by_channel.contains_key(channel));
            failures.retain(|channel, _| by_channel.contains_key(channel));
            check_at = None;
        }
        if !by_channel.is_empty() {
            check_at.get_or_insert(now + CHECK_INTERVAL);
        }
        // These answers wait until the restored cell has handled their requests again. They are overdue soon afterwards.
        if is_recovering && let Some(own) = by_channel.get_mut(&Channel::Cell(link.cell.number)) {
            own.retain(|it| !matches!(it.outgoing.note, Note::TicketAnswer { .. }));
        }
        for (&channel, notes) in by_channel.iter_mut().filter(|_| is_check) {
            let number = notes.first().map_or(0, |it| it.number);
            if !is_overdue(&mut oldest, channel, number, now) {
                notes.retain(|it| it.number > last_sent);
            }
        }
        last_sent = last_note;
        by_channel.retain(|_, notes| !notes.is_empty());
        let channels: Vec<_> = by_channel.keys().copied().collect();
        let sends = by_channel.into_iter().map(|(channel, notes)| send(link, channel, notes));
        for (channel, sent) in channels.into_iter().zip(join_all(sends).await) {
            match sent {
                Ok(()) => failures.remove(&channel),
                Err(error) => failures.insert(channel, error.to_string()),
            };
        }
        link.set_failure(Part::Notes, failures.values().next().cloned());
    }
}

/// The unconfirmed notes after a number.
async fn read(link: &CellLink, after: u64) -> Result<Unconfirmed, LinkError> {
    let query = move |state: &StateMachine| {
        let mut by_channel = BTreeMap::<_, Vec<_>>::new();
        for (number, note) in state.cells().link().notes_after(after) {
            by_channel
                .entry(note.to)
                .or_default()
                .push(NumberedNote { number, outgoing: Arc::clone(note) });
        }
        let link = state.cells().link();
        Unconfirmed {
            last_note: link.last_note(),
            by_channel,
            is_recovering: link.recovery.is_some(),
        }
    };
    Ok(link.read(query).await?)
}

/// Whether the notes to a channel have to be sent again, because the one with this number has been the oldest for long.
fn is_overdue(
    oldest: &mut BTreeMap<Channel, Oldest>,
    channel: Channel,
    number: u64,
    now: Instant,
) -> bool {
    let Some(known) = oldest.get_mut(&channel).filter(|it| it.number == number) else {
        oldest.insert(
            channel,
            Oldest { number, repeat_at: now + REPEAT_AFTER, repeat_after: REPEAT_AFTER },
        );
        return false;
    };
    let is_overdue = known.repeat_at <= now;
    if is_overdue {
        known.repeat_after = REPEAT_AFTER_MAX.min(known.repeat_after * 2);
        known.repeat_at = now + known.repeat_after;
    }
    is_overdue
}

async fn send(
    link: &CellLink,
    channel: Channel,
    notes: Vec<NumberedNote>,
) -> Result<(), LinkError> {
    let mut notes = notes.into_iter().peekable();
    let mut result = Ok(());
    let mut row_bytes = 0;
    while notes.peek().is_some() {
        let mut batch = Vec::new();
        let mut n_bytes = 0;
        while let Some(NumberedNote { number, outgoing }) =
            notes.next_if(|_| n_bytes < MESSAGE_BYTES)
        {
            let mut note = outgoing.note.clone();
            if let (Note::Answer { answer, .. }, Some(row)) = (&mut note, outgoing.answer_row) {
                if row_bytes >= ROUND_ROW_BYTES {
                    continue;
                }
                match read_answer(&*link.host, row).await {
                    Ok(stored) => {
                        row_bytes += codec::encoded_bytes(&stored);
                        *answer = stored;
                    }
                    // An unreadable row must not block other notes. Its note stays unconfirmed, and is retried.
                    Err(error) => {
                        result = Err(error.into());
                        continue;
                    }
                }
            }
            n_bytes += codec::encoded_bytes(&note);
            batch.push((number, note));
        }
        match link.send(channel, &Message::Notes(batch)).await {
            // A forged ticket can name any cell, which must not make the link fail.
            Err(LinkError::NoSuchCell(_)) => return Ok(()),
            sent => sent?,
        };
    }
    result
}
