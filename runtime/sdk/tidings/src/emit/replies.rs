//! The reply of a handler call, its tickets, and its replies to tickets.

use std::time::Duration;

use tidings_actors::service::asks::{ticket_within, wants_reply};
use tidings_types::layout::reply::{BadReply, Reply, ReplyBody};
use tidings_types::limits::TICKET_GROUPS_MAX;
use tidings_types::name::GroupName;
use tidings_types::ticket::Ticket;

use super::Emitted;
use crate::codec::EncodeError;
use crate::context::ServiceContext;
use crate::metadata::Metadata;
use crate::reply::ReplyStatus;
use crate::returned::Returned;

impl Emitted {
    /// Sets the reply to `request` or defers it, if its publisher has asked this group. Only then `returned` runs.
    pub(crate) fn reply(
        &mut self,
        returned: impl FnOnce() -> Returned,
        request: &Metadata,
        context: &ServiceContext,
    ) {
        if self.is_for_dead_letter
            || !wants_reply(&request.delivery, context.service(), &context.former_names)
        {
            return;
        }
        let reply = match returned() {
            Returned::Nothing => return,
            Returned::Now(json) => match body_of(json) {
                Ok(body) => return self.answer(body, request, context),
                Err(reason) => Err(reason),
            },
            Returned::Later(ticket) => self.deferral(ticket, request, context),
        };
        self.push_reply(reply, request);
    }

    /// Answers `request` now, if its publisher waits for this service.
    fn answer(&mut self, body: ReplyBody, request: &Metadata, context: &ServiceContext) {
        if !self.is_for_dead_letter
            && wants_reply(&request.delivery, context.service(), &context.former_names)
        {
            self.push_reply(Ok(Reply::Now { position: request.delivery.address(), body }), request);
        }
    }

    /// The ticket of `request`, which these services may answer too; `None` if nobody has asked this group.
    pub(crate) fn ticket(
        &mut self,
        groups: impl IntoIterator<Item: AsRef<str>>,
        within: Duration,
        request: &Metadata,
        context: &ServiceContext,
    ) -> Option<Ticket> {
        for name in groups {
            let name = name.as_ref();
            match GroupName::new(name) {
                Ok(group) if self.conversation().ticket_groups.contains(&group) => {}
                Ok(group) => self.conversation().ticket_groups.push(group),
                Err(error) => self.refuse(format!("the service {name:?} of a ticket: {error}")),
            }
        }
        let n_groups = self.conversation.as_ref().map_or(0, |it| it.ticket_groups.len());
        if n_groups > TICKET_GROUPS_MAX {
            self.refuse(BadReply::TooManyGroups { n_groups }.to_string());
        }
        if self.is_for_dead_letter
            || !wants_reply(&request.delivery, context.service(), &context.former_names)
        {
            return None;
        }
        ticket_within(
            within,
            &request.delivery,
            context.service(),
            &context.former_names,
            self.cell(context),
        )
    }

    /// Answers a ticket in the handler of `cause`. `encode` does not run for the void ticket.
    pub(crate) fn reply_to(
        &mut self,
        ticket: Option<Ticket>,
        encode: impl FnOnce() -> Result<Vec<u8>, EncodeError>,
        cause: &Metadata,
        context: &ServiceContext,
    ) -> ReplyStatus {
        let Some(ticket) = ticket else { return ReplyStatus::Sent };
        match body_of(encode()) {
            Ok(body) => self.answer_ticket(Some(ticket), body, cause, context),
            Err(reason) => {
                self.push_reply(Err(reason), cause);
                ReplyStatus::Sent
            }
        }
    }

    /// Answers a ticket with a result or a failure. `None` is the void ticket.
    fn answer_ticket(
        &mut self,
        ticket: Option<Ticket>,
        body: ReplyBody,
        cause: &Metadata,
        context: &ServiceContext,
    ) -> ReplyStatus {
        let Some(ticket) = ticket else { return ReplyStatus::Sent };
        if ticket.is_expired(context.publisher().wall_ms()) {
            return ReplyStatus::Expired;
        }
        self.push_reply(Ok(Reply::ToTicket { ticket, body }), cause);
        ReplyStatus::Sent
    }

    /// The replies of the call, in the order in which they take effect.
    #[cfg(feature = "postgres")]
    pub(crate) fn replies(&self) -> Vec<Reply> {
        self.conversation.iter().flat_map(|it| it.replies.iter()).collect()
    }

    /// The deferral for a ticket that the handler of `request` has returned.
    fn deferral(
        &mut self,
        returned: Option<Ticket>,
        request: &Metadata,
        context: &ServiceContext,
    ) -> Result<Reply, String> {
        let cell = self.cell(context);
        let own = ticket_within(
            Duration::ZERO,
            &request.delivery,
            context.service(),
            &context.former_names,
            cell,
        );
        let is_own = |ticket: &Ticket| {
            ticket.deadline_ms.is_some()
                && own
                    .is_some_and(|own| Ticket { deadline_ms: ticket.deadline_ms, ..own } == *ticket)
        };
        let ticket = returned.filter(is_own).ok_or(
            "the handler has returned a ticket that does not belong to its request; take one with `cx.ticket`",
        )?;
        Ok(Reply::Later { ticket, groups: self.conversation().ticket_groups.clone() })
    }

    /// The number of this cell, which the call then relies on.
    fn cell(&mut self, context: &ServiceContext) -> u16 {
        *self.conversation().cell.get_or_insert_with(|| context.publisher().handle.cell_number())
    }

    pub(crate) fn push_reply(&mut self, reply: Result<Reply, String>, cause: &Metadata) {
        let pushed = reply.and_then(|reply| {
            let replies = &mut self.conversation().replies;
            replies.push(&reply, &cause.delivery).map_err(|error| error.to_string())?;
            self.check_size(0)
        });
        if let Err(reason) = pushed {
            self.refuse(format!("replying: {reason}"));
        }
    }
}

fn body_of(json: Result<Vec<u8>, EncodeError>) -> Result<ReplyBody, String> {
    let json = json.map_err(|error| error.to_string())?;
    Ok(ReplyBody::Json(str::from_utf8(&json).map_err(|error| error.to_string())?.into()))
}
