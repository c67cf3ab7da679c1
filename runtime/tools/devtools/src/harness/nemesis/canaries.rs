//! Runs a new version of a service in one additional instance, and withdraws it again.

use tidings::api::ForgetRequest;
use tidings::api::routes::ForgetType;
use tidings_checker::history::Impact;
use tidings_client::ClientError;
use tokio::time::{Instant, sleep};

use super::{Nemesis, NodeFailure, POLL_INTERVAL, READY_TIMEOUT};
use crate::harness::handlers::Handler;

impl Nemesis {
    /// Returns a description for the user.
    pub(super) async fn start_canaries(&mut self) -> Result<String, NodeFailure> {
        let mut names = Vec::new();
        for canary in self.canaries() {
            self.record_fault(Some(canary), "canary".to_owned(), Some(Impact::NewVersion));
            self.journal.deployed(canary);
            self.node(canary).should_run = true;
            names.push(self.name(canary));
        }
        self.start_all().await?;
        Ok(format!("{}  started with the new version", names.join(", ")))
    }

    /// Returns a description for the user.
    pub(super) async fn withdraw_canaries(&mut self) -> Result<String, NodeFailure> {
        let mut names = Vec::new();
        for canary in self.canaries() {
            self.record_fault(Some(canary), "withdrawal of a canary".to_owned(), None);
            self.node(canary).should_run = false;
            self.stop(canary).await?;
            names.push(self.name(canary));
        }
        Ok(format!("{}  withdrawn", names.join(", ")))
    }

    /// Makes the groups forget the event types that only their canaries handle. Events that only a withdrawn canary can
    /// handle wait for an operator. This does the operator's part if there are such events, and says so. The old
    /// version must handle all other events without that help.
    pub(in crate::harness) async fn forget_types_of_canaries(&self, tell: impl Fn(String)) {
        let with_canary = self.services.iter().filter(|it| it.canary.is_some());
        for group in with_canary.flat_map(|it| it.service.permissions.consume.keys()) {
            for handler in self.journal.added_handlers(group.as_str()) {
                let kind = &handler.kind;
                match self.forget_patiently(group.as_str(), &handler).await {
                    Ok(0) => {}
                    Ok(n_events) => {
                        tell(format!("{group} forgets {kind}, for which {n_events} events wait"))
                    }
                    Err(error) => tell(format!("{group} cannot forget {kind}: {error}")),
                }
            }
        }
    }

    /// The cluster refuses while a member that the last fault has cut off might still handle the type.
    async fn forget_patiently(&self, group: &str, handler: &Handler) -> Result<u64, ClientError> {
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            match self.forget_if_awaited(group, handler).await {
                Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                result => return result,
            }
        }
    }

    /// Returns the number of events that have waited.
    async fn forget_if_awaited(
        &self,
        group: &str,
        Handler { topic, kind }: &Handler,
    ) -> Result<u64, ClientError> {
        let client = self.client();
        let body =
            |dry_run| ForgetRequest { topic: Some(topic.clone()), kind: kind.clone(), dry_run };
        let n_events = client.call(ForgetType::request(group, &body(true))).await?.waiting_events;
        if n_events > 0 {
            client.call(ForgetType::request(group, &body(false))).await?;
        }
        Ok(n_events)
    }

    fn canaries(&self) -> Vec<u32> {
        self.services.iter().filter_map(|service| service.canary).collect()
    }
}
