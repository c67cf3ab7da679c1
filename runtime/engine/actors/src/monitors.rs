//! The tasks that run beside the actors: they watch for blocked handlers, and follow read models.

pub(crate) mod blocked_handlers;
pub(crate) mod catch_up;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tidings_core::Input;
use tidings_types::id::GroupId;
use tidings_types::layout::command::Command;
use tidings_types::name::GroupName;
use tokio::time::timeout;
use tracing::{info, warn};

use crate::process::ProcessHandle;
use crate::status::blockage::GracePeriod;
use crate::status::failure::OnHang;
use crate::time::beat;

/// How often the process decides whether to leave or join groups.
const BLOCKED_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How long a process that hangs waits for the log to take its report.
const HANG_REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Takes this process out of the groups whose handlers are blocked while other processes can serve them,
/// and joins them again. Ends with the process. A lone node without instances has nobody to leave the groups to.
///
/// A slow disk counts as blocking all handlers of its node, because their reads wait for that node's replica.
pub(crate) async fn leave_while_blocked(process: ProcessHandle) {
    let mut graces = BTreeMap::<GroupName, GracePeriod>::new();
    let mut left = BTreeMap::<GroupName, GroupId>::new();
    while process.profile().timeout_factor.is_some() && process.is_running() {
        beat::wait(process.now(), BLOCKED_CHECK_INTERVAL).await;
        let blockage = process.condition().blockage();
        let now = process.now();
        let is_disk_slow = process.condition().is_disk_outlier();
        let running;
        (left, running) =
            left.into_iter().partition(|(name, _)| is_disk_slow || blockage.is_blocked(name));
        for (name, group) in running {
            info!(service = %name, "handlers run again; taking events");
            process.pubsub().tell(Input::HandlersUnblocked(group));
        }
        let mut due: BTreeSet<_> = process.registry().read(|all| all.keys().cloned().collect());
        due.retain(|name| {
            let grace = graces.entry(name.clone()).or_default();
            (grace.is_over(blockage.blocked_for(name), now) || is_disk_slow)
                && !left.contains_key(name)
        });
        if due.is_empty() {
            continue;
        }
        // A node that does not answer in time is asked again at the next check.
        for (id, name) in process.cluster().served_elsewhere(due).await.unwrap_or_default() {
            let reason = if is_disk_slow { "the disk is slow" } else { "handlers are blocked" };
            warn!(service = %name, "{reason}; leaving the events to other nodes and instances");
            process.pubsub().tell(Input::HandlersBlocked(id));
            graces.entry(name.clone()).or_default().left();
            left.insert(name, id);
        }
    }
}

/// Counts a hang as a crash for the events that block the threads. Ends with the process.
///
/// No other report would name these events: the process has usually left their group, and a node that gets SIGTERM
/// blames no event.
pub(crate) async fn report_hangs(process: ProcessHandle, on_hang: OnHang) {
    let mut is_reported = false;
    while process.is_running() {
        beat::wait(process.now(), BLOCKED_CHECK_INTERVAL).await;
        let blockage = process.condition().blockage();
        let Some(hang) = blockage.hang() else {
            is_reported = false;
            continue;
        };
        if !is_reported {
            let report = process.pubsub().run(Command::ReportCrash {
                events: blockage.hung_events(),
                may_be_late: true,
                client: None,
            });
            is_reported = matches!(timeout(HANG_REPORT_TIMEOUT, report).await, Ok(Ok(_)));
        }
        if on_hang == OnHang::Fail {
            return process.condition().fail(hang);
        }
    }
}
