//! The request body of a publish with one event per line.

use tidings_gateway::fuzz;

use super::http_event::stored;

/// Any bytes get a result; all lines are accepted or none, and accepted lines are stored unchanged.
pub fn run(bytes: &[u8]) {
    let mut n_events = 0;
    let taken = fuzz::read_lines(bytes, |event| {
        stored(bytes, event);
        n_events += 1;
    });
    match taken {
        Some(n_taken) => {
            let lines = bytes.split(|&byte| byte == b'\n');
            let full = lines.filter(|line| !line.trim_ascii().is_empty()).count();
            assert_eq!((n_taken, n_events), (full, full));
        }
        None => assert_eq!(n_events, 0, "all or nothing"),
    }
}
