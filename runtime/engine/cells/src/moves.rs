//! Moves partitions to another cell. The `README.md` of this crate has the design.
//!
//! These functions run on the leader of the cell that owns the partitions. They only record the move, which the link
//! then drives. [`StateMachine::moves`](tidings_state_machine::StateMachine::moves) shows how far it has come, and the
//! [failures](crate::status::LinkStatus::failures) of the link say what it waits for.

mod common;

mod arrivals;

mod survey;

mod history;

mod stream;

mod asks;

pub(crate) mod export;

pub(crate) mod import;

pub(crate) mod cleanup;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use tidings_state_machine::StateMachine;
use tidings_types::cell::moves::{MoveLoad, MoveRefused, Offer};
use tidings_types::layout::transfer::{MoveCommand, Selection};
use tidings_types::ownership::Role;

use crate::link::CellLink;
use crate::moves::common::{make_offer, run};

pub use common::MoveError;
pub use import::{ImportEnd, end_import};

/// The partitions that are to move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Choice {
    Partitions(BTreeSet<u16>),
    /// This many of the owned partitions, those with the highest numbers.
    Count(u16),
}

/// A move that both cells have checked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovePlan {
    pub from: u16,
    pub to: u16,
    pub partitions: BTreeSet<u16>,
    /// It is empty if the move was running already.
    pub load: MoveLoad,
    pub was_running: bool,
}

/// Checks a move with both cells, and measures what would move. It changes nothing, and takes a few seconds at most.
///
/// # Errors
/// If the move cannot work, or the other cell does not answer.
pub async fn plan(link: &CellLink, to: u16, choice: Choice) -> Result<MovePlan, MoveError> {
    let from = link.cell.number;
    link.host.catch_up().await?;
    let (chosen, local_topics) = link
        .read(move |state| (choose(state, from, to, choice), state.moves().topics_of_local_state()))
        .await?;
    let Chosen { partitions, offer } = chosen?;
    let mut plan =
        MovePlan { from, to, partitions, load: MoveLoad::default(), was_running: offer.is_none() };
    if let Some(offer) = offer {
        let selection =
            Selection { cell: link.cell, epochs: &offer.epochs, catalog: &offer.catalog };
        survey::check_no_state_stays_behind(link, &offer.catalog, local_topics).await?;
        plan.load = survey::measure(link, selection).await?;
        let checked = offer.clone();
        let load = plan.load.clone();
        let spare_bytes = link.host.spare_bytes();
        link.read(move |state| {
            state.moves().check_renames(&checked, &load)?;
            state.moves().check_backlog(&checked.catalog, &load, spare_bytes)
        })
        .await??;
        make_offer(link, to, offer, plan.load.clone()).await?;
    }
    Ok(plan)
}

/// Checks a move as [`plan`] does, and starts it. Repeating it while the move runs changes nothing.
///
/// # Errors
/// As [`plan`]. Unless the move was refused, it may have started nevertheless.
pub async fn start(link: &CellLink, to: u16, choice: Choice) -> Result<MovePlan, MoveError> {
    let plan = plan(link, to, choice).await?;
    if !plan.was_running {
        let partitions = plan.partitions.clone();
        run(link, MoveCommand::Start { to, partitions, n_bytes: plan.load.n_bytes() }).await?;
    }
    Ok(plan)
}

/// Ends the move away from this cell. The other cell deletes its copies within a few seconds.
///
/// # Errors
/// If there is no such move, or its partitions are frozen already.
pub async fn abort(link: &CellLink) -> Result<(), MoveError> {
    run(link, MoveCommand::Abort).await
}

/// The partitions that a [`Choice`] stands for.
struct Chosen {
    partitions: BTreeSet<u16>,
    /// `None` if they are moving to that cell already.
    offer: Option<Offer>,
}

fn choose(state: &StateMachine, cell: u16, to: u16, choice: Choice) -> Result<Chosen, MoveRefused> {
    if let Some(outgoing) = &state.moves().table().outgoing {
        let moving: BTreeSet<_> = outgoing.epochs.keys().copied().collect();
        let is_same = match &choice {
            Choice::Partitions(partitions) => partitions.is_subset(&moving),
            Choice::Count(count) => usize::from(*count) == moving.len(),
        };
        let is_same = is_same && outgoing.to == to;
        return if is_same {
            Ok(Chosen { partitions: moving, offer: None })
        } else {
            Err(MoveRefused::Busy { cell })
        };
    }
    let partitions = match choice {
        Choice::Partitions(partitions) => partitions,
        Choice::Count(count) => {
            let owned: Vec<_> = state
                .cells()
                .ownership()
                .into_iter()
                .flat_map(|it| it.with_role(Role::Owned))
                .collect();
            if owned.len() < usize::from(count) {
                return Err(MoveRefused::TooFew { cell, n_owned: owned.len() as u16 });
            }
            owned.into_iter().rev().take(count.into()).collect()
        }
    };
    let offer = state.moves().offer_of(to, &partitions)?;
    Ok(Chosen { partitions, offer: Some(offer) })
}
