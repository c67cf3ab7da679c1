//! What a seed decides before its run: the cells, and the load and the faults of each round.

use tidings_types::cell::{Cell, Partitioner};

use crate::rng::SimRng;

#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) n_cells: u16,
    pub(super) n_founders: u16,
    pub(super) n_partitions: u16,
    pub(super) n_accounts: u64,
    /// Whether cell 1 begins as a plain cluster.
    pub(super) begins_plain: bool,
    pub(super) rounds: Vec<Round>,
    /// Whether the cells get read models.
    pub(super) has_read_models: bool,
}

/// A time with load and faults, after which everything must come to an end.
#[derive(Clone, Copy, Debug)]
pub(super) struct Round {
    pub(super) duration_ms: u64,
    pub(super) n_publishes: u64,
    pub(super) has_large_events: bool,
    pub(super) has_moves: bool,
    pub(super) has_erasures: bool,
    pub(super) faults: Faults,
}

/// The faults of a round. The default has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Faults {
    /// The percentage of commands and reads that are late or fail.
    pub(super) host_percent: u64,
    /// The percentage of requests to the broker that are late, fail or are stored twice.
    pub(super) broker_percent: u64,
    /// The percentage of handlers that are slow, so that their keys have backlogs.
    pub(super) slow_percent: u64,
    pub(super) changes_leaders: bool,
    pub(super) stops_cells: bool,
    pub(super) stops_broker: bool,
    pub(super) disaster: Option<Disaster>,
}

/// A loss of data. A restore needs the packs at the broker, so no round has both kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disaster {
    LostCells,
    LostTails,
}

impl Plan {
    pub(super) fn random(rng: &mut SimRng) -> Self {
        let n_cells = rng.between(2, 4);
        let n_founders = rng.between(1, n_cells);
        let disasters: &[_] = match rng.below(10) {
            0..=1 => &[None],
            2..=5 => &[Some(Disaster::LostCells)],
            6..=8 => &[Some(Disaster::LostTails)],
            _ => &[Some(Disaster::LostCells), Some(Disaster::LostTails)],
        };
        Self {
            n_cells: n_cells as u16,
            n_founders: n_founders as u16,
            n_partitions: rng.between(n_founders.max(2), 6) as u16,
            n_accounts: rng.between(4, 16),
            begins_plain: n_founders == 1 && rng.percent(60),
            rounds: disasters.iter().map(|&disaster| Round::random(disaster, rng)).collect(),
            has_read_models: rng.percent(50),
        }
    }

    pub(super) const fn cell(&self, number: u16) -> Cell {
        let &Self { n_founders, n_partitions, .. } = self;
        Cell { number, n_founders, n_partitions, partitioner: Partitioner::Murmur2 }
    }

    /// Whether the whole run is without faults.
    pub(super) fn is_calm(&self) -> bool {
        self.rounds.iter().all(|round| round.faults == Faults::default())
    }
}

impl Round {
    fn random(disaster: Option<Disaster>, rng: &mut SimRng) -> Self {
        let faults = Faults {
            host_percent: rng.pick(&[0, 2, 10]).unwrap_or_default(),
            broker_percent: rng.pick(&[0, 2, 10]).unwrap_or_default(),
            slow_percent: rng.pick(&[0, 5, 30, 80]).unwrap_or_default(),
            changes_leaders: rng.percent(60),
            stops_cells: rng.percent(40),
            stops_broker: rng.percent(30),
            disaster,
        };
        let is_calm = disaster.is_none() && rng.percent(50);
        Self {
            duration_ms: rng.pick(&[3_000, 8_000, 20_000]).unwrap_or_default(),
            n_publishes: rng.between(30, 120),
            has_large_events: rng.percent(4),
            has_moves: rng.percent(70),
            has_erasures: rng.percent(25),
            faults: if is_calm { Faults::default() } else { faults },
        }
    }
}
