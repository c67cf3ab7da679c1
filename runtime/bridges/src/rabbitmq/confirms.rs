//! Decides from publisher confirms which messages RabbitMQ has stored. No I/O.
//!
//! The broker returns a message that no queue takes, and then acks it. The client attaches the return to the
//! next ack or nack, which may be for a different message. So an ack proves nothing until all messages in
//! flight are confirmed.

use std::collections::BTreeMap;

use super::properties::{ID, SOURCE};
use crate::broker::{BrokerError, Stored};
use crate::message::Message;

/// The broker's ack or nack for one message.
pub(super) struct Confirm {
    pub(super) is_ack: bool,
    /// The source and the id of a returned message, and the reason.
    pub(super) returned: Option<([Option<String>; 2], String)>,
}

/// A result for each of the messages that were in flight together.
pub(super) fn results(
    messages: &[&Message],
    confirms: Vec<Result<Confirm, BrokerError>>,
) -> Vec<Result<Stored, BrokerError>> {
    let returned: BTreeMap<_, _> =
        confirms.iter().flatten().filter_map(|confirm| confirm.returned.clone()).collect();
    let interruption = confirms
        .iter()
        .filter_map(|confirm| confirm.as_ref().err())
        .find(|error| error.ends_connection())
        .cloned();
    let result = |(message, confirm): (&&Message, Result<Confirm, BrokerError>)| {
        if !confirm?.is_ack {
            return Err(BrokerError::Retryable("the queue does not take it now".to_owned()));
        }
        let identity = || [SOURCE, ID].map(|name| message.header(name).map(str::to_owned));
        if !returned.is_empty()
            && let Some(reason) = returned.get(&identity())
        {
            return Err(BrokerError::Retryable(format!("no queue takes it: {reason}")));
        }
        // The broker does not say where it has stored a message.
        interruption.clone().map_or(Ok(Stored::default()), Err)
    };
    messages.iter().zip(confirms).map(result).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACK: Confirm = Confirm { is_ack: true, returned: None };

    /// Which of the messages from the sources `a`, `b` and `c` count as stored. They have the same id.
    fn stored(confirms: [Result<Confirm, BrokerError>; 3]) -> Vec<bool> {
        let message = |source: &str| {
            let headers = [(SOURCE, source), (ID, "1")];
            let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
            Message { headers, ..Message::default() }
        };
        let messages = ["a", "b", "c"].map(message);
        results(&messages.each_ref(), confirms.into()).iter().map(Result::is_ok).collect()
    }

    #[test]
    fn a_return_can_come_with_the_ack_or_nack_of_another_message() {
        for is_ack in [true, false] {
            let returned = Some((["b", "1"].map(|it| Some(it.to_owned())), "NO_ROUTE".to_owned()));
            let confirms = [Confirm { is_ack, returned }, ACK, ACK];
            assert_eq!(stored(confirms.map(Ok)), [is_ack, false, true]);
        }
    }

    #[test]
    fn a_missing_confirm_can_hide_the_return_of_any_message() {
        let missing = BrokerError::Unreachable("no confirmation".to_owned());
        assert_eq!(stored([Ok(ACK), Err(missing), Ok(ACK)]), [false; 3]);
    }
}
