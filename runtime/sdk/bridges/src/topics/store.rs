//! The broker as the node sees it: the store of some topics, and the source of each service that reads them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use tidings_actors::cluster::BoxFuture;
use tidings_actors::error::{CommandError, JoinFailure};
use tidings_actors::process::ProcessHandle;
use tidings_actors::publish::{RawPublisher, StoreReceipt, TopicStore};
use tidings_actors::service::EventSource;
use tidings_core::error::PublishError;
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_node::handle::NodeHandle;
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::event::NewEvent;
use tidings_types::id::GroupId;
use tidings_types::layout::command::DeadLetter;
use tidings_types::name::TopicName;
use tidings_types::sync::Permit;

use crate::topics::copies::Copies;
use crate::topics::dead_letter;
use crate::topics::feed::{Feed, Rebalancing};
use crate::topics::publisher::TopicPublisher;

/// The topics at the broker.
pub(super) struct BrokerStore<P: Rebalancing> {
    /// Addresses of the broker.
    pub(super) url: String,
    pub(super) publishers: BTreeMap<TopicName, TopicPublisher>,
    /// The feeds of all services.
    pub(super) feeds: Vec<Arc<Feed<P>>>,
}

impl<P: Rebalancing> TopicStore for BrokerStore<P> {
    fn address_of(&self, topic: &TopicName) -> Option<&str> {
        self.publishers.contains_key(topic).then_some(&self.url)
    }

    fn publish(
        &self,
        topic: &TopicName,
        events: &[NewEvent<'_>],
        checks: &[DuplicateCheck],
        permit: Permit,
    ) -> Result<StoreReceipt, PublishError> {
        self.publishers
            .get(topic)
            .expect("the topic has an address")
            .publish(events, checks, permit)
    }

    fn give_up<'a>(
        &'a self,
        forced: &'a DeadLetter,
        publisher: &'a RawPublisher,
    ) -> BoxFuture<'a, Result<(), CommandError>> {
        Box::pin(async move {
            if let Some(origin) = dead_letter::publish_forced(forced, publisher).await? {
                self.feeds.iter().for_each(|feed| feed.partitions().dead_lettered(origin));
            }
            Ok(())
        })
    }

    fn hand_over(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.feeds.iter().for_each(|feed| feed.begin_hand_over());
            for feed in &self.feeds {
                feed.handed_over().await;
            }
        })
    }
}

impl<P: Rebalancing> fmt::Debug for BrokerStore<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BrokerStore").field("url", &self.url).finish_non_exhaustive()
    }
}

/// The feeds of one service. Its other topics are in the log, and their events have no origin.
pub(super) struct Feeds<P: Rebalancing> {
    pub(super) feeds: Vec<Arc<Feed<P>>>,
    pub(super) copies: Arc<Copies>,
}

impl<P: Rebalancing> EventSource for Feeds<P> {
    fn start<'a>(
        &'a self,
        process: &'a ProcessHandle,
        group: GroupId,
    ) -> BoxFuture<'a, Result<(), JoinFailure>> {
        Box::pin(async move {
            // A copy that was made during the skip would count as handled.
            self.stop();
            self.copies.skip(&NodeHandle::of(process)?, group).await?;
            self.feeds.iter().for_each(|feed| feed.start());
            Ok(())
        })
    }

    fn wait_for_backlog<'a>(&'a self, process: &'a ProcessHandle) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            for feed in &self.feeds {
                feed.wait_for_backlog(process).await;
            }
        })
    }

    fn stop(&self) {
        self.feeds.iter().for_each(|feed| feed.stop());
    }

    fn try_start(&self, delivery: &Delivery) -> bool {
        let Some(origin) = delivery.event.origin() else { return true };
        let now = Instant::now();
        self.feeds.iter().all(|feed| feed.partitions().try_start(origin, now))
    }

    fn reacts_to(&self, delivery: &Delivery) -> bool {
        delivery.event.origin().is_some()
    }

    fn finish(
        &self,
        delivery: &Delivery,
        result: DeliveryResult,
        publisher: &RawPublisher,
    ) -> DeliveryResult {
        let Some(origin) = delivery.event.origin() else { return result };
        let result = dead_letter::add_to(result, delivery, publisher);
        if matches!(result, DeliveryResult::Reacted(_)) {
            self.feeds.iter().for_each(|feed| feed.partitions().dead_lettered(origin));
        }
        result
    }
}
