//! Crash enumeration: runs one node and crashes it at every disk call.
//!
//! ```text
//!   run ──▶ the n-th disk call fails or is the last one ──▶ power failure ──▶ restart, compare
//!                                      └── sometimes again during recovery ──┘        │
//!                            restart, compare ◀── power failure ◀── run a few more steps
//! ```
//!
//! Each n is tried with several crash outcomes of unsynced data. Acknowledged data must be present
//! and unchanged after each restart.

// Each module uses only the modules above it.
mod summary;

mod subject;

mod unsynced;

mod log_model;

mod log_subject;

mod node_promises;

mod node_drive;

mod node_work;

mod node_subject;

mod archive_subject;

mod wipe_subject;

mod bit_flips;

use tidings_log::MemoryDisk;
use tidings_log::disk::{CrashOutcome, Fault, Survivors};
use tidings_types::seam::{Rng, SplitMix};

use crate::crash::archive_subject::ArchiveSubject;
use crate::crash::bit_flips::flip_bits;
use crate::crash::log_subject::LogSubject;
use crate::crash::node_subject::NodeSubject;
use crate::crash::subject::{CrashSubject, Ending, Stop};
use crate::crash::summary::guarded;
pub use crate::crash::summary::{Args, Summary};
use crate::crash::wipe_subject::WipeSubject;

/// Name and constructor of a crash subject.
type Kind = (&'static str, fn() -> Box<dyn CrashSubject>);

const KINDS: [Kind; 4] = [
    ("log", || Box::new(LogSubject::default())),
    ("node", || Box::new(NodeSubject::default())),
    ("archive", || Box::new(ArchiveSubject::default())),
    ("wipe", || Box::new(WipeSubject::default())),
];

/// The fault that is injected at a disk call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// A power failure, with this outcome for unsynced data.
    PowerCut(CrashOutcome),
    /// The call fails once. The power fails after the run.
    FailsOnce(CrashOutcome),
    /// The call fails once. The process then restarts with the same page cache, and the power fails
    /// after that.
    FailsOnceThenRestart,
}

fn ends(seed: u64) -> [End; 9] {
    let outcome = |bytes, names| CrashOutcome { bytes, names, seed };
    [
        End::PowerCut(CrashOutcome::NOTHING),
        End::PowerCut(CrashOutcome::ALL),
        End::PowerCut(outcome(Survivors::Nothing, Survivors::All)),
        End::PowerCut(outcome(Survivors::All, Survivors::Nothing)),
        End::PowerCut(outcome(Survivors::Some, Survivors::Some)),
        End::PowerCut(outcome(Survivors::Torn, Survivors::Some)),
        End::FailsOnce(CrashOutcome::NOTHING),
        End::FailsOnce(outcome(Survivors::Torn, Survivors::Some)),
        End::FailsOnceThenRestart,
    ]
}

/// Runs the whole enumeration.
pub fn run(args: Args) -> Summary {
    let mut summary = Summary::default();
    for (name, make) in KINDS {
        enumerate(name, make, args, &mut summary);
    }
    for (name, make) in KINDS {
        for ending in [Ending::Closed, Ending::Idle] {
            flip_bits(name, make, ending, args, &mut summary);
        }
    }
    summary
}

fn enumerate(name: &str, make: fn() -> Box<dyn CrashSubject>, args: Args, summary: &mut Summary) {
    let disk = MemoryDisk::new();
    let result = guarded(|| make().run(&disk, Ending::Closed).map_err(Stop::into_text));
    summary.note(format!("{name}, undisturbed"), result);
    let n_calls = disk.n_changes();
    let before = summary.n_runs;
    for at in (0..n_calls).step_by(args.every.max(1) as usize) {
        summary.n_points += 1;
        for (way, end) in ends(args.seed ^ at.rotate_left(20)).into_iter().enumerate() {
            let seed = args.seed ^ at << 8 ^ way as u64;
            summary.n_runs += 1;
            let result = guarded(|| point(&mut *make(), at, end, SplitMix::new(seed)));
            summary.note(format!("{name}, call {at}, {end:?}, seed {seed}"), result);
        }
    }
    let n_runs = summary.n_runs - before;
    summary.lines.push(format!("{name}: {n_calls} disk calls per run, {n_runs} runs"));
}

/// One run with a fault at one disk call.
fn point(
    subject: &mut dyn CrashSubject,
    at: u64,
    end: End,
    mut rng: SplitMix,
) -> Result<(), String> {
    let disk = MemoryDisk::new();
    match end {
        End::PowerCut(_) => disk.fail_after_torn(at, rng.next_u64() >> 32),
        End::FailsOnce(_) | End::FailsOnceThenRestart => {
            disk.plan(Fault::on_change().after(at).having_written(rng.below(3) * 700));
        }
    }
    allow_disk_error(subject.run(&disk, Ending::Closed))?;
    disk.heal();
    match end {
        End::PowerCut(outcome) | End::FailsOnce(outcome) => disk.crash_as(outcome),
        End::FailsOnceThenRestart => {
            disk.end_process();
            must_succeed(subject.restart(&disk))?;
            disk.crash();
        }
    }
    if rng.below(2) == 0 {
        // The power fails again during the recovery.
        disk.fail_after_torn(rng.below(16), rng.next_u64() >> 32);
        allow_disk_error(subject.restart(&disk))?;
        disk.crash_as(CrashOutcome {
            bytes: Survivors::Torn,
            names: Survivors::Some,
            seed: rng.next_u64(),
        });
    }
    for survivors in [Survivors::Nothing, Survivors::Some, Survivors::Nothing] {
        must_succeed(subject.restart(&disk))?;
        disk.crash_as(CrashOutcome { bytes: survivors, names: survivors, seed: rng.next_u64() });
    }
    must_succeed(subject.restart(&disk))
}

/// Accepts a stop for a disk error. A run with a planned disk fault may stop because of it, and for no other reason.
fn allow_disk_error(result: Result<(), Stop>) -> Result<(), String> {
    match result {
        Ok(()) | Err(Stop::Disk(_)) => Ok(()),
        Err(stop) => Err(stop.into_text()),
    }
}

fn must_succeed(result: Result<(), Stop>) -> Result<(), String> {
    result.map_err(Stop::into_text)
}

#[cfg(test)]
mod slow {
    use super::*;

    /// No acknowledged data may be lost, whichever disk call is the last one. This test tries some
    /// calls; the command `crash` tries all of them.
    #[test]
    #[ignore = "slow"]
    fn crash_at_every_call_loses_nothing_acknowledged() {
        let summary = run(Args { every: 47, ..Args::default() });
        println!("{summary}");
        assert!(summary.is_clean(), "{summary}");
        assert!(summary.n_points > 15 && summary.n_flips > 20, "{summary}");
    }
}
