//! The stateful service of the benchmarks: it counts the events of each key.

use std::collections::BTreeSet;

use tidings::prelude::{Cx, Handled, Node, Plan, Publisher, Service, Stateful};
use tidings_command::error::CliError;
use tokio::task::JoinSet;

use crate::bench::commits::failed;
use crate::bench::keys::Keys;
use crate::bench::sample::Sample;
use crate::bench::sink::{self, COUNTER_GROUP, Handlers, SharedTally, Sink};

/// The most reads in flight. Concurrent reads share their round trip to the leader.
const READS_MAX: usize = 500;

/// Does the work of a stateless worker, and counts.
struct Counter(Sink);

impl Service for Counter {
    const NAME: &'static str = COUNTER_GROUP;

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(sink::handlers().workers as usize).on(Self::sample)
    }
}

impl Stateful for Counter {
    type State = u64;
}

impl Counter {
    async fn sample(&mut self, n_events: &mut u64, sample: Sample, cx: &mut Cx) -> Handled<u64> {
        *n_events += 1;
        self.0.sample(sample, cx).await?;
        Ok(*n_events)
    }
}

/// Adds the services of these handlers to the one node of this process: the counter, or the stateless groups.
pub(super) fn add_services(node: Node, handlers: &Handlers, tally: &SharedTally) -> Node {
    let new_sink = sink::constructor(handlers, tally);
    if handlers.stateful {
        node.service(move || Counter(new_sink()))
    } else {
        sink::add(node, new_sink)
    }
}

/// Fails unless the counters add up to the number of events.
pub(super) async fn check_sum(
    publisher: &Publisher,
    keys: &Keys,
    n_events: u64,
) -> Result<(), CliError> {
    let used: BTreeSet<_> = (0..n_events).map(|number| keys.of_event(number)).collect();
    let sum = sum_counters::<Counter>(publisher, used).await?;
    if sum != n_events {
        return Err(failed(format!(
            "{n_events} events are settled, but the counters add up to {sum}"
        )));
    }
    Ok(())
}

/// The sum of the states that the service has for these keys. Fails if a state cannot be read.
pub async fn sum_counters<S: Service + Stateful<State = u64>>(
    publisher: &Publisher,
    keys: impl IntoIterator<Item = u64>,
) -> Result<u64, CliError> {
    let read = |&key: &u64| {
        let publisher = publisher.clone();
        async move { publisher.state::<S>(key).await }
    };
    let mut sum = 0;
    for keys in Vec::from_iter(keys).chunks(READS_MAX) {
        for counter in keys.iter().map(read).collect::<JoinSet<_>>().join_all().await {
            sum += counter.map_err(|error| failed(error.to_string()))?.unwrap_or_default();
        }
    }
    Ok(sum)
}
