//! The metrics that only an instance has. For nodes, and for whole groups, the leader counts the same things.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tidings_core::worker_batches::{BatchReport, DeliveryResult};
use tidings_types::layout::acks::FailureClass;
use tidings_types::name::TopicName;

use crate::telemetry::metrics::{encode, new_registry};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct TopicLabel {
    topic: String,
}

/// Labels of the attempts that the workers of an instance have made.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct AttemptLabel {
    service: String,
    /// How the attempt has ended: `success` or `failure`.
    result: &'static str,
}

/// The metrics of an instance's links, publishers and workers.
#[derive(Debug)]
pub(crate) struct InstanceMetrics {
    registry: Registry,
    published: Family<TopicLabel, Counter>,
    /// The number of nodes to which the instance has a link.
    pub(crate) links: Gauge,
    pub(crate) has_leader: Gauge,
    attempts: Family<AttemptLabel, Counter>,
}

impl InstanceMetrics {
    pub(crate) fn new() -> Self {
        let mut metrics = Self {
            registry: new_registry(),
            published: Family::default(),
            links: Gauge::default(),
            has_leader: Gauge::default(),
            attempts: Family::default(),
        };
        metrics.register();
        metrics
    }

    fn register(&mut self) {
        let r = &mut self.registry;
        let text = "Events published by this instance, excluding emitted events";
        r.register("instance_events_published", text, self.published.clone());
        r.register("instance_links", "Nodes this instance is connected to", self.links.clone());
        r.register(
            "instance_has_leader",
            "1 while this instance is connected to the leader",
            self.has_leader.clone(),
        );
        r.register("instance_attempts", "Handler attempts in this instance", self.attempts.clone());
    }

    pub(crate) fn count_published(&self, topic: TopicName, n_events: u64) {
        self.published.get_or_create(&TopicLabel { topic: topic.into() }).inc_by(n_events);
    }

    /// Counts the attempts in the report of a worker, and returns the message of the last failure.
    pub(crate) fn count_attempts<'a>(
        &self,
        group: &str,
        report: &'a BatchReport,
    ) -> Option<&'a str> {
        let mut n_successes = report.outcomes.successes().len() as u64;
        let mut n_failures = 0;
        let mut last_failure = None;
        for outcome in report.outcomes.exceptions() {
            match &outcome.result {
                DeliveryResult::Retry { class: FailureClass::RetryIn, .. } => {}
                DeliveryResult::Retry { message, .. }
                | DeliveryResult::DeadLetter { message, .. }
                | DeliveryResult::GiveUp { message, .. } => {
                    n_failures += 1;
                    last_failure = Some(message.as_str());
                }
                result => n_successes += u64::from(result.is_success()),
            }
        }
        for (result, n_attempts) in [("success", n_successes), ("failure", n_failures)] {
            let label = AttemptLabel { service: group.to_owned(), result };
            self.attempts.get_or_create(&label).inc_by(n_attempts);
        }
        last_failure
    }

    pub(crate) fn encode(&self) -> String {
        encode(&self.registry)
    }
}
