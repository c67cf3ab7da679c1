//! The methods of a context that reply later, and the end of a call with the value of its handler.

use std::time::Duration;

use serde::Serialize;

use super::Cx;
use crate::codec::to_json;
use crate::failure::Handled;
use crate::reply::{ReplyStatus, Ticket};
use crate::returned::LazyReply;

impl Cx {
    /// Returns a ticket (a reply token) for the current request, which only this service may answer. If the handler
    /// returns the ticket, the request stays open until a handler [answers](Self::reply_to) it.
    ///
    /// The request expires `within` after it was sent, or after 90 days at most, so every attempt gets the same ticket.
    /// If nobody asked this service, or in a dead-letter reaction, the ticket is [void](Ticket::is_void).
    pub fn ticket<T>(&mut self, within: Duration) -> Ticket<T> {
        self.ticket_for(std::iter::empty::<&str>(), within)
    }

    /// Like [`ticket`](Self::ticket), for a request that the services with these [names](crate::service::Service::NAME)
    /// may answer too. See [the example](crate::reply).
    ///
    /// The handled event becomes a dead letter if a name is invalid, or if there are more than eight names.
    pub fn ticket_for<T>(
        &mut self,
        services: impl IntoIterator<Item: AsRef<str>>,
        within: Duration,
    ) -> Ticket<T> {
        Ticket::new(self.emitted.ticket(services, within, &self.metadata, &self.context))
    }

    /// Answers a ticket's request if, and only if, this handler call succeeds. The reply is committed together with the
    /// ack, or with the dead letter in a reaction. The first answer wins, and later ones are ignored.
    ///
    /// If the ticket does not name this service, each attempt fails until the request has ended. The handled event becomes a dead letter if the
    /// reply cannot be encoded as JSON or exceeds 64 KiB.
    pub fn reply_to<T: Serialize>(&mut self, ticket: Ticket<T>, reply: T) -> ReplyStatus {
        self.emitted.reply_to(ticket.request, || to_json(&reply), &self.metadata, &self.context)
    }

    /// Takes the result of the handler. It has no value if a hook has succeeded without the handler.
    pub(crate) fn conclude(&mut self, handled: Handled<Option<LazyReply>>) -> Handled {
        self.emitted.check_reads()?;
        if let Some(reply) = self.check_steps(handled)? {
            self.note_unreached_steps();
            self.emitted.reply(reply, &self.metadata, &self.context);
        }
        Ok(())
    }
}
