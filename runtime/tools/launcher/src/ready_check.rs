//! Decides whether one process of a project is ready: by its port, its probe, and its instance in the cluster.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tidings_api::routes::{ListInstances, Readyz, ShowStatus};
use tidings_api::{InstanceInfo, InstanceState, ProblemKind, ReadinessInfo, ReadyQuery};
use tidings_client::{Connection, NodeClient};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::node_lock::descends_from;
use crate::process::NodeProcess;

/// The name of the check in `/readyz` that fails if the cluster refuses a group of an instance.
const ADMISSION_CHECK: &str = "admission";
const READYZ_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const RUNNING_MIN: Duration = Duration::from_secs(1);
/// How long a client must run before an older instance counts as its own. That is longer than the instance of a client
/// outlasts its last request.
const UNNAMED_RUNNING_MIN: Duration = Duration::from_secs(7);

/// One condition of being ready. Ports are on 127.0.0.1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReadyCheck {
    /// The `/readyz` of a node, or of an instance in Rust, succeeds.
    Readyz { port: u16 },
    /// The cluster has a ready instance for this client of the HTTP API.
    Joined { credential: String },
    /// The port accepts a connection.
    Listens { port: u16 },
    /// A GET request succeeds.
    Get { port: u16, path: String },
    /// A command exits with 0.
    Command { words: Vec<String>, work_dir: PathBuf, env: BTreeMap<String, String> },
    /// The process has run for a second. This is for programs that show nothing else.
    Runs,
}

/// The process that was started, which may be a wrapper around the program.
#[derive(Clone, Copy, Debug)]
pub struct Started {
    pub pid: u32,
    pub at: SystemTime,
}

/// A check that has failed.
#[derive(Clone, Debug)]
pub struct NotReady {
    /// The name of the check, for people.
    pub check: String,
    pub cause: Cause,
    pub detail: String,
}

/// Why a process is not ready, as far as that decides whether to wait for it.
#[derive(Clone, Copy, Debug)]
pub enum Cause {
    /// The cluster refuses a group of this very process, so waiting does not help.
    InstanceRefused,
    /// The cluster refuses a service of a client of the HTTP API. That may concern another process with the same
    /// credential, so it is no reason to stop this one.
    ClientRefused,
    /// The process may only need more time.
    Pending,
}

/// The first check that fails. `None` means that the process is ready.
pub async fn first_failure(
    checks: &[ReadyCheck],
    process: Started,
    cluster: &NodeClient,
) -> Option<NotReady> {
    for check in checks {
        if let Err(failure) = check.run(process, cluster).await {
            return Some(failure);
        }
    }
    None
}

/// How long to wait before these checks are repeated. Only `/readyz` is known to be cheap.
pub const fn poll_interval(checks: &[ReadyCheck]) -> Duration {
    Duration::from_millis(if matches!(checks, [ReadyCheck::Readyz { .. }]) { 5 } else { 100 })
}

impl ReadyCheck {
    async fn run(&self, process: Started, cluster: &NodeClient) -> Result<(), NotReady> {
        let (name, result) = match self {
            Self::Readyz { port } => return readyz(*port).await,
            Self::Joined { credential } => {
                let result = joined(credential, process, cluster).await;
                // Most clients join sooner, and the status costs the cluster more than the list of instances.
                if result.is_err()
                    && process.has_run_for(RUNNING_MIN)
                    && let Some(detail) = refusal(credential, cluster).await
                {
                    let check = "service".to_owned();
                    return Err(NotReady { check, cause: Cause::ClientRefused, detail });
                }
                ("instance", result)
            }
            Self::Listens { port } => ("port", listens(*port).await),
            Self::Get { port, path } => ("probe", get(*port, path).await),
            Self::Command { words, work_dir, env } => {
                let mut command = Command::new(words.first().map_or("", String::as_str));
                command.args(words.iter().skip(1)).current_dir(work_dir).envs(env);
                (
                    "probe",
                    succeeds(command).await.map_err(|why| format!("`{}` {why}", words.join(" "))),
                )
            }
            Self::Runs if process.has_run_for(RUNNING_MIN) => return Ok(()),
            Self::Runs => ("process", Err("it has only just started".to_owned())),
        };
        result.map_err(|detail| pending(name, detail))
    }
}

impl Started {
    fn has_run_for(self, time: Duration) -> bool {
        self.at.elapsed().is_ok_and(|elapsed| elapsed >= time)
    }

    /// Clients that name no process share an instance. If it is older than this process, it may be the instance of a
    /// predecessor, so the process must first outlive that.
    fn owns(self, instance: &InstanceInfo) -> bool {
        if instance.pid != 0 {
            return descends_from(instance.pid, self.pid);
        }
        let opened = instance.started_at.as_ref().and_then(|text| text.parse::<Timestamp>().ok());
        opened.is_some_and(|opened| {
            SystemTime::UNIX_EPOCH + opened.as_duration().unsigned_abs() >= self.at
        }) || self.has_run_for(UNNAMED_RUNNING_MIN)
    }
}

async fn readyz(port: u16) -> Result<(), NotReady> {
    let verbose = Readyz::request(&ReadyQuery { verbose: Some(String::new()) });
    let detail = match timeout(READYZ_TIMEOUT, Connection::local(port).get(&verbose.path)).await {
        Ok(Ok(response)) if response.status == 200 => return Ok(()),
        Ok(Ok(response)) => {
            let checks = serde_json::from_slice(&response.body).map(|it: ReadinessInfo| it.checks);
            if let Some(failed) = checks.into_iter().flatten().find(|check| !check.ok) {
                let is_refused = failed.check == ADMISSION_CHECK;
                let cause = if is_refused { Cause::InstanceRefused } else { Cause::Pending };
                return Err(NotReady { check: failed.check, cause, detail: failed.detail });
            }
            format!("/readyz on port {port} answers with status {}", response.status)
        }
        Ok(Err(_)) | Err(_) => format!("/readyz on port {port} does not answer"),
    };
    Err(pending("http", detail))
}

async fn joined(credential: &str, process: Started, cluster: &NodeClient) -> Result<(), String> {
    let listed = timeout(PROBE_TIMEOUT, cluster.call(ListInstances::request())).await;
    let mut instances =
        listed.map_err(|_| "no node answers")?.map_err(|error| error.to_string())?;
    instances.retain(|instance| instance.credential == credential && process.owns(instance));
    if instances.iter().any(|instance| instance.state == InstanceState::Ready) {
        return Ok(());
    }
    let InstanceInfo { id, state, services, .. } =
        instances.pop().ok_or("it has not asked for events")?;
    Err(match (services.into_iter().find_map(|service| service.reason), state) {
        (Some(reason), _) => reason,
        (None, InstanceState::Draining) => format!("{id} is stopping"),
        (None, InstanceState::Lost) => format!("{id} has no link to the leader"),
        (None, _) => format!("{id} has not started all its services, or is catching up"),
    })
}

/// Why the service with this name cannot start, if the status of the cluster says so.
async fn refusal(service: &str, cluster: &NodeClient) -> Option<String> {
    let status = timeout(PROBE_TIMEOUT, cluster.call(ShowStatus::request())).await.ok()?.ok()?;
    let mut problems = status.problems.into_iter();
    let found = problems.find(|it| {
        it.kind == ProblemKind::CannotStart && it.base_service.as_deref() == Some(service)
    });
    found?.error
}

async fn listens(port: u16) -> Result<(), String> {
    match timeout(PROBE_TIMEOUT, TcpStream::connect((Ipv4Addr::LOCALHOST, port))).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) | Err(_) => Err(format!("nothing listens on 127.0.0.1:{port}")),
    }
}

async fn get(port: u16, path: &str) -> Result<(), String> {
    match timeout(PROBE_TIMEOUT, Connection::local(port).get(path)).await {
        Ok(Ok(response)) if (200..300).contains(&response.status) => Ok(()),
        Ok(Ok(response)) => {
            Err(format!("{path} on port {port} answers with status {}", response.status))
        }
        Ok(Err(_)) | Err(_) => Err(format!("{path} on port {port} does not answer")),
    }
}

async fn succeeds(mut command: Command) -> Result<(), String> {
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    NodeProcess::run(command, PROBE_TIMEOUT).await
}

fn pending(check: &str, detail: String) -> NotReady {
    NotReady { check: check.to_owned(), cause: Cause::Pending, detail }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrapper_owns_the_instance_of_its_child() {
        let child = std::process::id();
        let wrapper = std::os::unix::process::parent_id();
        let owns = |pid, named| {
            Started { pid, at: SystemTime::UNIX_EPOCH }
                .owns(&InstanceInfo { pid: named, ..InstanceInfo::default() })
        };
        assert_eq!(
            [owns(child, child), owns(wrapper, child), owns(child, u32::MAX)],
            [true, true, false]
        );
    }

    #[test]
    fn a_new_process_does_not_own_the_unnamed_instance_of_its_predecessor() {
        let at = SystemTime::UNIX_EPOCH + Duration::from_secs(32_472_144_001); // 2999-01-01T00:00:01Z
        let owns = |opened: &str| {
            Started { pid: 1, at }.owns(&InstanceInfo {
                started_at: Some(opened.to_owned()),
                ..InstanceInfo::default()
            })
        };
        assert_eq!(["2999-01-01T00:00:00Z", "2999-01-01T00:00:02Z"].map(owns), [false, true]);
    }
}
