//! `tidings verify` judges a chain of services whose only load is a command of the user.

use std::collections::BTreeMap;

use serde_json::Value;
use tidings_checker::history::{HistoryEvent, Line, jsonl};

use crate::harness::*;
use crate::verify::verify_in;

const LOAD: &str = r#"
n=0
while n=$((n + 1)); do
    for key in a b c; do
        echo '{"type":"parcel.booked.v1","key":"'$key'","data":{"parcel":"'$key'","n":'$n'}}'
    done | "$TIDINGS_BIN" publish parcels --file -
    sleep 0.1
done"#;

/// The indexes of the lines with the start and the end of a handler call.
#[derive(Clone, Copy)]
struct HandlerCall {
    start: usize,
    end: usize,
}

/// The last event that the group with both topics has handled exactly once. That is the end of a chain.
fn last_call_of_tracking(lines: &[Line]) -> HandlerCall {
    let HistoryEvent::Run(run) = &lines[0].seen else { panic!("{:?}", lines[0]) };
    let (tracking, _) = run.groups.iter().find(|(_, topics)| topics.len() == 2).unwrap();
    let mut by_position = BTreeMap::<_, Vec<usize>>::new();
    for (idx, line) in lines.iter().enumerate() {
        if let HistoryEvent::Started { group, topic, offset, .. }
        | HistoryEvent::Ended { group, topic, offset, .. } = line.seen
            && group == *tracking
        {
            by_position.entry((topic, offset)).or_default().push(idx);
        }
    }
    let calls = by_position.values().filter_map(|idxs| match idxs[..] {
        [start, end] => Some(HandlerCall { start, end }),
        _ => None,
    });
    calls.max_by_key(|call| call.start).unwrap()
}

/// The run passes under kills. Then its history is forged, so that a group loses an emitted event, gets it too early,
/// or gets it twice.
#[test]
#[ignore = "acceptance"]
fn a_load_suffices_and_emitted_events_are_judged() {
    let folder = Folder::new();
    folder.write("load.sh", LOAD);
    folder.write("verify.toml", "load = 'sh load.sh'");
    let judge = verify_in(
        &folder,
        "program -o json --seed 7 --for 6s --fault kill:3s --publish verify.toml --",
    );
    let report = through(judge, &test_node("chain", folder.path())).end().json();
    // A busy machine can delay the load until after a fault, which makes the run inconclusive.
    assert_ne!(report["verdict"], "fail", "{report:#}");
    assert!(
        report["inconclusive"]
            .as_array()
            .unwrap()
            .iter()
            .all(|it| it.to_string().contains("overlapped"))
    );
    assert_eq!(
        (&report["acknowledged"], &report["left_out"]),
        (&0.into(), &Value::Array(Vec::new()))
    );
    let n_bookings = number(&report["from_programs"]) / 2;
    assert!(n_bookings > 0 && number(&report["delivered"]) >= 3 * n_bookings, "{report:#}");

    let history = text_of(folder.join(".tidings/verify/7.jsonl"));
    let lines = jsonl::load(history.as_bytes()).unwrap().lines;
    let HandlerCall { start, end } = last_call_of_tracking(&lines);
    let judge_forged = |forge: &dyn Fn(&mut Vec<Line>)| {
        let mut forged = lines.clone();
        let mut text = Vec::new();
        forge(&mut forged);
        forged.iter().for_each(|line| jsonl::write(line, &mut text).unwrap());
        folder.write("forged.jsonl", text);
        verify_in(&folder, "history forged.jsonl -o json").exits_with(1).json()
    };

    let lost = judge_forged(&|lines| {
        lines.remove(end);
        lines.remove(start);
    });
    assert_eq!(lost["missing"], 1, "{lost:#}");

    let early = judge_forged(&|lines| {
        lines[start].at_us = 1;
        lines[end].at_us = 2;
    });
    assert!(number(&early["out_of_order"]) > 0, "{early:#}");

    let repeated = judge_forged(&|lines| {
        let at_us = lines[end].at_us;
        let again = [start, end].map(|idx| Line { at_us, seen: lines[idx].seen.clone() });
        lines.splice(end + 1..end + 1, again);
    });
    assert_contains(&repeated["violations"].to_string(), "again: it had succeeded");
}
