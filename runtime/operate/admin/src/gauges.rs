//! Reads the metrics. Gauges are updated only then, because that costs less than on each change.

use std::collections::BTreeMap;
use std::time::Duration;

use tidings_actors::status::bridge::bridge_name;
use tidings_api::{BridgeDirection, BridgeInfo, BridgeState, CellInfo, OverviewInfo};
use tidings_log::RepairProgress;
use tidings_node::handle::NodeHandle;
use tidings_node::handle::reports::{NodeReport, Reports};
use tidings_node::storage::reader::EventReader;
use tidings_state_machine::StateMachine;
use tidings_types::name::GroupName;
use tokio::time::timeout;

use crate::admin::Admin;
use crate::metrics::{BridgeLabel, CellLabel, CertificateLabel, Metrics, PeerLabel, ServiceLabel};

/// The bridges of this node, by group.
type Bridges = BTreeMap<GroupName, BridgeInfo>;

/// Refreshes and renders the metrics.
#[derive(Clone, Copy)]
pub struct Gauges<'a> {
    admin: &'a Admin,
    node: &'a NodeHandle,
    reader: &'a EventReader,
    reports: &'a Reports,
    metrics: &'a Metrics,
}

impl Admin {
    pub const fn gauges(&self) -> Gauges<'_> {
        Gauges {
            admin: self,
            node: &self.node,
            reader: &self.reader,
            reports: &self.reports,
            metrics: &self.metrics,
        }
    }
}

impl Gauges<'_> {
    /// All metrics of this node as OpenMetrics text. Call [`Self::refresh`] first.
    pub fn metrics(self) -> String {
        self.reports.metrics() + &self.metrics.encode()
    }

    /// Counts a finished HTTP request; `route` is its pattern, never its path.
    pub fn count_request(self, route: &'static str, code: u16, duration: Duration) {
        self.metrics.count_request(route, code, duration);
    }

    /// Counts a socket that was opened.
    pub fn count_socket_opened(self) {
        self.metrics.http_sockets.inc();
    }

    /// Counts a socket that has closed.
    pub fn count_socket_closed(self) {
        self.metrics.http_sockets.dec();
    }

    /// Updates lag and age of each group, and the state of this node, its links and its bridges.
    ///
    /// Takes at most `wait`, so that metrics of a stuck node can still be read. Gauges that are not
    /// read in time keep their old values.
    pub async fn refresh(self, wait: Duration) {
        let metrics = self.metrics;
        let NodeReport { links, certificates, bridges, log, .. } = self.reports.node();
        metrics.store_buffer_bytes.set(gauge(log.store_buffer_bytes));
        let n_repairs = log.repairs.n_finished + log.repaired_files.len() as u64;
        metrics.repairs.inc_by(n_repairs.saturating_sub(metrics.repairs.get()));
        let without_copy = log.repairs.open.values().filter(|it| **it != RepairProgress::Running);
        metrics.repairs_without_copy.set(gauge(without_copy.count() as u64));
        for link in links {
            let label = PeerLabel { peer: link.peer.to_string() };
            metrics.links_up.get_or_create(&label).set(link.is_up.into());
            metrics.link_in_flight_bytes.get_or_create(&label).set(gauge(link.bytes_in_flight));
            if let Some(round_trip) = link.round_trip {
                let seconds = round_trip.as_secs_f64();
                metrics.link_round_trip_seconds.get_or_create(&label).set(seconds);
            }
        }
        if let Some(status) = certificates {
            let ends =
                [("node", status.own_expires_ms), ("authority", status.authority_expires_ms)];
            for (certificate, expires_ms) in ends {
                let label = CertificateLabel { certificate };
                metrics.certificate_expiry.get_or_create(&label).set(gauge(expires_ms / 1_000));
            }
        }
        self.refresh_bridges(&bridges);
        let queries = async {
            tokio::join!(self.refresh_topics(), self.refresh_node(), self.refresh_groups(&bridges))
        };
        // On a timeout the gauges keep their old values.
        let _ = timeout(wait, queries).await;
    }

    fn refresh_bridges(self, bridges: &Bridges) {
        let metrics = self.metrics;
        for (group, bridge) in bridges {
            let label = bridge_label(group);
            let &BridgeInfo { copied, repeated, refused, lag, .. } = bridge;
            let counters = [
                (&metrics.bridge_copied, copied),
                (&metrics.bridge_repeated, repeated.unwrap_or_default()),
                (&metrics.bridge_refused, refused),
            ];
            for (family, now) in counters {
                let counter = family.get_or_create(&label);
                counter.inc_by(now.saturating_sub(counter.get()));
            }
            metrics
                .bridges_up
                .get_or_create(&label)
                .set((bridge.state != BridgeState::Failing).into());
            // The backlog of an outbound bridge is the lag of its group, so it needs no gauge here.
            if bridge.direction == BridgeDirection::In {
                metrics.bridge_lag.get_or_create(&label).set(gauge(lag.unwrap_or_default()));
            }
        }
    }

    async fn refresh_topics(self) {
        let query = |state: &StateMachine| state.topics().all().collect::<Vec<_>>();
        let Ok(topics) = self.node.read_state(query).await else { return };
        let ends = topics.into_iter().filter_map(|topic| {
            Some((topic.name.to_string(), self.reader.shown_offset(topic.id, topic.end)?.get()))
        });
        self.metrics.of_topics.set(ends.collect());
    }

    async fn refresh_node(self) {
        let Ok(OverviewInfo { nodes, services: groups, cell, .. }) =
            self.admin.health().overview().await
        else {
            return;
        };
        self.metrics.of_groups.set(groups);
        cell.iter().for_each(|cell| self.refresh_cell(cell));
        let name = self.node.id().to_string();
        let Some(node) = nodes.iter().find(|node| node.name == name) else {
            return;
        };
        let metrics = self.metrics;
        metrics.entries_behind.set(gauge(node.entries_behind));
        metrics.term.set(gauge(node.term));
        if let Some(n_bytes) = node.disk_free_bytes {
            metrics.disk_free_bytes.set(gauge(n_bytes));
        }
        metrics.safe_to_stop.set(node.safe_to_stop.into());
    }

    fn refresh_cell(self, cell: &CellInfo) {
        let metrics = self.metrics;
        let label = CellLabel { cell: cell.number };
        let seconds =
            |age_ms: Option<u64>| Duration::from_millis(age_ms.unwrap_or(0)).as_secs_f64();
        metrics.cell_partitions.get_or_create(&label).set(gauge(cell.partitions.len() as u64));
        metrics.cell_moves.get_or_create(&label).set(gauge(cell.moves.len() as u64));
        metrics.cell_unsent_events.get_or_create(&label).set(gauge(cell.unsent));
        metrics.cell_oldest_unsent_seconds.get_or_create(&label).set(seconds(cell.unsent_age_ms));
        metrics.cell_unread_messages.get_or_create(&label).set(gauge(cell.unread.unwrap_or(0)));
        metrics.cell_oldest_unread_seconds.get_or_create(&label).set(seconds(cell.unread_age_ms));
    }

    async fn refresh_groups(self, bridges: &Bridges) {
        let Ok(groups) = self.admin.groups().views().await else { return };
        let metrics = self.metrics;
        let labels = groups.iter().map(|group| ServiceLabel { service: group.name.to_string() });
        metrics.keep_groups(labels.clone().collect());
        let labelled: Vec<_> = labels.zip(&groups).collect();
        for (label, group) in &labelled {
            let lag: u64 = group.subscriptions.iter().map(|subscription| subscription.lag).sum();
            metrics.group_lag.get_or_create(label).set(gauge(lag));
            if let Some(totals) = group.state {
                metrics.state_keys.get_or_create(label).set(gauge(totals.n_keys));
                metrics.state_bytes.get_or_create(label).set(gauge(totals.n_bytes));
                metrics.state_timers.get_or_create(label).set(gauge(totals.n_timers));
            }
            if bridges.contains_key(&group.name) && !group.subscriptions.is_empty() {
                let label = bridge_label(&group.name);
                metrics.bridge_lag.get_or_create(&label).set(gauge(lag));
                if group.subscriptions.iter().any(|subscription| subscription.n_failed > 0) {
                    metrics.bridges_up.get_or_create(&label).set(0);
                }
            }
        }
        // After all lags, because reading an old event may need the disk.
        for (label, group) in &labelled {
            let Some(age) = self.admin.groups().oldest(group).await else { continue };
            metrics.group_oldest_seconds.get_or_create(label).set(age.as_secs_f64());
        }
    }
}

fn bridge_label(group: &GroupName) -> BridgeLabel {
    let name = group.as_str();
    BridgeLabel { bridge: bridge_name(name).unwrap_or(name).to_owned() }
}

fn gauge(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}
