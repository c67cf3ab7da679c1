//! Faults and their schedule, chosen by the seed or given by a test.

use crate::rng::SimRng;

const MS: u64 = 1_000;
const SECOND: u64 = 1_000 * MS;
/// The share of clusters whose disks rot.
const BIT_ROT_PERCENT: u64 = 25;

/// Which nodes a fault hits. The nodes are chosen when the fault happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultTarget {
    /// Any running node.
    Any,
    /// The leader, or any running node if there is none.
    Leader,
    /// A follower, or any running node if there is none.
    Follower,
    /// A majority of the replicas.
    Majority,
    /// Every node.
    All,
    /// One machine of instances.
    Instance,
    /// All machines of instances.
    Instances,
    /// The node with this index.
    Node(usize),
}

/// Form of a network partition. The nodes are chosen when it happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cut {
    /// A node is cut off from all other nodes, in both directions.
    Alone(FaultTarget),
    /// A node receives nothing.
    Deaf(FaultTarget),
    /// Nothing that a node sends arrives.
    Mute(FaultTarget),
    /// Two nodes, one of them the leader, are cut off from each other. The other nodes reach both.
    Bridge,
    /// Messages from one node to another are lost.
    OneWay,
    /// The nodes are split into two parts.
    Split,
}

/// A fault. Times are in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Kills the process, like SIGKILL. Written data stays in the page cache. It restarts after
    /// this time.
    Kill(FaultTarget, u64),
    /// Restarts the process for an update, like SIGTERM: it drains, hands over, and starts again after
    /// this time.
    Restart(FaultTarget, u64),
    /// Power failure: some or all unsynced data is lost. The node restarts after this time.
    Power(FaultTarget, u64),
    /// Suspends the process for this time.
    Suspend(FaultTarget, u64),
    /// Changes the wall clock by this number of milliseconds.
    Jump(FaultTarget, i64),
    /// Partitions the network for this time.
    Cut(Cut, u64),
    /// Partitions and heals the network several times. This is the average length of one partition.
    Flap(Cut, u64),
    /// Slows the disk down for the first time, by the second time per write.
    Slow(FaultTarget, u64, u64),
    /// Slows disks down until the faults end, by this time per write. It must be the only fault of its run, because
    /// the leaders are checked.
    StaysSlow(FaultTarget, u64),
    /// Leaves little or no free disk space for this time.
    Full(FaultTarget, u64),
    /// The next fdatasync fails.
    SyncFails(FaultTarget, u64),
    /// Destroys a replica's disk permanently. A new node with a new id replaces it.
    Replace(FaultTarget),
    /// Adds a replica.
    Grow,
    /// Removes a replica.
    Shrink(FaultTarget),
    /// The next write fails.
    WriteFails(FaultTarget, u64),
    /// Power failure, after which a bit in the log is flipped. The node restarts after this time.
    Flip(FaultTarget, u64),
    /// One follower is cut off. Right after another follower has acknowledged events, a bit of its
    /// log is flipped, and the leader with the only good copy is cut off.
    FlipAfterAck,
    /// Corrupts, cuts or loses an archive file of each target, in different topics.
    CorruptArchive(FaultTarget),
    /// Corrupts the files of all nodes, in different data. This share of the nodes, in percent, loses its power before
    /// that, and restarts within this time.
    BitRot(u64, u64),
    /// Revokes the credential of one machine of instances, and creates it again after this time.
    Revoke(u64),
    /// Takes a group out of the permissions of one machine of instances, for this time.
    Withdraw(u64),
    /// Copies the disk, like a backup.
    Copy(FaultTarget),
    /// Power failure, after which the disk is replaced by its last copy or by an empty one.
    RollBack(FaultTarget, u64),
    /// Power failure of all nodes, after which these disks are replaced by their last copies. Each
    /// node restarts within this time.
    Restore(FaultTarget, u64),
    /// As `Restore` of all followers, but the leader keeps running, and so remembers what they have acknowledged.
    RestoreFollowers(u64),
}

impl Fault {
    /// Description for the trace and the history.
    pub(crate) fn text(&self) -> String {
        format!("{self:?}")
    }
}

/// Creates a random schedule for `load_us`. Each run uses only some kinds of faults, so that runs
/// differ in their combinations.
pub(crate) fn schedule(
    rng: &mut SimRng,
    n_stores: usize,
    n_instances: usize,
    load_us: u64,
) -> Vec<(u64, Fault)> {
    if rng.percent(5) {
        return Vec::new();
    }
    let kinds: Vec<u64> = (0..N_KINDS).filter(|_| rng.percent(35)).collect();
    let n_faults = rng.between(2, 9);
    let mut faults = Vec::new();
    for _ in 0..n_faults {
        let Some(kind) = rng.pick(&kinds) else { break };
        let at = rng.between(SECOND, load_us.saturating_sub(SECOND));
        if let Some(fault) = fault(kind, rng, n_stores) {
            faults.push((at, fault));
        }
    }
    for _ in 0..if n_instances > 0 { rng.below(4) } else { 0 } {
        let at = rng.between(SECOND, load_us - SECOND);
        faults.extend(instance_fault(rng).map(|fault| (at, fault)));
    }
    // Membership changes are rare, because an operator makes one at a time.
    if n_stores > 1 && rng.percent(30) {
        let target =
            rng.pick(&[FaultTarget::Leader, FaultTarget::Follower]).unwrap_or(FaultTarget::Any);
        let changes = [Fault::Replace(target), Fault::Replace(target), Fault::Grow];
        let at = rng.between(SECOND, load_us / 2);
        faults.extend(rng.pick(&changes).map(|fault| (at, fault)));
        if n_stores > 3 && rng.percent(30) {
            faults.push((at + 5 * SECOND, Fault::Shrink(FaultTarget::Follower)));
        }
    }
    if n_stores == 3 && rng.percent(15) {
        faults.push((rng.between(3 * SECOND, load_us - 5 * SECOND), Fault::FlipAfterAck));
    }
    let mut bit_rot_rng = rng.aside();
    if n_stores > 1 && bit_rot_rng.percent(BIT_ROT_PERCENT) {
        let stopped_percent = bit_rot_rng.pick(&[0, 50, 100, 100]).unwrap_or_default();
        let bit_rot = Fault::BitRot(stopped_percent, bit_rot_rng.between(50 * MS, 2 * SECOND));
        faults.push((bit_rot_rng.between(3 * SECOND, load_us - SECOND), bit_rot));
    }
    if n_stores == 1 && rng.percent(20) {
        faults.push((rng.between(SECOND, load_us / 2), Fault::Grow));
    }
    // The corruption comes just before other faults, so that these hit its repair.
    if n_stores > 1 && faults.len() % 3 == 0 {
        let times: Vec<_> = faults.iter().map(|&(at, _)| at.saturating_sub(20 * MS)).collect();
        faults.extend(times.into_iter().map(|at| (at, Fault::CorruptArchive(FaultTarget::All))));
    }
    faults.sort_by_key(|(at, _)| *at);
    faults
}

/// One disk is restored from a copy. The other nodes must be reachable when it starts, because one
/// of them may be the only node with an event. So there are no other faults.
pub(crate) fn one_rollback(rng: &mut SimRng, load_us: u64) -> Vec<(u64, Fault)> {
    let target =
        rng.pick(&[FaultTarget::Leader, FaultTarget::Follower]).unwrap_or(FaultTarget::Any);
    let copied = rng.between(3 * SECOND, load_us / 2);
    let rollback = if rng.percent(50) {
        Fault::RollBack(target, rng.between(30 * MS, 2 * SECOND))
    } else {
        Fault::Restore(target, 50 * MS)
    };
    vec![(copied, Fault::Copy(FaultTarget::All)), (rng.between(copied, load_us - SECOND), rollback)]
}

/// One disk, or each disk, stays slow. A single disk may also hang.
pub(crate) fn slow_disks(rng: &mut SimRng) -> Vec<(u64, Fault)> {
    let by_us = rng.between(150, 450) * MS;
    let faults = [
        Fault::StaysSlow(FaultTarget::Leader, by_us),
        Fault::StaysSlow(FaultTarget::Follower, by_us),
        Fault::StaysSlow(FaultTarget::Follower, 15 * SECOND),
        Fault::StaysSlow(FaultTarget::All, by_us),
        Fault::StaysSlow(FaultTarget::All, 2 * by_us),
    ];
    let at = rng.between(4 * SECOND, 6 * SECOND);
    rng.pick(&faults).map(|fault| (at, fault)).into_iter().collect()
}

/// Adds the restore of most or all disks, from copies of different times. Faults that lose further
/// disks or change the membership are left out.
pub(crate) fn with_majority_rollback(
    mut faults: Vec<(u64, Fault)>,
    rng: &mut SimRng,
    load_us: u64,
) -> Vec<(u64, Fault)> {
    faults.retain(|(_, fault)| {
        !matches!(
            fault,
            Fault::Flip(..)
                | Fault::FlipAfterAck
                | Fault::CorruptArchive(_)
                | Fault::BitRot(..)
                | Fault::Replace(_)
                | Fault::Grow
                | Fault::Shrink(_)
        )
    });
    let copied = rng.between(3 * SECOND, load_us / 2);
    let restored = rng.between(copied, load_us - SECOND);
    let down_us = rng.between(50 * MS, 8 * SECOND);
    let restore = match rng.below(100) {
        0..55 => Fault::Restore(FaultTarget::Majority, down_us),
        55..80 => Fault::Restore(FaultTarget::All, down_us),
        _ => Fault::RestoreFollowers(down_us),
    };
    faults.extend([
        (copied, Fault::Copy(FaultTarget::All)),
        (rng.between(copied, restored), Fault::Copy(FaultTarget::Any)),
        (restored, restore),
    ]);
    faults.sort_by_key(|(at, _)| *at);
    faults
}

fn instance_fault(rng: &mut SimRng) -> Option<Fault> {
    let one = FaultTarget::Instance;
    let for_us = rng.between(50 * MS, 4 * SECOND);
    rng.pick(&[
        Fault::Kill(one, for_us),
        Fault::Power(one, for_us),
        Fault::Suspend(one, for_us),
        Fault::Cut(Cut::Alone(one), for_us),
        Fault::Cut(Cut::Deaf(one), for_us),
        Fault::Restart(one, for_us),
        // The services are scaled to zero, and up again.
        Fault::Restart(FaultTarget::Instances, for_us),
        Fault::Revoke(for_us),
        Fault::Withdraw(for_us),
    ])
}

const N_KINDS: u64 = 16;

fn fault(kind: u64, rng: &mut SimRng, n_stores: usize) -> Option<Fault> {
    let target = rng.pick(&[
        FaultTarget::Any,
        FaultTarget::Any,
        FaultTarget::Leader,
        FaultTarget::Follower,
    ])?;
    let down_us = rng.pick(&[50 * MS, 300 * MS, SECOND, 3 * SECOND])?;
    let down = down_us + rng.below(down_us);
    let cut = {
        let target = rng.pick(&[FaultTarget::Leader, FaultTarget::Leader, FaultTarget::Any])?;
        rng.pick(&[
            Cut::Alone(target),
            Cut::Deaf(target),
            Cut::Mute(target),
            Cut::Bridge,
            Cut::OneWay,
            Cut::Split,
        ])?
    };
    Some(match kind {
        0 => Fault::Kill(target, down),
        1 => Fault::Kill(FaultTarget::Leader, 30 * MS),
        2 => Fault::Power(target, down),
        3 => Fault::Power(FaultTarget::Majority, down),
        4 => Fault::Power(FaultTarget::All, down),
        5 => Fault::Kill(FaultTarget::All, down),
        6 => Fault::Suspend(
            target,
            rng.pick(&[300 * MS, 900 * MS, 1_050 * MS, 2 * SECOND, 5 * SECOND])?,
        ),
        7 => Fault::Jump(target, rng.pick(&[3_600_000, -3_600_000, 500, -500])?),
        8 if n_stores > 1 => Fault::Cut(cut, 300 * MS + rng.below(4 * SECOND)),
        9 if n_stores > 1 => Fault::Flap(cut, 200 * MS + rng.below(800 * MS)),
        10 => Fault::Slow(target, SECOND + rng.below(4 * SECOND), rng.between(20, 300) * MS),
        11 => Fault::Slow(target, 200 * MS, 5 * SECOND),
        12 => Fault::Full(target, SECOND + rng.below(4 * SECOND)),
        13 if rng.percent(50) => Fault::SyncFails(target, down),
        13 => Fault::WriteFails(target, down),
        14 => Fault::Restart(target, down),
        15 if n_stores > 1 => Fault::Flip(target, down),
        _ => return None,
    })
}
