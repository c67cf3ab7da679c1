//! Changes to a key's row that no handler has made. They commit in order with the key's outcomes.

use bytes::Bytes;
use tidings_types::effect::Refused;
use tidings_types::id::TypeHash;
use tidings_types::layout::row::{Row, RowTimer};
use tidings_types::leader_request::CancelRuns;
use tidings_types::limits::{KEY_CANCELLATIONS_MAX, TIMER_NAME_BYTES_MAX};
use tidings_types::workflow::{CANCEL_TIMER_PREFIX, is_run_command};

use crate::input::StateEdit;

#[derive(Debug)]
pub(crate) enum KeyEdit {
    State(StateEdit),
    CancelRuns { request: Box<CancelRuns>, wall_ms: u64 },
}

impl KeyEdit {
    pub(crate) fn key(&self) -> &Bytes {
        match self {
            Self::State(edit) => &edit.key,
            Self::CancelRuns { request, .. } => &request.key,
        }
    }

    pub(crate) const fn is_removal(&self) -> bool {
        matches!(self, Self::State(edit) if edit.state.is_none())
    }

    /// The event types whose running handlers must start again on the new row.
    pub(crate) fn interrupts(&self) -> &[TypeHash] {
        match self {
            Self::State(_) => &[],
            Self::CancelRuns { request, .. } => &request.interrupts,
        }
    }

    /// The memory that it takes, approximately.
    pub(crate) fn n_bytes(&self) -> usize {
        match self {
            Self::State(edit) => edit.n_bytes(),
            Self::CancelRuns { request, .. } => {
                size_of::<CancelRuns>()
                    + request.key.len()
                    + request.timers.len() * TIMER_NAME_BYTES_MAX
            }
        }
    }
}

/// Adds the missing cancellation timers to a row, or returns `None` if it has them all. A pending timer is never
/// replaced, because its event may be running a compensation.
pub(crate) fn with_cancellations(
    mut row: Row,
    names: &[String],
    wall_ms: u64,
) -> Result<Option<Row>, Refused> {
    let n_before = row.timers.len();
    let key_bit = row.timers.first().map_or(0, |timer| timer.token & RowTimer::HEX_KEY_BIT);
    for name in names {
        if !is_run_command(name) || name.len() > TIMER_NAME_BYTES_MAX {
            return Err(Refused::Malformed);
        }
        if row.timers.iter().all(|timer| timer.name != *name) {
            row.timers.push(RowTimer {
                due_ms: wall_ms,
                token: wall_ms | key_bit,
                name: name.clone(),
            });
        }
    }
    // Only operators terminate and restart runs, so these share a capacity that no other caller can use up.
    let commands = row.timers.iter().filter(|timer| is_run_command(&timer.name));
    let (cancellations, others): (Vec<_>, Vec<_>) =
        commands.partition(|timer| timer.name.starts_with(CANCEL_TIMER_PREFIX));
    if cancellations.len().max(others.len()) > KEY_CANCELLATIONS_MAX {
        return Err(Refused::TooManyCancellations);
    }
    Ok((row.timers.len() > n_before).then_some(row))
}

#[cfg(test)]
mod tests {
    use tidings_types::limits::KEY_TIMERS_MAX;
    use tidings_types::workflow::TERMINATE_TIMER_PREFIX;

    use super::*;

    fn names(prefix: &str, n_names: usize) -> Vec<String> {
        (0..n_names).map(|number| format!("{prefix}{number}")).collect()
    }

    #[test]
    fn timers_cancellations_and_terminations_each_have_their_own_capacity() {
        let timers = names("user", KEY_TIMERS_MAX).into_iter();
        let timers = timers.map(|name| RowTimer { due_ms: 1, token: 1, name }).collect();
        let mut row = Row { timers, ..Row::default() };
        for prefix in [CANCEL_TIMER_PREFIX, TERMINATE_TIMER_PREFIX] {
            let all = names(prefix, KEY_CANCELLATIONS_MAX);
            row = with_cancellations(row, &all, 5).unwrap().unwrap();
            assert_eq!(with_cancellations(row.clone(), &all, 6), Ok(None));
            let too_many = names(prefix, KEY_CANCELLATIONS_MAX + 1);
            assert_eq!(
                with_cancellations(row.clone(), &too_many, 6),
                Err(Refused::TooManyCancellations)
            );
        }
        assert_eq!(Row::parse(row.encode()).unwrap(), row);
    }
}
