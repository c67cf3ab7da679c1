//! The changes between two ticks of the live stream, in which lists refer to the rows of the earlier tick.
//!
//! ```text
//!   [0, 4998]               the earlier rows from the first index up to, and without, the second index
//!   [4998, {"end": 17}]     the earlier row with this index, with new values for these fields
//!   {"name": "orders", …}   a whole row
//! ```

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

type Fields<'a> = BTreeMap<&'a str, &'a RawValue>;

#[derive(Serialize)]
#[serde(untagged)]
enum Field<'a> {
    List(Vec<Item<'a>>),
    Other(&'a RawValue),
}

#[derive(Serialize)]
#[serde(untagged)]
enum Item<'a> {
    Unchanged(usize, usize),
    Changed(usize, Fields<'a>),
    Whole(&'a RawValue),
}

/// The JSON of `newer`, with its lists written as changes to the lists of `older`. Both texts are JSON objects, whose
/// lists contain objects. The result has the fields of `newer`.
pub(crate) fn changes(older: &str, newer: &str) -> String {
    let [older, newer] = [older, newer].map(|it| parse::<Fields<'_>>(it).unwrap_or_default());
    let fields = newer.into_iter().map(|(name, value)| {
        let older_rows: Option<Vec<_>> = older.get(name).and_then(|it| parse(it.get()));
        match (older_rows, parse(value.get())) {
            (Some(older_rows), Some(rows)) => (name, Field::List(changed_rows(&older_rows, rows))),
            _ => (name, Field::Other(value)),
        }
    });
    serde_json::to_string(&fields.collect::<BTreeMap<_, _>>()).expect("its parts are JSON")
}

fn changed_rows<'a>(older: &[&RawValue], newer: Vec<&'a RawValue>) -> Vec<Item<'a>> {
    let indexes: HashMap<&str, usize> = older.iter().map(|row| row.get()).zip(0..).collect();
    // Lists keep their order, so a changed row most likely follows the same row as before.
    let mut items = Vec::new();
    let mut next = 0;
    for row in newer {
        let same = indexes.get(row.get()).copied();
        match (same, items.last_mut()) {
            (Some(idx), Some(Item::Unchanged(_, end))) if *end == idx => *end += 1,
            (Some(idx), _) => items.push(Item::Unchanged(idx, idx + 1)),
            (None, _) => {
                let fields = older.get(next).and_then(|older| changed_fields(older, row));
                items.push(fields.map_or(Item::Whole(row), |fields| Item::Changed(next, fields)));
            }
        }
        next = same.unwrap_or(next) + 1;
    }
    items
}

/// The fields of `newer` that differ from `older`; `None` unless both rows have the same fields.
fn changed_fields<'a>(older: &RawValue, newer: &'a RawValue) -> Option<Fields<'a>> {
    let older: Fields<'_> = parse(older.get())?;
    let newer: Fields<'a> = parse(newer.get())?;
    if !older.keys().eq(newer.keys()) {
        return None;
    }
    let pairs = newer.into_iter().zip(older.into_values());
    Some(pairs.filter(|((_, new), old)| new.get() != old.get()).map(|(field, _)| field).collect())
}

fn parse<'a, T: Deserialize<'a>>(json: &'a str) -> Option<T> {
    serde_json::from_str(json).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn between(older: &[Value], newer: &[Value]) -> Value {
        let [older, newer] =
            [older, newer].map(|it| json!({"time_ms": 1, "topics": it}).to_string());
        let changes: Value = parse(&changes(&older, &newer)).unwrap();
        assert_eq!(changes["time_ms"], 1);
        changes["topics"].clone()
    }

    fn topics(n_topics: u32) -> Vec<Value> {
        (0..n_topics).map(|name| json!({"name": name, "end": 0})).collect()
    }

    #[test]
    fn unchanged_rows_and_fields_take_no_space() {
        let older = topics(5_000);
        let mut newer = topics(5_000);
        newer[7]["end"] = 17.into();
        assert_eq!(between(&older, &newer), json!([[0, 7], [7, {"end": 17}], [8, 5_000]]));
    }

    #[test]
    fn rows_can_appear_vanish_move_and_lose_a_field() {
        let rows = topics(3);
        assert_eq!(between(&rows[..2], &rows), json!([[0, 2], rows[2]]));
        assert_eq!(between(&rows, &[]), json!([]));
        assert_eq!(between(&rows, &[rows[2].clone(), rows[0].clone()]), json!([[2, 3], [0, 1]]));
        assert_eq!(between(&rows, &[json!({"name": 0})]), json!([{"name": 0}]));
    }
}
