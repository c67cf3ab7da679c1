//! The difference between the clocks of a database and of the cluster.
//!
//! A row has the time of the database, while erasures have the time of the cluster.

use tidings_node::handle::NodeHandle;

use crate::outbox::database::Database;
use crate::outbox::failure::Failure;

/// How often the clocks are read. With several readings of the clocks, one slow request does not distort their
/// difference.
const CLOCK_READINGS: usize = 3;

/// One reading of the clock of the database, between two readings of the clock of the cluster.
#[derive(Clone, Copy, Debug)]
struct Reading {
    sent_ms: i64,
    database_ms: i64,
    received_ms: i64,
}

/// How far the clock of the cluster is ahead of the clock of the database.
pub(super) async fn clock_offset_ms(
    node: &NodeHandle,
    database: &Database<'_>,
) -> Result<i64, Failure> {
    let mut readings = Vec::with_capacity(CLOCK_READINGS);
    for _ in 0..CLOCK_READINGS {
        let sent_ms = node.wall_ms().cast_signed();
        let database_ms = database.now_ms().await?.cast_signed();
        let received_ms = node.wall_ms().cast_signed();
        readings.push(Reading { sent_ms, database_ms, received_ms });
    }
    Ok(offset_ms(&readings))
}

/// The database reads its clock between a request and its response, which bounds the offset on both sides. The result
/// is the value within these bounds that is nearest to 0, so the latency adds no error to clocks that agree.
fn offset_ms(readings: &[Reading]) -> i64 {
    let offset_min = readings.iter().map(|it| it.sent_ms - it.database_ms).fold(i64::MIN, i64::max);
    let offset_max =
        readings.iter().map(|it| it.received_ms - it.database_ms).fold(i64::MAX, i64::min);
    offset_min.max(0).min(offset_max)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The offset that is measured if the second of three requests takes seconds, and the others 2 ms each way.
    fn measured_ms(true_offset_ms: i64) -> i64 {
        let reading = |sent_ms: i64, latency_ms: i64| Reading {
            sent_ms,
            database_ms: sent_ms + latency_ms - true_offset_ms,
            received_ms: sent_ms + 2 * latency_ms,
        };
        offset_ms(&[reading(0, 2), reading(10, 3_000), reading(7_000, 2)])
    }

    #[test]
    fn the_error_of_a_skew_is_at_most_the_latency_of_the_fastest_reading() {
        assert_eq!(measured_ms(0), 0);
        for skew_ms in [-86_400_000, -40, -1, 1, 40, 86_400_000] {
            assert!(measured_ms(skew_ms).abs_diff(skew_ms) <= 2, "{skew_ms}");
        }
    }
}
