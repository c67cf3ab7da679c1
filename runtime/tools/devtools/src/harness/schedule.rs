//! The schedule of faults, decided by the seed alone.
//!
//! With real processes a seed repeats the schedule, but not the timing inside the node.

use std::time::Duration;

use clap::ValueEnum;
use tidings_types::seam::{Rng, SplitMix};

/// The end of the load in which no fault starts. No fault starts this shortly before the end of the load, because it
/// needs load to show anything.
const LAST_BEFORE_END: Duration = Duration::from_millis(300);
const SUSPENSION_MIN: Duration = Duration::from_millis(20);
const SUSPENSION_MAX: Duration = Duration::from_millis(1_500);
/// Longest time that a killed node of a cluster stays down.
const DOWN_MAX: Duration = Duration::from_secs(3);
/// Longest time from a process start to a kill during the start.
const START_MAX: Duration = Duration::from_millis(60);
const PARTITION_MIN: Duration = Duration::from_millis(200);
/// The longest partition, which outlasts leases and elections, even with relaxed timeouts.
const PARTITION_MAX: Duration = Duration::from_secs(8);
const DELAY_MIN: Duration = Duration::from_millis(10);
/// The longest delay of a link. A round trip can then take longer than a lease.
const DELAY_MAX: Duration = Duration::from_millis(400);
/// The longest fault of the database, which outlasts all attempts of an event, and many restarts of a worker.
const DATABASE_FAULT_MAX: Duration = Duration::from_secs(5);

/// A fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL, and a restart after this time.
    Kill { down: Duration },
    /// SIGKILL to all nodes and instances at once, and an immediate restart.
    KillAll,
    /// SIGKILL to all instances at once, and a restart after this time.
    KillAllInstances { down: Duration },
    /// SIGKILL to each dependency of the project in turn, and a restart after this time.
    KillDependency { turn: usize, down: Duration },
    /// SIGKILL immediately after the next acknowledgement, and a restart after this time.
    KillAfterAck { down: Duration },
    /// SIGKILL, restart, and another SIGKILL this long after the process started.
    KillInStart { after: Duration },
    /// SIGSTOP, and SIGCONT after this time.
    Suspend { lasts: Duration },
    /// SIGSTOP, and SIGKILL after this time.
    KillSuspended { lasts: Duration },
    /// SIGTERM, and a restart after this time, as for an update.
    Restart { down: Duration },
    /// The next node joins the cluster.
    Join,
    /// SIGKILL, and the data is lost. The next node joins and takes over the vote.
    Replace,
    /// The links of the victim are disturbed for this time.
    Partition { kind: Partition, lasts: Duration },
    /// A service gets another number of instances. The choice decides the service and the number.
    Scale { choice: u64 },
    /// The next instance gets the new version of its program.
    Deploy,
    /// SIGTERM, and a start of the newer release.
    Upgrade,
    /// SIGTERM, and a start of the release with which the run has begun.
    RollBack,
    /// The canaries start beside the instances of their services.
    StartCanaries,
    /// The canaries stop for good.
    WithdrawCanaries,
    /// Each call to the database fails in one process, which the choice decides.
    Break { choice: u64, lasts: Duration },
    /// The database is down for all processes: handlers and constructors fail.
    Outage { lasts: Duration },
    /// The nodes of a plain cluster restart as cell 1, one after the other. Then the other cells start.
    Grow,
}

/// How the links of a process are disturbed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Partition {
    /// All its links are cut.
    AllLinks,
    /// Its link to the leader is cut. The leader itself loses its link to one other process.
    OneLink,
    /// It hears all other processes, and they do not hear it.
    Outgoing,
    /// All other processes hear it, and it does not hear them.
    Incoming,
    /// All its links are delayed by this time, in each direction.
    Delay(Duration),
}

/// A fault and its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScheduledFault {
    /// The time since the start of the load.
    pub at: Duration,
    pub fault: Fault,
    pub victim: Victim,
}

/// The node or instance that a fault is for. The number chooses among several.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    Leader,
    Follower(u64),
    Node(u64),
    Instance(u64),
    /// A node or, as often, an instance.
    Any(u64),
    /// Each node and instance in turn.
    Turn(u64),
}

/// Which processes are killed, suspended and cut off.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Role {
    Leader,
    Follower,
    Node,
    Instance,
    #[default]
    Any,
}

/// The faults that a schedule must contain. An interval of zero disables its faults.
#[derive(Clone, Copy, Debug)]
pub struct Faults {
    pub n_nodes: u16,
    pub kill_interval: Duration,
    pub kill_all_interval: Duration,
    pub kill_dependency_interval: Duration,
    pub suspension_interval: Duration,
    /// How long each suspension lasts; varied if it is zero.
    pub suspension: Duration,
    pub restart_interval: Duration,
    /// How long a node stays down when it is restarted.
    pub restart_down: Duration,
    pub replace_interval: Duration,
    /// Number of nodes that join, after a quarter of the load.
    pub n_joining: u16,
    pub partition_interval: Duration,
    pub scale_interval: Duration,
    pub break_interval: Duration,
    pub outage_interval: Duration,
    /// Number of instances that get a new version, one at a time, in the second third of the load.
    pub n_deployed: u32,
    /// Whether canaries run during the second third of the load.
    pub has_canaries: bool,
    pub role: Role,
}

/// All faults for a load of this duration, in order.
pub fn plan(seed: u64, wall: Duration, faults: Faults) -> Vec<ScheduledFault> {
    let Faults { n_nodes, kill_interval, kill_all_interval, suspension_interval, role, .. } =
        faults;
    let mut rng = SplitMix::new(seed);
    let mut planned = Vec::new();
    for at in moments(&mut rng, wall, kill_interval) {
        // A lone node is needed at once. In a cluster, the other nodes continue meanwhile.
        let is_needed = n_nodes == 1 && role != Role::Instance;
        let down_max = if is_needed { Duration::ZERO } else { DOWN_MAX.min(kill_interval / 4) };
        let down = between(&mut rng, Duration::ZERO, down_max);
        let fault = match rng.below(10) {
            0..=4 => Fault::Kill { down },
            5..=7 => Fault::KillAfterAck { down },
            _ => Fault::KillInStart { after: between(&mut rng, Duration::ZERO, START_MAX) },
        };
        planned.push(ScheduledFault { at, fault, victim: victim(&mut rng, role) });
    }
    // Even a short run must include a failover.
    if role == Role::Any
        && n_nodes > 1
        && let Some(first_kill) = planned.first_mut()
    {
        first_kill.victim = Victim::Leader;
    }
    for at in moments(&mut rng, wall, kill_all_interval) {
        let fault = match role {
            Role::Instance => Fault::KillAllInstances { down: DOWN_MAX.min(kill_all_interval / 2) },
            _ => Fault::KillAll,
        };
        planned.push(ScheduledFault { at, fault, victim: Victim::Any(0) });
    }
    for at in moments(&mut rng, wall, suspension_interval) {
        if !faults.suspension.is_zero() {
            let fault = Fault::Suspend { lasts: faults.suspension };
            let victim = victim(&mut rng, role);
            planned.push(ScheduledFault { at, fault, victim });
            continue;
        }
        let longest = SUSPENSION_MAX.min(suspension_interval.max(SUSPENSION_MIN));
        let lasts = between(&mut rng, SUSPENSION_MIN, longest);
        let fault = if rng.below(5) == 0 {
            Fault::KillSuspended { lasts }
        } else {
            Fault::Suspend { lasts }
        };
        planned.push(ScheduledFault { at, fault, victim: victim(&mut rng, role) });
    }
    planned.extend(changes(&mut rng, wall, faults));
    for at in moments(&mut rng, wall, faults.partition_interval) {
        let fault = partition(&mut rng, faults.partition_interval);
        planned.push(ScheduledFault { at, fault, victim: victim(&mut rng, role) });
    }
    let broken = |choice, lasts| Fault::Break { choice, lasts };
    planned.extend(of_database(&mut rng, wall, faults.break_interval, broken));
    planned.extend(of_database(&mut rng, wall, faults.outage_interval, |_, lasts| Fault::Outage {
        lasts,
    }));
    for (turn, at) in
        moments(&mut rng, wall, faults.kill_dependency_interval).into_iter().enumerate()
    {
        let down = between(&mut rng, Duration::ZERO, faults.kill_dependency_interval / 4);
        let fault = Fault::KillDependency { turn, down };
        planned.push(ScheduledFault { at, fault, victim: Victim::Any(0) });
    }
    planned.sort_by_key(|planned| planned.at);
    planned
}

/// An upgrade that is rolled back before its last node, and then a whole upgrade. So a newer instance meets older
/// nodes, and older instances meet the upgraded cluster. It ends after three quarters of the load.
pub fn upgrade(wall: Duration, n_nodes: u16, n_instances: u16) -> Vec<ScheduledFault> {
    let nodes = |n: u16| (0..n.into()).map(Victim::Node);
    let instances = |n: u16| (0..n.into()).map(Victim::Instance);
    let tried = instances(n_instances.min(1)).chain(nodes(n_nodes - 1));
    let mut steps: Vec<_> = tried.clone().map(|it| (Fault::Upgrade, it)).collect();
    steps.extend(tried.rev().map(|it| (Fault::RollBack, it)));
    steps.extend(nodes(n_nodes).chain(instances(n_instances)).map(|it| (Fault::Upgrade, it)));
    let interval = wall * 3 / 4 / steps.len() as u32;
    let numbered = steps.into_iter().zip(1..);
    numbered
        .map(|((fault, victim), step)| ScheduledFault { at: interval * step, fault, victim })
        .collect()
}

/// Faults of the database, which end within the load. `fault` gets a random number and a duration.
fn of_database(
    rng: &mut SplitMix,
    wall: Duration,
    interval: Duration,
    fault: fn(u64, Duration) -> Fault,
) -> Vec<ScheduledFault> {
    let lasts = DATABASE_FAULT_MAX.min(interval / 2);
    let victim = Victim::Any(0);
    let moments = moments(rng, wall.saturating_sub(lasts), interval).into_iter();
    moments.map(|at| ScheduledFault { at, fault: fault(rng.next_u64(), lasts), victim }).collect()
}

/// The changes that an operator makes.
fn changes(rng: &mut SplitMix, wall: Duration, faults: Faults) -> Vec<ScheduledFault> {
    let mut planned = Vec::new();
    for (at, turn) in moments(rng, wall, faults.restart_interval).into_iter().zip(0..) {
        let fault = Fault::Restart { down: faults.restart_down };
        let victim = match faults.role {
            Role::Node => Victim::Node(turn),
            Role::Instance => Victim::Instance(turn),
            _ => Victim::Turn(turn),
        };
        planned.push(ScheduledFault { at, fault, victim });
    }
    for at in moments(rng, wall, faults.replace_interval) {
        let role = if matches!(faults.role, Role::Any | Role::Instance) {
            Role::Node
        } else {
            faults.role
        };
        planned.push(ScheduledFault { at, fault: Fault::Replace, victim: victim(rng, role) });
    }
    for _ in 0..faults.n_joining {
        let at = wall / 4;
        let victim = Victim::Any(0);
        planned.push(ScheduledFault { at, fault: Fault::Join, victim });
    }
    for at in moments(rng, wall, faults.scale_interval) {
        let fault = Fault::Scale { choice: rng.next_u64() };
        planned.push(ScheduledFault { at, fault, victim: Victim::Any(0) });
    }
    if faults.has_canaries {
        for (at, fault) in
            [(wall / 3, Fault::StartCanaries), (wall * 2 / 3, Fault::WithdrawCanaries)]
        {
            planned.push(ScheduledFault { at, fault, victim: Victim::Any(0) });
        }
    }
    for step in 0..faults.n_deployed {
        let at = (wall + wall * step / faults.n_deployed) / 3;
        planned.push(ScheduledFault { at, fault: Fault::Deploy, victim: Victim::Any(0) });
    }
    planned
}

fn partition(rng: &mut SplitMix, interval: Duration) -> Fault {
    let kind = match rng.below(8) {
        0..=2 => Partition::AllLinks,
        3 => Partition::OneLink,
        4 => Partition::Outgoing,
        5 => Partition::Incoming,
        _ => Partition::Delay(between(rng, DELAY_MIN, DELAY_MAX)),
    };
    Fault::Partition { kind, lasts: between(rng, PARTITION_MIN, PARTITION_MAX.min(interval / 2)) }
}

fn victim(rng: &mut SplitMix, role: Role) -> Victim {
    let number = rng.next_u64();
    match role {
        Role::Leader => Victim::Leader,
        Role::Follower => Victim::Follower(number),
        Role::Node => Victim::Node(number),
        Role::Instance => Victim::Instance(number),
        Role::Any => Victim::Any(number),
    }
}

/// Times that are `interval` apart, varied by 30 %.
fn moments(rng: &mut SplitMix, wall: Duration, interval: Duration) -> Vec<Duration> {
    let mut moments = Vec::new();
    if interval.is_zero() {
        return moments;
    }
    let end = wall.saturating_sub(LAST_BEFORE_END);
    let mut at = Duration::ZERO;
    loop {
        at += between(rng, interval.mul_f64(0.7), interval.mul_f64(1.3));
        if at >= end {
            return moments;
        }
        moments.push(at);
    }
}

fn between(rng: &mut SplitMix, min: Duration, max: Duration) -> Duration {
    let span_us = u64::try_from(max.saturating_sub(min).as_micros()).unwrap_or(u64::MAX - 1);
    min + Duration::from_micros(rng.below(span_us + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const NONE: Faults = Faults {
        n_nodes: 1,
        kill_interval: Duration::ZERO,
        kill_all_interval: Duration::ZERO,
        kill_dependency_interval: Duration::ZERO,
        suspension_interval: Duration::ZERO,
        suspension: Duration::ZERO,
        restart_interval: Duration::ZERO,
        restart_down: Duration::ZERO,
        replace_interval: Duration::ZERO,
        n_joining: 0,
        partition_interval: Duration::ZERO,
        scale_interval: Duration::ZERO,
        break_interval: Duration::ZERO,
        outage_interval: Duration::ZERO,
        n_deployed: 0,
        has_canaries: false,
        role: Role::Any,
    };
    const MANY: Faults = Faults {
        kill_interval: Duration::from_secs(3),
        suspension_interval: Duration::from_secs(5),
        ..NONE
    };

    /// The command that a run prints repeats its schedule.
    #[test]
    fn one_seed_is_one_schedule() {
        let of = |seed| plan(seed, 120 * SECOND, MANY);
        assert_eq!(of(8_123), of(8_123));
        assert_ne!(of(8_123), of(8_124));
    }

    /// For many seeds, all requested kinds of faults occur, within the load and in order.
    #[test]
    fn schedules_hold_what_was_asked_for() {
        let mut n_kills_in_suspension = 0;
        let down = Duration::ZERO;
        for seed in 0..200 {
            let planned = plan(seed, 120 * SECOND, MANY);
            assert!(planned.is_sorted_by_key(|planned| planned.at));
            assert!(planned.iter().all(|planned| planned.at < 120 * SECOND));
            let is_suspension =
                |fault| matches!(fault, Fault::Suspend { .. } | Fault::KillSuspended { .. });
            let is_in_suspension = |fault| matches!(fault, Fault::KillSuspended { .. });
            n_kills_in_suspension +=
                planned.iter().filter(|planned| is_in_suspension(planned.fault)).count();
            let n_suspensions =
                planned.iter().filter(|planned| is_suspension(planned.fault)).count();
            assert!((18..=33).contains(&n_suspensions), "{n_suspensions}");
            assert!((32..=55).contains(&(planned.len() - n_suspensions)), "{}", planned.len());
            for fault in [Fault::Kill { down }, Fault::KillAfterAck { down }] {
                assert!(
                    planned.iter().any(|planned| planned.fault == fault),
                    "seed {seed}: {fault:?}"
                );
            }
        }
        assert!((700..1_300).contains(&n_kills_in_suspension), "{n_kills_in_suspension}");
    }

    /// Both versions run side by side for a while, so that other faults hit a mixed group.
    #[test]
    fn a_deploy_is_spread_over_the_second_third() {
        let planned = plan(1, 90 * SECOND, Faults { n_deployed: 3, ..NONE });
        let steps: Vec<_> = planned.iter().map(|it| (it.fault, it.at.as_secs())).collect();
        assert_eq!(steps, [30, 40, 50].map(|at| (Fault::Deploy, at)));
    }

    #[test]
    fn the_first_kill_in_a_cluster_hits_the_leader() {
        let faults = Faults { n_nodes: 3, kill_interval: 10 * SECOND, ..NONE };
        assert_eq!(plan(1, 30 * SECOND, faults)[0].victim, Victim::Leader);
    }

    #[test]
    fn nothing_is_planned_unasked() {
        assert_eq!(plan(1, 60 * SECOND, NONE), []);
        let often = Faults { kill_interval: SECOND, suspension_interval: SECOND, ..NONE };
        assert_eq!(plan(1, SECOND / 2, often), []);
    }

    #[test]
    fn faults_are_for_the_nodes_that_were_asked_for() {
        let faults = Faults { n_nodes: 3, kill_all_interval: 6 * SECOND, ..MANY };
        let planned = plan(1, 120 * SECOND, Faults { role: Role::Leader, ..faults });
        let n_all = planned.iter().filter(|planned| planned.fault == Fault::KillAll).count();
        assert!((15..=28).contains(&n_all), "{n_all}");
        let n_leader = planned.iter().filter(|planned| planned.victim == Victim::Leader).count();
        assert_eq!(n_leader, planned.len() - n_all);
    }
}
