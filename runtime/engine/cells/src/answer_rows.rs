//! Reads the kept answers that other cells need. The state machine knows only their rows' addresses.

use std::collections::BTreeMap;

use tidings_types::answer::{Answer, AnswerRow};
use tidings_types::layout::transfer::{Fate, KeptAnswer};

use crate::host::{Host, HostError};

pub(crate) async fn read_answer(host: &dyn Host, row: AnswerRow) -> Result<Answer, HostError> {
    let value = host.get_rows(row.table(), vec![row.key()]).await?.pop().flatten();
    Ok(AnswerRow::decode(value.as_deref()))
}

/// Replaces each row address in these fates by its answer.
pub(crate) async fn load_answers(host: &dyn Host, fates: Vec<&mut Fate>) -> Result<(), HostError> {
    let mut by_table = BTreeMap::<_, Vec<_>>::new();
    for fate in fates {
        if let Some(KeptAnswer::InRow(row)) = fate.answer {
            by_table.entry(row.table()).or_default().push((row, fate));
        }
    }
    for (table, wanted) in by_table {
        let keys = wanted.iter().map(|(row, _)| row.key()).collect();
        let values = host.get_rows(table, keys).await?;
        for ((_, fate), value) in wanted.into_iter().zip(values) {
            fate.answer = Some(KeptAnswer::Given(AnswerRow::decode(value.as_deref())));
        }
    }
    Ok(())
}
