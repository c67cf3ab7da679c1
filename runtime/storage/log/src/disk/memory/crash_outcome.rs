//! Which unsynced data survives a power failure.

use tidings_types::seam::{Rng, SplitMix};

use super::pages::{CrashPolicy, PAGE, Page, ZEROS};

/// The size of a sector, which a disk writes completely or not at all. Writes are also torn at any byte, to be on the
/// safe side.
const SECTOR: usize = 512;
const SECTORS: usize = PAGE / SECTOR;

/// How much of the unsynced data survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Survivors {
    /// Nothing.
    Nothing,
    /// Everything, because the disk was quick.
    All,
    /// Each page, or each change of a folder, survives at random.
    Some,
    /// As `Some`, but a page may also be torn: at any byte, or into any of its sectors.
    Torn,
}

/// Decides which unsynced data survives a crash. The same outcome has the same effect on the same
/// disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CrashOutcome {
    /// The survivors among bytes that were written and not synced, and among changes of length.
    pub bytes: Survivors,
    /// The survivors among files that were created, renamed or removed without a sync of their
    /// folder. Each change is decided separately.
    pub names: Survivors,
    /// The seed of the random decisions.
    pub seed: u64,
}

impl CrashOutcome {
    /// Only durable data survives.
    pub const NOTHING: Self =
        Self { bytes: Survivors::Nothing, names: Survivors::Nothing, seed: 0 };
    /// Everything stays, as when only the process crashes.
    pub const ALL: Self = Self { bytes: Survivors::All, names: Survivors::All, seed: 0 };
}

/// The part of one page that survives.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PageSurvival {
    Nothing,
    All,
    /// This many bytes from the start of the page.
    Bytes(usize),
    /// One bit for each sector.
    Sectors(u8),
}

/// Decides at random which data survives.
pub(super) struct RandomPolicy {
    outcome: CrashOutcome,
    rng: SplitMix,
}

impl RandomPolicy {
    pub(super) fn new(outcome: CrashOutcome) -> Self {
        Self { outcome, rng: SplitMix::new(outcome.seed) }
    }

    fn toss(&mut self, survivors: Survivors) -> bool {
        match survivors {
            Survivors::Nothing => false,
            Survivors::All => true,
            Survivors::Some | Survivors::Torn => self.rng.below(2) == 0,
        }
    }

    fn survival(&mut self) -> PageSurvival {
        if self.outcome.bytes == Survivors::Torn && self.rng.below(2) == 0 {
            return match self.rng.below(2) {
                0 => PageSurvival::Bytes(self.rng.below(PAGE as u64 + 1) as usize),
                _ => PageSurvival::Sectors(self.rng.below(1 << SECTORS) as u8),
            };
        }
        if self.toss(self.outcome.bytes) { PageSurvival::All } else { PageSurvival::Nothing }
    }
}

impl CrashPolicy for RandomPolicy {
    fn page(&mut self, _: &str, _: u64, page: &mut Page, durable: Page) -> bool {
        let survival = self.survival();
        restore(page, durable, survival);
        survival != PageSurvival::Nothing
    }

    fn name(&mut self) -> bool {
        self.toss(self.outcome.names)
    }

    fn length(&mut self) -> bool {
        self.toss(self.outcome.bytes)
    }
}

/// Keeps the pages that a test names, and no more.
pub(super) struct Keeping<F>(pub(super) F);

impl<F: FnMut(&str, u64) -> bool> CrashPolicy for Keeping<F> {
    fn page(&mut self, path: &str, number: u64, page: &mut Page, durable: Page) -> bool {
        let is_kept = self.0(path, number);
        if !is_kept {
            *page = durable;
        }
        is_kept
    }

    fn length(&mut self) -> bool {
        true
    }
}

/// Changes a page to the content that the disk holds after a crash.
fn restore(page: &mut Page, durable: Page, survival: PageSurvival) {
    let is_kept = |at: usize| match survival {
        PageSurvival::Nothing => false,
        PageSurvival::All => true,
        PageSurvival::Bytes(n_bytes) => at < n_bytes,
        PageSurvival::Sectors(kept) => kept >> (at / SECTOR) & 1 == 1,
    };
    match (survival, &mut *page) {
        (PageSurvival::All, _) => {}
        (PageSurvival::Nothing, _) | (_, None) => *page = durable,
        (_, Some(page)) => {
            let durable = durable.as_deref().unwrap_or(&ZEROS);
            for (at, (byte, &durable)) in page.iter_mut().zip(durable).enumerate() {
                if !is_kept(at) {
                    *byte = durable;
                }
            }
        }
    }
}
