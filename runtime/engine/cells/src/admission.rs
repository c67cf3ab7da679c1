//! Lets a new cell in only if no other cluster has its number, and the other cells have its settings.
//!
//! Each cell greets in its own channel, again and again because of the retention. The oldest greeting counts.

use std::time::Duration;

use tidings_types::cell::{Cell, Channel};
use tidings_types::layout::cell_command::CellCommand;
use tokio::time::sleep;

use crate::link::{CellLink, LinkError};
use crate::status::Part;
use crate::wire::{Envelope, Message};

const GREETING_INTERVAL: Duration = Duration::from_secs(3_600);

/// Has the cell admitted if it is new, and then keeps its claim at the broker. It never returns.
pub(crate) async fn run(link: &CellLink) {
    loop {
        link.persist(Part::Admission, || greet(link)).await;
        sleep(GREETING_INTERVAL).await;
    }
}

async fn greet(link: &CellLink) -> Result<(), LinkError> {
    let (id, is_admitted) =
        link.read(|state| (state.cells().link().id, state.cells().link().is_admitted)).await?;
    let cell = link.cell;
    if !is_admitted {
        check_others(link, id).await?;
    }
    link.send(Channel::Cell(cell.number), &Message::Hello { id, cell }).await?;
    if !is_admitted {
        // Of two cells that begin at the same time, at least one sees the other now.
        check_others(link, id).await?;
        link.run(CellCommand::Admit).await?;
    }
    Ok(())
}

async fn check_others(link: &CellLink, own_id: u64) -> Result<(), LinkError> {
    let own = link.cell;
    for number in link.broker.cells().await? {
        let channel = Channel::Cell(number);
        let extent = link.broker.extent(channel).await?;
        let greeting = |envelope: Envelope| match envelope.message {
            Message::Hello { id, cell } => Some((id, cell)),
            _ => None,
        };
        let found = link.search(channel, extent.oldest..extent.end, greeting).await?;
        let conflict = match found {
            Some((id, _)) if number == own.number && id != own_id => {
                format!("another cluster is already cell {number}; check cell.number and cell.name")
            }
            Some((_, other)) if other != (Cell { number, ..own }) => format!(
                "this is cell {own:#}, but the broker has cell {other:#}; all cells need the same \
                 cell.founders and cell.partitions"
            ),
            _ => continue,
        };
        return Err(LinkError::Conflict(format!(
            "{conflict}. Only if that cluster is gone for good, delete its stream or topic `NAME.cell.{number}` at \
             the broker"
        )));
    }
    Ok(())
}
