//! Decides from publisher confirms which messages RabbitMQ has stored. No I/O.
//!
//! The broker returns a message that no queue takes, and then acks it. The client attaches the return to the
//! next ack or nack, which may be for a different message. So an ack proves nothing until all messages in
//! flight are confirmed.

use std::collections::BTreeMap;

use crate::broker::{BrokerError, Stored};

/// The parts by which a returned message is recognized. If several messages in flight have the same
/// parts, all of them count as returned.
pub(super) type Identity = [Option<String>; 4];

/// The reason for a nack.
pub(super) const FULL: &str =
    "a queue is full, or does not take it now; each retry gives any other queue a copy";

/// What becomes of a message that no queue is bound to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unroutable {
    Retry,
    Skip,
}

/// The broker's ack or nack for one message.
pub(super) struct Confirm {
    pub(super) sent: Identity,
    pub(super) is_ack: bool,
    /// A returned message, and the reason.
    pub(super) returned: Option<(Identity, String)>,
}

/// A result for each of the messages that were in flight together.
pub(super) fn results(
    confirms: Vec<Result<Confirm, BrokerError>>,
    unroutable: Unroutable,
) -> Vec<Result<Stored, BrokerError>> {
    let returned: BTreeMap<_, _> =
        confirms.iter().flatten().filter_map(|confirm| confirm.returned.clone()).collect();
    let interruption = confirms
        .iter()
        .filter_map(|confirm| confirm.as_ref().err())
        .find(|error| error.ends_connection())
        .cloned();
    let result = |confirm: Result<Confirm, BrokerError>| {
        let Confirm { sent, is_ack, .. } = confirm?;
        if !is_ack {
            return Err(BrokerError::Retryable(FULL.to_owned()));
        }
        if let Some(reason) = returned.get(&sent) {
            return match unroutable {
                Unroutable::Skip => Ok(Stored { is_skipped: true, ..Stored::default() }),
                Unroutable::Retry => Err(BrokerError::Retryable(format!(
                    "no queue takes it, so bind one, or set routing_key or skip_unroutable: {reason}"
                ))),
            };
        }
        // The broker does not say where it has stored a message.
        interruption.clone().map_or(Ok(Stored::default()), Err)
    };
    confirms.into_iter().map(result).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ack for a message from this source. All messages have the same id.
    fn ack(source: &str) -> Confirm {
        let sent = ["", "1", source, "1"].map(|part| Some(part.to_owned()));
        Confirm { sent, is_ack: true, returned: None }
    }

    fn stored(confirms: [Result<Confirm, BrokerError>; 3]) -> Vec<bool> {
        results(confirms.into(), Unroutable::Retry).iter().map(Result::is_ok).collect()
    }

    #[test]
    fn a_return_can_come_with_the_ack_or_nack_of_another_message() {
        for is_ack in [true, false] {
            let returned = Some((ack("b").sent, "NO_ROUTE".to_owned()));
            let confirms = [Confirm { is_ack, returned, ..ack("a") }, ack("b"), ack("c")];
            assert_eq!(stored(confirms.map(Ok)), [is_ack, false, true]);
        }
    }

    #[test]
    fn a_missing_confirm_can_hide_the_return_of_any_message() {
        let missing = BrokerError::Unreachable("no confirmation".to_owned());
        assert_eq!(stored([Ok(ack("a")), Err(missing), Ok(ack("c"))]), [false; 3]);
    }
}
