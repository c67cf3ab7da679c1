//! The service: handles sign-ups and sends their mails.

use tidings::prelude::{
    Cx, DeadLetter, FailureExt, Handled, HandlerExt, Plan, Retry, Service, Units,
};
use tracing::{Instrument, info_span};

use crate::event::{MailSent, UserSignedUp};
use crate::mailer::{Address, Mail, Mailer};

/// Sends a mail for each sign-up.
#[derive(Debug)]
pub struct Notifications<M> {
    mailer: M,
}

impl<M> Notifications<M> {
    /// Creates a worker that uses this mailer.
    pub const fn new(mailer: M) -> Self {
        Self { mailer }
    }
}

impl<M: Mailer> Service for Notifications<M> {
    const NAME: &'static str = "notifications";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let retry = Retry::exponential(100.millis()..=30.secs()).attempts(20);
        // Eight users in parallel, because a handler mostly waits for the mailer.
        plan.workers(8)
            .on(Self::user_signed_up.timeout(10.secs()).retry(retry).on_max_attempts(DeadLetter))
    }
}

impl<M: Mailer> Notifications<M> {
    /// Sends the welcome email, and emits that it was sent.
    pub async fn user_signed_up(&mut self, user: UserSignedUp, cx: &mut Cx) -> Handled {
        // An invalid address stays invalid: dead letter.
        let to = user.email.parse::<Address>().fatal()?;
        let mail = welcome(to, &user.name, cx.event_id());
        // Any other error: retry later. In a trace, this span is a child of the attempt.
        self.mailer.send(&mail).instrument(info_span!("send mail")).await?;
        let about = cx.event_id().to_owned();
        cx.emit(MailSent { user_id: user.user_id, about });
        Ok(())
    }
}

fn welcome(to: Address, name: &str, event_id: &str) -> Mail {
    let name = if name.is_empty() { to.as_str() } else { name };
    let body = format!("Dear {name},\n\nyour account is ready.\n");
    Mail { subject: "Welcome".to_owned(), body, event_id: event_id.to_owned(), to }
}
