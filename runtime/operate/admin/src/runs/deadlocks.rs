//! Looks for workflow deadlocks, but only while some runs are queued and others wait for replies.

use std::collections::BTreeMap;
use std::time::Duration;

use tidings_api::{ProblemInfo, ServiceInfo};
use tidings_node::error::ReadError;
use tidings_node::runs::stored::KeyStore;
use tidings_state_machine::StateMachine;
use tidings_store::Store;
use tidings_types::name::GroupName;
use tidings_types::store::KeyRange;
use tidings_types::workflow::{QUEUE_MAP, QueuedRun};

use crate::admin::Admin;
use crate::problems::runs::{AskingRun, DeadlockCheck, deadlock};

/// The asking keys of each service, and the asked runs in each key's queue, that a search covers.
const KEYS_MAX: usize = 2_000;
const ASKERS_MAX: usize = 100;
/// A search is repeated after the first time if the counts have changed, and after the second otherwise.
const INTERVAL_MIN: Duration = Duration::from_secs(5);
const INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The problem for one cycle of runs that wait for each other.
pub(crate) async fn find(admin: &Admin, services: &[ServiceInfo]) -> Option<ProblemInfo> {
    let mut names = Vec::new();
    let mut n_queued = 0;
    let mut n_asks = 0;
    for service in services {
        if let (Some(runs), Some(state)) = (service.runs, &service.keyed_state)
            && runs.open > 0
            && state.open_asks > 0
        {
            names.extend(GroupName::new(&service.name));
            n_queued += runs.queued;
            n_asks += state.open_asks;
        }
    }
    if n_queued == 0 {
        *admin.deadlock_check.lock() = None;
        return None;
    }
    let at = admin.node.now();
    let counts = [n_queued, n_asks];
    if let Some(last) = &*admin.deadlock_check.lock()
        && at < last.at + if last.counts == counts { INTERVAL_MAX } else { INTERVAL_MIN }
    {
        return last.problem.clone();
    }
    // An unreadable store is a problem of its own.
    let problem = search(admin, names).await.unwrap_or_default();
    *admin.deadlock_check.lock() = Some(DeadlockCheck { at, counts, problem: problem.clone() });
    problem
}

async fn search(admin: &Admin, names: Vec<GroupName>) -> Result<Option<ProblemInfo>, ReadError> {
    let snapshot = move |state: &StateMachine| {
        let groups =
            names.into_iter().filter_map(|name| Some((state.groups().stateful(&name)?, name)));
        (groups.collect::<Vec<_>>(), state.asks().open())
    };
    let (groups, asks) = admin.node.read_state(snapshot).await?;
    let read = move |store: &Store| {
        let mut asking = BTreeMap::new();
        for (group, name) in groups {
            for key in asks.by_key(group, &KeyRange::ALL, KEYS_MAX).keys() {
                let store = KeyStore { store, group, key };
                let Some(run) = store.runs(None)?.open else { continue };
                // A run with several branches may still go on through another one.
                let only_wait = run.wait.filter(|_| run.other_waits.is_empty());
                let Some(token) = only_wait.and_then(|wait| wait.token) else { continue };
                let mut askers = Vec::from_iter(run.parent);
                let mut n_read = 0;
                store.scan(QUEUE_MAP, "", "", &mut |_, queued: QueuedRun| {
                    askers.extend(queued.parent);
                    n_read += 1;
                    Ok(n_read < ASKERS_MAX)
                })?;
                let key = String::from_utf8_lossy(key).into_owned();
                asking.insert(
                    token,
                    AskingRun { service: name.to_string(), key, id: run.id, askers },
                );
            }
        }
        Ok(deadlock(asking))
    };
    admin.reader.read_store(read).await
}
