//! Power failures at any time: acknowledged entries must survive, and no other entries may appear.

use proptest::prelude::*;
use tidings_types::seam::{Rng, SplitMix};

use crate::check::check;
use crate::disk::MemoryDisk;
use crate::entry::{HardState, LogEntry};
use crate::error::WriteError;
use crate::open::OpenedLog;
use crate::options::LogOptions;
use crate::support_test::{Model, events, hard_state, index, plain, start_with, write};

/// Small, so that a short test uses many segments.
fn options() -> LogOptions {
    LogOptions::small(16 << 10)
}

/// Everything that the log has acknowledged.
#[derive(Clone, Debug, Default)]
struct Acked {
    entries: Vec<LogEntry>,
    hard_state: HardState,
}

/// One run of a log with all its operations; stops at the first error.
fn run(disk: &MemoryDisk, acked: &mut Acked) -> Result<(), String> {
    let text = |error: &dyn std::error::Error| error.to_string();
    let opened = start_with(disk, options()).map_err(|error| text(&error))?;
    let OpenedLog { mut log, mut writer, checkpoint, replay, hard_state: found, .. } = opened;
    let mut model = Model::of(checkpoint.as_ref());
    for entry in replay {
        model.apply(&mut log, &entry.map_err(|error| text(&error))?);
    }
    acked.hard_state = found;
    let mut step = || -> Result<(), WriteError> {
        for batch in 0..8 {
            let first = model.applied.get() + 1;
            let entries: Vec<LogEntry> =
                (first..first + 6).map(|number| events(number, &[(1, 6), (2, 4)])).collect();
            let state = hard_state(1, first + 5);
            write(&mut log, &mut writer, entries.clone(), Some(state))?;
            acked.entries.extend(entries.clone());
            acked.hard_state = state;
            entries.iter().for_each(|entry| model.apply(&mut log, entry));
            writer.idle_mark()?;
            writer.prepare()?;
            if batch % 3 == 2 {
                // After a crash in here the checkpoint must be complete or missing.
                let written = model.checkpoint(disk, &mut log);
                let what = String::new();
                written.map_err(|source| WriteError::Io { what, source })?;
                let job = log.purge(index(model.applied.get() - 7));
                let done = writer.write(vec![job])?;
                log.persisted(&done);
                writer.prepare()?;
            }
        }
        Ok(())
    };
    step().map_err(|error| text(&error))
}

/// Restarts after a crash and compares the log with the acknowledged entries.
fn recover(disk: &MemoryDisk, acked: &Acked) {
    assert!(check(disk).diagnosis.is_sound(), "{}", check(disk).diagnosis);
    let opened = start_with(disk, options()).unwrap();
    let OpenedLog { mut log, mut writer, checkpoint, replay, hard_state: found, .. } = opened;
    assert!(acked.hard_state.commit <= found.commit);
    let mut model = Model::of(checkpoint.as_ref());
    let mut last_acked = None;
    for entry in replay {
        let entry = entry.unwrap();
        if let Some(known) = acked.entries.iter().find(|known| known.index == entry.index) {
            assert_eq!(known, &entry);
        }
        last_acked = Some(entry.index);
        model.apply(&mut log, &entry);
    }
    let last = acked.entries.last().map_or(index(0), |entry| entry.index);
    assert!(
        last <= log.last_index(),
        "{last} was acknowledged, but the log ends at {last_acked:?}"
    );
    writer.prepare().unwrap();
    // Purged events are gone; all other events keep their offset.
    let reader = log.reader();
    for (&topic, ids) in &model.ids {
        for (at, id) in ids.iter().enumerate() {
            let from = tidings_types::offset::Offset::new(at as u64);
            match reader.read_disk(topic, from, 1) {
                Ok(blocks) => {
                    let block = &blocks[0];
                    let skip = from.since(block.offset_range.first) as usize;
                    assert_eq!(block.records.events().nth(skip).unwrap().unwrap().id(), id);
                }
                Err(error) => {
                    assert!(matches!(error, crate::error::ReadError::Purged { .. }), "{error}");
                }
            }
        }
    }
}

/// For each n the disk fails after n changes during two runs, followed by a power failure. Unsynced
/// data is lost completely or partly.
#[test]
fn crash_at_every_change_loses_nothing_acknowledged() {
    let mut rng = SplitMix::new(1);
    for n_changes in 0.. {
        let disk = MemoryDisk::new();
        let mut acked = Acked::default();
        disk.fail_after(n_changes);
        let is_over = run(&disk, &mut acked).and_then(|()| run(&disk, &mut acked)).is_ok();
        let keeps_some = n_changes % 2 == 0;
        disk.crash_keeping(|_, _| keeps_some && rng.below(2) == 0);
        println!("{n_changes} changes");
        recover(&disk, &acked);
        if is_over {
            assert!(n_changes > 150, "only {n_changes} changes were tried");
            return;
        }
    }
}

#[derive(Clone, Debug)]
enum Step {
    /// Appends `n` entries of `bytes` each; replaces the last `back` entries.
    Append {
        n: u64,
        back: u64,
        bytes: usize,
    },
    Mark,
    Prepare,
    /// The next batch fails in its sync, and the process restarts.
    FailSync {
        n: u64,
        bytes: usize,
    },
    /// Power failure; `seed` decides which unsynced pages survive.
    Crash {
        seed: u64,
    },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => (1_u64..6, 0_u64..4, 1_usize..3000)
            .prop_map(|(n, back, bytes)| Step::Append { n, back, bytes }),
        1 => Just(Step::Mark),
        1 => Just(Step::Prepare),
        1 => (1_u64..6, 1_usize..3000).prop_map(|(n, bytes)| Step::FailSync { n, bytes }),
        2 => any::<u64>().prop_map(|seed| Step::Crash { seed }),
    ];
    prop::collection::vec(step, 1..40)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(if cfg!(debug_assertions) { 16 } else { 64 }))]

    /// Compares the log with a plain list. All acknowledged entries must exist after each start in
    /// their newest version, possibly followed by a prefix of an unfinished batch.
    #[test]
    fn log_equals_the_acknowledged_entries(steps in steps()) {
        let disk = MemoryDisk::new();
        let mut opened = start_with(&disk, options()).unwrap();
        let mut acked: Vec<LogEntry> = Vec::new();
        let mut unfinished: Vec<LogEntry> = Vec::new();
        let mut of_term = 1;
        for step in steps {
            let next = acked.len() as u64 + 1;
            match step {
                Step::Append { n, back, bytes } => {
                    of_term += u64::from(back > 0);
                    let first = next.saturating_sub(back).max(1);
                    let entries: Vec<LogEntry> =
                        (first..first + n).map(|number| plain(number, of_term, bytes)).collect();
                    acked.truncate(first as usize - 1);
                    acked.extend(entries.clone());
                    let OpenedLog { log, writer, .. } = &mut opened;
                    write(log, writer, entries, Some(hard_state(of_term, 0))).unwrap();
                    unfinished.clear();
                    continue;
                }
                Step::Mark => {
                    opened.writer.idle_mark().unwrap();
                    continue;
                }
                Step::Prepare => {
                    opened.writer.prepare().unwrap();
                    continue;
                }
                Step::FailSync { n, bytes } => {
                    of_term += 1;
                    let entries = (next..next + n).map(|number| plain(number, of_term, bytes));
                    unfinished = entries.collect();
                    opened.writer.prepare().unwrap();
                    disk.fail_next_sync();
                    let OpenedLog { log, writer, .. } = &mut opened;
                    write(log, writer, unfinished.clone(), None).unwrap_err();
                }
                Step::Crash { seed } => {
                    let mut rng = SplitMix::new(seed);
                    disk.crash_keeping(|_, _| rng.below(2) == 0);
                }
            }
            drop(opened);
            opened = start_with(&disk, options()).unwrap();
            let found: Vec<LogEntry> = opened.replay.by_ref().map(Result::unwrap).collect();
            prop_assert!(acked.len() <= found.len());
            prop_assert_eq!(&found[..acked.len()], &acked[..]);
            prop_assert_eq!(&found[acked.len()..], &unfinished[..found.len() - acked.len()]);
            // The start has made these entries durable, so from now on they must survive.
            acked = found.clone();
            unfinished.clear();
            opened.log.restore(found);
        }
    }
}
