//! Gauges that are updated when metrics are read, because that costs less than on each change.

use std::time::Duration;

use tidings_state::{GroupView, SubscriptionView};
use tidings_types::name::GroupName;
use tokio::time::timeout;

use crate::api::{BridgeInfo, OverviewInfo};
use crate::bridge_status::bridge_name;
use crate::handle::NodeHandle;
use crate::metrics::{BridgeLabel, CertificateLabel, GroupLabel, PeerLabel};

impl NodeHandle {
    /// Updates lag and age of each group, the admitted bytes, and the state of this node and its links.
    ///
    /// Takes at most `wait`, so that metrics of a stuck node can still be read. Gauges that are not
    /// read in time keep their old values.
    pub async fn refresh_gauges(&self, wait: Duration) {
        let metrics = &self.shared.metrics;
        metrics.publish_bytes.set(gauge(self.publisher.admitted_bytes() as u64));
        for link in self.shared.carrier.iter().flat_map(|carrier| carrier.links()) {
            let label = PeerLabel { peer: link.peer.to_string() };
            metrics.links_up.get_or_create(&label).set(link.is_up.into());
            metrics.link_in_flight_bytes.get_or_create(&label).set(gauge(link.bytes_in_flight));
            if let Some(round_trip) = link.round_trip {
                let seconds = round_trip.as_secs_f64();
                metrics.link_round_trip_seconds.get_or_create(&label).set(seconds);
            }
        }
        if let Some(status) = self.shared.carrier.as_ref().and_then(|it| it.certificates()) {
            let ends =
                [("node", status.own_expires_ms), ("authority", status.authority_expires_ms)];
            for (certificate, expires_ms) in ends {
                let label = CertificateLabel { certificate };
                metrics.certificate_expiry.get_or_create(&label).set(gauge(expires_ms / 1_000));
            }
        }
        self.refresh_bridges();
        // On a timeout the gauges keep their old values.
        let _ =
            timeout(wait, async { tokio::join!(self.refresh_node(), self.refresh_groups()) }).await;
    }

    fn refresh_bridges(&self) {
        let metrics = &self.shared.metrics;
        let wall_ms = self.shared.clock.wall_ms();
        for (group, bridge) in &self.shared.bridges {
            let label = bridge_label(group);
            let BridgeInfo { state, direction, copied, repeated, refused, lag, .. } =
                bridge.info(wall_ms);
            let counters = [
                (&metrics.bridge_copied, copied),
                (&metrics.bridge_repeated, repeated.unwrap_or_default()),
                (&metrics.bridge_refused, refused),
            ];
            for (family, now) in counters {
                let counter = family.get_or_create(&label);
                counter.inc_by(now.saturating_sub(counter.get()));
            }
            metrics.bridges_up.get_or_create(&label).set((state != "failing").into());
            // The backlog of an outbound bridge is the lag of its group, so it needs no gauge here.
            if direction == "in" {
                metrics.bridge_lag.get_or_create(&label).set(gauge(lag.unwrap_or_default()));
            }
        }
    }

    async fn refresh_node(&self) {
        let Ok(OverviewInfo { nodes, groups, .. }) = self.overview().await else { return };
        self.shared.metrics.backlogs.set(groups);
        let Some(node) = nodes.iter().find(|node| node.name == self.shared.name) else { return };
        let metrics = &self.shared.metrics;
        metrics.entries_behind.set(gauge(node.entries_behind));
        metrics.term.set(gauge(node.term));
        if let Some(n_bytes) = node.disk_free_bytes {
            metrics.disk_free_bytes.set(gauge(n_bytes));
        }
        metrics.safe_to_stop.set(node.safe_to_stop.into());
    }

    async fn refresh_groups(&self) {
        let query = |core: &tidings_replica::Replica| core.state().groups().collect::<Vec<_>>();
        let Ok(groups) = self.inspect(query).await else { return };
        let labels = groups.iter().map(|group| GroupLabel { group: group.name.to_string() });
        let labelled: Vec<_> = labels.zip(&groups).collect();
        for (label, group) in &labelled {
            // Prometheus does not see the first increase of a counter that did not exist before it.
            let metrics = &self.shared.metrics;
            for counters in [&metrics.dead_letters, &metrics.lost_events, &metrics.child_restarts] {
                drop(counters.get_or_create(label));
            }
            let lag: u64 = group.subscriptions.iter().map(|subscription| subscription.lag).sum();
            metrics.group_lag.get_or_create(label).set(gauge(lag));
            if self.shared.bridges.contains_key(&group.name) && !group.subscriptions.is_empty() {
                let label = bridge_label(&group.name);
                metrics.bridge_lag.get_or_create(&label).set(gauge(lag));
                if group.subscriptions.iter().any(|subscription| 0 < subscription.n_failed) {
                    metrics.bridges_up.get_or_create(&label).set(0);
                }
            }
        }
        // After all lags, because reading an old event may need the disk.
        for (label, group) in &labelled {
            let Some(age) = self.oldest(group).await else { continue };
            let ages = &self.shared.metrics.group_oldest_seconds;
            ages.get_or_create(label).set(age.as_secs_f64());
        }
    }

    /// The time since the oldest unsettled event was stored: 0 if all events are settled, `None` if
    /// it cannot be read.
    pub(super) async fn oldest(&self, group: &GroupView) -> Option<Duration> {
        let now_ms = self.shared.clock.wall_ms();
        let (mut oldest_ms, mut is_settled) = (None, true);
        for subscription in &group.subscriptions {
            if subscription.lag > 0 {
                let time_ms = self.first_unsettled_ms(subscription).await;
                oldest_ms = oldest_ms.into_iter().chain(time_ms).min();
                is_settled = false;
            }
        }
        let oldest_ms = oldest_ms.or(is_settled.then_some(now_ms));
        oldest_ms.map(|time_ms| Duration::from_millis(now_ms.saturating_sub(time_ms)))
    }

    async fn first_unsettled_ms(&self, subscription: &SubscriptionView) -> Option<u64> {
        let first = self.stored_event_at(subscription.topic, subscription.floor).await.ok()??;
        Some(first.stored_ms)
    }
}

fn bridge_label(group: &GroupName) -> BridgeLabel {
    let name = group.as_str();
    BridgeLabel { bridge: bridge_name(name).unwrap_or(name).to_owned() }
}

fn gauge(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}
