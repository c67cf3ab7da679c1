//! The whole system: readiness, its state at one moment, its last hour, and its incidents.

mod audit;

use std::sync::Arc;
use std::time::Duration;

use tidings_actors::error::CallError;
use tidings_actors::telemetry::incidents::IncidentKind;
use tidings_actors::time::beat;
use tidings_api::{
    CheckInfo, HistoryInfo, IncidentInfo, OverviewInfo, ProblemInfo, RestoredInfo, RunCounts,
    ServiceInfo, StatusInfo, SupervisorState, time_text,
};
use tidings_core::Leader;
use tidings_log::DiskSpace;
use tidings_node::handle::NodeHandle;
use tidings_node::handle::control::Control;
use tidings_node::handle::reports::{BlockedThreads, NodeReport, Reports};
use tidings_node::storage::reader::EventReader;
use tidings_replica::Replica;
use tidings_state_machine::{GroupView, LossRecord, StateMachine, TopicView};
use tidings_types::seam::millis;
use tokio::time::sleep;
use tracing::warn;

use crate::admin::Admin;
use crate::admin::history::{SAMPLE_INTERVAL, Sample};
use crate::bridges::{bridge_check, merge_bridges};
use crate::cell_facts::CellFacts;
use crate::metrics::Metrics;
use crate::problems::cell::{divided_states, of_cell, unlisted_topics, waiting_copies};
use crate::problems::credentials::expiring_credentials;
use crate::problems::cycle::event_cycle;
use crate::problems::failed_events::{
    may_be_stuck, stuck_cancellations, stuck_work, with_own_errors,
};
use crate::problems::losses::{loss_incident, loss_problems};
use crate::problems::missed::{missed_events, slow_catch_ups};
use crate::problems::replay::emits_repeated;
use crate::problems::requests::{missed_tickets, requests_full};
use crate::problems::schedule::{overdue_schedules, schedule_full, schedules_ahead};
use crate::problems::steps::steps_full;
use crate::problems::{
    disk, drop_explained, duplicates, problems, retention, sort, stall, unread_sources,
};
use crate::recorder::Recorder;
use crate::recorder::incidents::merge_incidents;
use crate::rpcs::nodes::ListIncidents;
use crate::runs::deadlocks;
use crate::view::{ClusterView, VIEW_TIMEOUT, disk_space_state, node_role};

/// How often a node looks for problems while no client asks.
const PROBLEMS_INTERVAL: Duration = Duration::from_secs(2);
/// How long it is a problem that a group has started after deleted events, or has repeated emitted events.
const MISSED_SHOWN_FOR: Duration = Duration::from_secs(3_600);

/// Reports readiness, status, history and incidents.
#[derive(Clone, Copy)]
pub struct Health<'a> {
    admin: &'a Admin,
    node: &'a NodeHandle,
    reader: &'a EventReader,
    reports: &'a Reports,
    control: &'a Control,
    recorder: &'a Recorder,
    metrics: &'a Metrics,
}

impl Admin {
    pub fn health(&self) -> Health<'_> {
        Health {
            admin: self,
            node: &self.node,
            reader: &self.reader,
            reports: &self.reports,
            control: &self.control,
            recorder: &self.recorder,
            metrics: &self.metrics,
        }
    }
}

impl Health<'_> {
    /// The readiness checks of this node. Does not wait.
    pub fn checks(self) -> Vec<CheckInfo> {
        let node = self.reports.node();
        let check = |check: &str, ok, detail: &str| CheckInfo {
            check: check.to_owned(),
            ok,
            is_degraded: false,
            detail: detail.to_owned(),
        };
        let stall = self.node.stall().map(|it| it.explanation());
        let leader = match node.leader {
            Leader::This => "leads",
            Leader::Peer(leader) => &format!("follows {leader}"),
            Leader::Unknown => "has no leader",
        };
        let intake = if node.is_draining { "draining" } else { "accepts work" };
        let n_started =
            node.services.values().filter(|it| it.state != SupervisorState::Starting).count();
        let n_services = node.services.len();
        // A rolling deploy must not stop the old processes before this one can take their partitions.
        let services = match &node.unbuilt_read_model {
            Some(group) => check("services", false, &format!("{group} is building its read model")),
            None => check(
                "services",
                n_started == n_services,
                &format!("{n_started} of {n_services} running"),
            ),
        };
        let handlers = match &node.blocked_threads {
            Some(BlockedThreads { duration, handlers }) => {
                &format!("all threads blocked for {} s by {handlers}", duration.as_secs())
            }
            None => "respond",
        };
        let is_disk_outlier = self.node.condition().is_disk_outlier();
        let disk_speed = if is_disk_outlier { "much slower than on the other nodes" } else { "ok" };
        // Without a leader, the first check says why the node is behind.
        let is_behind = !self.node.condition().is_caught_up() && node.leader != Leader::Unknown;
        let progress = if is_behind { "is behind its leader" } else { "yes" };
        // Workers need a ready node to drain the backlog that has filled the disks. If only this disk is full, the node
        // falls behind.
        let space = node.log.space;
        let disk_space = CheckInfo {
            is_degraded: space == DiskSpace::PublishPaused,
            ..check(
                "disk_space",
                space != DiskSpace::DeliveryPaused,
                disk_space_state(space).as_str(),
            )
        };
        let checks = [
            match &stall {
                Some(explanation) => check("leader", false, explanation),
                None => check("leader", node.leader != Leader::Unknown, leader),
            },
            check("caught_up", !is_behind, progress),
            disk_space,
            check("disk_speed", !is_disk_outlier, disk_speed),
            check("not_draining", !node.is_draining, intake),
            services,
            check("handlers", node.blocked_threads.is_none(), handlers),
        ];
        let bridges = node.bridges.into_iter().map(|(group, bridge)| bridge_check(&group, bridge));
        checks.into_iter().chain(bridges).collect()
    }

    /// The status of this node and its replica, with the nodes and problems of the cluster.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn status(self) -> Result<StatusInfo, CallError> {
        let checks = self.checks();
        let OverviewInfo { problems, nodes, instances, cell, services, .. } =
            self.overview().await?;
        let runs = services.iter().filter_map(|it| it.runs).reduce(|a, b| RunCounts {
            open: a.open + b.open,
            queued: a.queued + b.queued,
            failed: a.failed + b.failed,
            finished: a.finished + b.finished,
        });
        let NodeReport { identity, data_dir, uptime, log, .. } = self.reports.node();
        let query = move |replica: &Replica| {
            let status = replica.status();
            let state = replica.state();
            StatusInfo {
                version: env!("CARGO_PKG_VERSION").to_owned(),
                node: identity.node.to_string(),
                cluster: identity.cluster.to_string(),
                cluster_version: state.version().get(),
                cell,
                restored: state.restore().restored_from().map(|(cluster, known_until)| {
                    RestoredInfo {
                        from_cluster: cluster.to_owned(),
                        erasures_known_until: time_text(known_until.erasures_ms),
                        revocations_known_until: time_text(known_until.revocations_ms),
                    }
                }),
                incarnation: identity.incarnation.get(),
                checks,
                problems,
                role: node_role(status.role),
                leader: status.leader.map(|leader| leader.to_string()),
                nodes,
                instances,
                next_node: replica.next_node().to_string(),
                term: status.term.get(),
                commit_index: status.commit.get(),
                applied_index: status.applied.get(),
                log_bytes: log.n_bytes,
                disk_space: disk_space_state(log.space),
                uptime_ms: millis(uptime),
                data_dir: data_dir.display().to_string(),
                topics: state.topics().all().filter(|it| !it.name.is_audit()).count() as u64,
                services: state.groups().ids().len() as u64,
                runs,
            }
        };
        self.reports.replica(query).await
    }

    /// All topics, groups, nodes and instances, and the problems that need attention. Also updates the metric
    /// and the log lines of problems, so that they agree with the result.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn overview(self) -> Result<OverviewInfo, CallError> {
        let view = self.admin.cluster().view().await?;
        let (topics, groups) = self.sample(&view).await?;
        let topics = self.admin.topics().infos(topics, &groups, &view);
        let nodes = view.nodes();
        let groups = self.admin.groups().infos(groups, &view).await?;
        let bridges = merge_bridges(view.bridges(), &groups);
        let instances = view.instances();
        let mut found = problems(&nodes, &instances, &groups, &bridges);
        let retrying = may_be_stuck(&groups);
        let now_ms = self.node.cluster_ms();
        let wall_ms = self.node.wall_ms();
        let add_failed_events = move |state: &StateMachine| {
            found.extend(retrying.iter().filter_map(|group| stuck_work(state, group, now_ms)));
            found.extend(stuck_cancellations(state, wall_ms));
            found.extend(slow_catch_ups(state, now_ms));
            with_own_errors(state, found)
        };
        let mut problems = self.node.read_state(add_failed_events).await?;
        if let Some(stall) = self.node.stall() {
            stall::explain(&mut problems, &nodes, &stall);
        }
        if let Some((leader, of_leader)) = view.bridges_of_leader() {
            problems.extend(unread_sources(leader, of_leader, &groups, &bridges));
        }
        problems.extend(self.retention_problems(&groups).await?);
        problems.extend(self.replay_problems(&groups).await?);
        problems.extend(self.node.read_state(move |state| missed_events(state, now_ms)).await?);
        problems.extend(loss_problems(&self.losses().await?, self.node.cluster_ms()));
        drop_explained(&mut problems);
        problems.extend(self.node.read_state(disk::used_up_quotas).await?);
        let full = self.node.read_state(|state| state.scheduled().full().clone()).await?;
        problems
            .extend(full.into_iter().map(|topic| schedule_full(&self.reader.topic_text(topic))));
        let wall_ms = self.node.wall_ms();
        problems.extend(self.node.read_state(move |it| overdue_schedules(it, wall_ms)).await?);
        problems.extend(self.node.read_state(move |it| schedules_ahead(it, wall_ms)).await?);
        problems.extend(self.node.read_state(move |it| expiring_credentials(it, wall_ms)).await?);
        problems.extend(self.duplicate_window_problems().await?);
        let loads = self.node.read_state(|state| state.requests().caller_loads()).await?;
        problems.extend(loads.iter().filter_map(requests_full));
        let loads = self.node.read_state(|state| state.steps().loads()).await?;
        problems.extend(loads.iter().filter_map(steps_full));
        problems.extend(groups.iter().flat_map(|group| self.emit_problems(group, &view)));
        problems.extend(deadlocks::find(self.admin, &groups).await);
        let mut cell = None;
        if let Some(facts) = self.node.read_state(CellFacts::of).await? {
            let link = view.leader().and_then(|leader| leader.link.as_ref());
            let info = cell.insert(facts.info(link, &groups, &bridges));
            problems.extend(of_cell(&facts, info, &bridges, wall_ms));
            if let Some((leader, of_leader)) = view.bridges_of_leader() {
                problems.extend(unlisted_topics(&facts.settings, leader, of_leader));
            }
            problems.extend(self.node.read_state(divided_states).await?);
            problems.extend(self.node.read_state(waiting_copies).await?);
        }
        problems.extend(self.admin.erasures().check_wipes().await?);
        sort(&mut problems);
        self.admin.problem_log.lock().update(self.reports.uptime(), &problems, self.metrics);
        Ok(OverviewInfo {
            cell,
            time_ms: self.node.wall_ms(),
            problems,
            nodes,
            topics,
            services: groups,
            bridges,
            instances,
        })
    }

    async fn losses(self) -> Result<Vec<LossRecord>, CallError> {
        self.node.read_state(|state| state.losses().newest_first().cloned().collect()).await
    }

    async fn retention_problems(
        self,
        groups: &[ServiceInfo],
    ) -> Result<Vec<ProblemInfo>, CallError> {
        let cluster = self.reports.retention();
        let now_ms = self.node.cluster_ms();
        let held = self
            .node
            .read_state(move |state| state.retention().held_back(&cluster, now_ms))
            .await?;
        let group = |name: &str| groups.iter().find(|group| group.name == name);
        let held = held.iter().filter_map(|held| {
            let topic = self.reader.topic_text(held.topic);
            Some(retention::held_back(held, &topic, group(&self.reports.group_text(held.group))?))
        });
        let since_ms = self.node.wall_ms().saturating_sub(millis(MISSED_SHOWN_FOR));
        let missed =
            self.recorder.incidents.newest_of_each_group(IncidentKind::EventsMissed, since_ms);
        let missed =
            missed.into_iter().filter_map(|(name, it)| Some(retention::missed(it, group(&name)?)));
        Ok(held.chain(missed).collect())
    }

    async fn replay_problems(self, groups: &[ServiceInfo]) -> Result<Vec<ProblemInfo>, CallError> {
        let since_ms = self.node.wall_ms().saturating_sub(millis(MISSED_SHOWN_FOR));
        let replays =
            self.node.read_state(move |state| state.replays().repeating(since_ms)).await?;
        let problems = replays.iter().filter_map(|replay| {
            let name = self.reports.group_text(replay.group);
            let group = groups.iter().find(|group| group.name == name)?;
            let topic = self.reader.topic_text(replay.topic);
            Some(emits_repeated(group, &topic))
        });
        Ok(problems.collect())
    }

    async fn duplicate_window_problems(self) -> Result<Vec<ProblemInfo>, CallError> {
        let now_ms = self.node.cluster_ms();
        let wall_ms = self.node.wall_ms();
        let query = move |state: &StateMachine| {
            let replies =
                state.requests().shortened_reply_windows(now_ms).into_iter().min_by_key(|it| it.1);
            (
                state.duplicates().shortened_windows(now_ms),
                state.duplicates().topics_with_forgotten_ids(wall_ms),
                replies,
            )
        };
        let (windows, forgetful, replies) = self.node.read_state(query).await?;
        let name = |topic| self.reader.topic_text(topic);
        let shortest = windows.iter().min_by_key(|(_, window)| window);
        let shortest =
            shortest.map(|it| duplicates::shortened_window(&name(it.0), it.1, windows.len()));
        let forgotten =
            forgetful.first().map(|&it| duplicates::forgotten_ids(&name(it), forgetful.len()));
        let replies = replies.map(|it| duplicates::shortened_reply_window(it.0.as_str(), it.1));
        Ok(shortest.into_iter().chain(forgotten).chain(replies).collect())
    }

    /// The problems with the events and answers that a group emits.
    fn emit_problems(self, group: &ServiceInfo, view: &ClusterView) -> Vec<ProblemInfo> {
        let delivery = view.delivery(&group.name);
        let duplicate = delivery
            .duplicate
            .map(|it| duplicates::emitted(group, &it, &self.reader.topic_text(it.topic)));
        let cycle = delivery.cycle.map(|it| event_cycle(group, &it));
        let missed = delivery.missed_tickets.map(|counts| missed_tickets(group, counts));
        duplicate.into_iter().chain(cycle).chain(missed).collect()
    }

    /// The last hour, since this node was started.
    pub fn history(self) -> HistoryInfo {
        let group_name = |group| self.reports.group_text(group);
        self.admin.history.lock().info(|topic| self.reader.topic_text(topic), group_name)
    }

    /// Incidents of all nodes, the newest first.
    pub async fn incidents(self) -> Vec<IncidentInfo> {
        let others = self.control.call_peers(&ListIncidents, VIEW_TIMEOUT).await;
        let changes = self.recent_changes().await.unwrap_or_default();
        let losses = self.losses().await.unwrap_or_default();
        let node = self.node.id().to_string();
        let losses = losses.iter().map(|record| loss_incident(record, &node));
        let noticed = others.into_values().flatten().chain(self.own_incidents());
        merge_incidents(noticed.chain(losses).chain(changes).collect())
    }

    pub(crate) fn own_incidents(self) -> Vec<IncidentInfo> {
        self.recorder.incidents.list(&self.node.id().to_string())
    }

    /// Looks for problems until the node stops.
    pub(crate) async fn watch_problems(self) {
        loop {
            beat::wait(self.node.now(), PROBLEMS_INTERVAL).await;
            match self.overview().await {
                Ok(_) => {}
                Err(CallError::Stopped) => return,
                Err(error) => warn!(%error, "cannot look for problems; this node is overloaded"),
            }
        }
    }

    /// Records the history until the node stops.
    pub(crate) async fn record_history(self) {
        // An overloaded node does not answer in time, and misses a sample.
        while !matches!(self.sample_cluster().await, Err(CallError::Stopped)) {
            sleep(SAMPLE_INTERVAL).await;
        }
    }

    async fn sample_cluster(self) -> Result<(), CallError> {
        self.sample(&self.admin.cluster().view().await?).await.map(drop)
    }

    /// Reads all topics and groups, and notes in the history how far they are.
    pub(crate) async fn sample(
        self,
        view: &ClusterView,
    ) -> Result<(Vec<TopicView>, Vec<GroupView>), CallError> {
        let query = |state: &StateMachine| {
            // The audit topic is no traffic of the application, so it is shown only on request.
            let topics = state.topics().all().filter(|it| !it.name.is_audit());
            (topics.collect::<Vec<_>>(), state.groups().all().collect::<Vec<_>>())
        };
        let (topics, groups) = self.node.read_state(query).await?;
        let handled = |group: &GroupView| view.delivery(group.name.as_str()).handled_per_second;
        let sample = Sample::new(self.node.now(), &topics, &groups, handled);
        self.admin.history.lock().add(&Arc::new(sample));
        Ok((topics, groups))
    }
}
