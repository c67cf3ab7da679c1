//! The service: handles sign-ups and updates the directory.

use tidings::prelude::{Batch, BatchCx, Handled, Plan, Service};

use crate::directory::Directory;
use crate::event::UserSignedUp;

/// Adds sign-ups to the directory.
#[derive(Debug)]
pub struct Users {
    directory: Directory,
}

impl Users {
    /// Creates a worker that updates this directory.
    pub const fn new(directory: Directory) -> Self {
        Self { directory }
    }
}

impl Service for Users {
    const NAME: &'static str = "users";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        // Broadcast, because each process has its own file. One worker, because redb allows one
        // writer at a time, and batches make it fast.
        plan.broadcast().workers(1).on(Self::user_signed_up)
    }
}

impl Users {
    async fn user_signed_up(&mut self, batch: Batch<UserSignedUp>, _: &mut BatchCx) -> Handled {
        self.directory.add(batch).await
    }
}
