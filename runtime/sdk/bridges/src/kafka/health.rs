//! What the statistics of a Kafka client say about the things that it waits for. No I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use rdkafka::statistics::{Partition, Statistics};

/// How long a partition may be without a connection to its leader. That is longer than one interval of the statistics.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(3);
/// How long a consumer may wait for its group, or for the end of a transaction, before operators are told.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// How long the warning of a quota outlasts a delay. A client that is delayed gets few responses.
const QUOTA_SHOWN_FOR: Duration = Duration::from_secs(10);

/// Follows the statistics of one client. Times are those of the client's clock.
#[derive(Debug, Default)]
pub(super) struct Health {
    now: Duration,
    leaderless_since: Option<Duration>,
    groupless_since: Option<Duration>,
    /// Whether the consumer has tried to join its group. One with fixed partitions never does.
    is_member: bool,
    /// The oldest open transaction of each partition that has one.
    transactions: BTreeMap<i32, Transaction>,
    throttled_until: Duration,
    /// The partitions that the topic had when the client first saw it.
    n_first_partitions: Option<usize>,
}

#[derive(Clone, Copy, Debug)]
struct Transaction {
    offset: i64,
    since: Duration,
}

impl Health {
    /// Takes the next statistics. The other methods must get the same ones.
    pub(super) fn update(&mut self, statistics: &Statistics) {
        let now = Duration::from_micros(statistics.ts.unsigned_abs());
        self.now = now;
        let since = |applies: bool, known: Option<Duration>| applies.then(|| known.unwrap_or(now));
        self.leaderless_since = since(leaderless(statistics).is_some(), self.leaderless_since);
        self.is_member |= statistics.cgrp.as_ref().is_some_and(|it| it.join_state != "init");
        self.groupless_since = since(self.group_fault(statistics).is_some(), self.groupless_since);
        let open = read(statistics).filter(|it| is_at_transaction(it));
        let follow = |it: &Partition| {
            let known = self.transactions.get(&it.partition).copied();
            let known = known.filter(|known| known.offset == it.ls_offset);
            (it.partition, known.unwrap_or(Transaction { offset: it.ls_offset, since: now }))
        };
        self.transactions = open.map(follow).collect();
        let delays = statistics.brokers.values().filter_map(|it| it.throttle.as_ref());
        if let Some(delay_ms) = delays.map(|it| it.max).max().filter(|ms| *ms > 0) {
            let until = now + Duration::from_millis(delay_ms.unsigned_abs()) + QUOTA_SHOWN_FOR;
            self.throttled_until = self.throttled_until.max(until);
        }
        let n_partitions = partitions(statistics).count();
        if n_partitions > 0 {
            self.n_first_partitions.get_or_insert(n_partitions);
        }
    }

    /// Why a consumer cannot read some of its partitions.
    pub(super) fn failure(&self, statistics: &Statistics) -> Option<String> {
        let has_lasted =
            |since: Option<Duration>, max: Duration| since.is_some_and(|it| self.now > it + max);
        if statistics.brokers.values().all(|broker| broker.state != "UP") {
            return Some("no broker is connected".to_owned());
        }
        if has_lasted(self.leaderless_since, LEADER_WAIT_MAX) {
            return leaderless(statistics).map(|Partition { partition, leader, .. }| {
                if *leader < 0 {
                    format!("partition {partition} has no leader; start the brokers that store it")
                } else {
                    format!("broker {leader}, the leader of partition {partition}, does not answer")
                }
            });
        }
        let fault =
            self.group_fault(statistics).filter(|_| has_lasted(self.groupless_since, WAIT_MAX));
        fault.map(str::to_owned)
    }

    /// A warning if a transaction has kept later messages from the consumer for long.
    pub(super) fn open_transaction(&self, topic: &str) -> Option<String> {
        let is_old = |(_, it): &(&i32, &Transaction)| self.now > it.since + WAIT_MAX;
        let (partition, Transaction { offset, .. }) = self.transactions.iter().find(is_old)?;
        Some(format!(
            "A transaction is open at offset {offset} in partition {partition} of {topic}, and all later messages of \
             that partition wait until it ends. Use kafka-transactions to find its producer."
        ))
    }

    /// Whether a broker has lately delayed the client because of a quota.
    pub(super) fn is_throttled(&self) -> bool {
        self.now < self.throttled_until
    }

    pub(super) fn has_new_partitions(&self, statistics: &Statistics) -> bool {
        self.n_first_partitions.is_some_and(|n_first| partitions(statistics).count() > n_first)
    }

    fn group_fault(&self, statistics: &Statistics) -> Option<&'static str> {
        let group = statistics.cgrp.as_ref()?;
        if group.state != "up" {
            return Some(
                "the consumer group has no coordinator; start the brokers that store __consumer_offsets",
            );
        }
        // A member whose attempts fail goes through all these states, again and again.
        let joining = ["init", "wait-join", "wait-metadata", "wait-sync"];
        (self.is_member && joining.contains(&&*group.join_state)).then_some(
            "the consumer group is stuck rebalancing; check its other members, and that \
             __consumer_offsets has enough replicas in sync",
        )
    }
}

/// How many offsets were not taken from the client yet, including those behind an open transaction. The client's own
/// lag begins at the stored position, so it counts the marker that ends a transaction.
pub(super) fn n_unread(statistics: &Statistics) -> Option<u64> {
    let of_partition = |partition: &Partition| {
        Some(u64::try_from(partition.hi_offset).ok()?.saturating_sub(position(partition)?))
    };
    read(statistics).filter_map(of_partition).reduce(u64::saturating_add)
}

/// The first offset that was not taken from the client.
fn position(partition: &Partition) -> Option<u64> {
    let starts = [partition.app_offset, partition.committed_offset, partition.next_offset];
    starts.into_iter().find_map(|offset| u64::try_from(offset).ok())
}

/// Whether the consumer has taken all messages before an open transaction.
fn is_at_transaction(partition: &Partition) -> bool {
    (0..partition.hi_offset).contains(&partition.ls_offset)
        && position(partition) >= Some(partition.ls_offset.unsigned_abs())
}

fn partitions(statistics: &Statistics) -> impl Iterator<Item = &Partition> {
    let all = statistics.topics.values().flat_map(|topic| topic.partitions.values());
    // The client lists messages without a partition as partition -1.
    all.filter(|it| it.partition >= 0 && !it.unknown)
}

/// The partitions that the client reads.
fn read(statistics: &Statistics) -> impl Iterator<Item = &Partition> {
    partitions(statistics).filter(|it| is_read(it))
}

pub(super) fn is_read(partition: &Partition) -> bool {
    !["none", "stopping", "stopped"].contains(&&*partition.fetch_state)
}

/// The lowest partition that is read, and has no connection to a broker that stores it.
fn leaderless(statistics: &Statistics) -> Option<&Partition> {
    read(statistics).filter(|it| !reaches_leader(statistics, it)).min_by_key(|it| it.partition)
}

/// Whether the client is connected to the leader of a partition, or to the replica from which it reads.
pub(super) fn reaches_leader(statistics: &Statistics, partition: &Partition) -> bool {
    let is_up = |id: i32| {
        id >= 0 && statistics.brokers.values().any(|it| it.nodeid == id && it.state == "UP")
    };
    is_up(partition.leader) || is_up(partition.broker)
}

#[cfg(test)]
mod tests {
    use rdkafka::statistics::{Broker, ConsumerGroup, Topic};

    use super::*;

    /// A consumer has read partition 0 up to its last stable offset, and 100 is the end.
    fn statistics(second: i64, ls_offset: i64) -> Statistics {
        let partition =
            Partition { app_offset: ls_offset, ls_offset, hi_offset: 100, ..Partition::default() };
        let topic = Topic { partitions: [(0, partition)].into(), ..Topic::default() };
        let topics = [("orders".to_owned(), topic)].into();
        Statistics { ts: second * 1_000_000, topics, ..Statistics::default() }
    }

    /// The coordinator cannot store the group, so each attempt to join fails.
    #[test]
    fn a_member_that_joins_again_and_again_is_failing() {
        let mut health = Health::default();
        let mut is_failing = |second: i64, join_state: &str| {
            let broker = Broker { state: "UP".to_owned(), ..Broker::default() };
            let state = "up".to_owned();
            let join_state = join_state.to_owned();
            let statistics = Statistics {
                brokers: [(String::new(), broker)].into(),
                cgrp: Some(ConsumerGroup { state, join_state, ..ConsumerGroup::default() }),
                ..statistics(second, 100)
            };
            health.update(&statistics);
            health.failure(&statistics).is_some()
        };
        assert!(!is_failing(0, "init"));
        assert!(!is_failing(20, "init"), "it has fixed partitions");
        assert!(!is_failing(22, "wait-join"));
        assert!(is_failing(40, "init"));
        assert!(!is_failing(42, "steady"));
    }

    /// A busy producer always has a transaction open, but not the same one.
    #[test]
    fn only_a_transaction_that_stays_open_is_reported() {
        let mut health = Health::default();
        let mut is_reported = |second, ls_offset| {
            health.update(&statistics(second, ls_offset));
            health.open_transaction("orders").is_some()
        };
        assert!(!is_reported(0, 10));
        assert!(!is_reported(20, 30));
        assert!(is_reported(40, 30));
        assert!(!is_reported(60, 100));
        assert_eq!(n_unread(&statistics(40, 30)), Some(70));
    }
}
