//! The service: handles events and updates the counts.

use tidings::prelude::{Batch, BatchCx, Handled, Plan, Service};

use crate::counts::Counts;
use crate::event::{MailSent, UserSignedUp};

/// Counts sign-ups and mails.
#[derive(Debug)]
pub struct Analytics {
    counts: Counts,
}

impl Analytics {
    /// Creates a worker that updates these counts.
    pub const fn new(counts: Counts) -> Self {
        Self { counts }
    }
}

impl Service for Analytics {
    const NAME: &'static str = "analytics";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        // Broadcast, because each process has its own file. One worker, because redb allows one
        // writer at a time, and batches make it fast.
        plan.broadcast().workers(1).on(Self::user_signed_up).on(Self::mail_sent)
    }
}

impl Analytics {
    /// Counts the sign-ups of a batch.
    pub async fn user_signed_up(&mut self, batch: Batch<UserSignedUp>, _: &mut BatchCx) -> Handled {
        self.counts.add_sign_ups(batch).await
    }

    async fn mail_sent(&mut self, batch: Batch<MailSent>, _: &mut BatchCx) -> Handled {
        self.counts.add_mails(batch).await
    }
}
