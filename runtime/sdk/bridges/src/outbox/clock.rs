//! The difference between the clocks of a database and of the cluster.
//!
//! A row has the time of the database, while erasures and cancellations have the time of the cluster.

use tidings_node::handle::NodeHandle;

use crate::outbox::database::Database;
use crate::outbox::failure::Failure;

/// How often the clocks are read. With several readings of the clocks, one slow request does not distort their
/// difference.
const CLOCK_READINGS: usize = 3;

/// How far the clock of the cluster is ahead of the clock of the database.
///
/// The database reads its clock between a request and its response, which bounds the offset on both sides. The result
/// is the value within these bounds that is nearest to 0, so the latency adds no error to clocks that agree.
pub(super) async fn clock_offset_ms(
    node: &NodeHandle,
    database: &Database<'_>,
) -> Result<i64, Failure> {
    let mut offset_min = i64::MIN;
    let mut offset_max = i64::MAX;
    for _ in 0..CLOCK_READINGS {
        let sent_ms = node.wall_ms().cast_signed();
        let database_ms = database.now_ms().await?.cast_signed();
        let received_ms = node.wall_ms().cast_signed();
        offset_min = offset_min.max(sent_ms - database_ms);
        offset_max = offset_max.min(received_ms - database_ms);
    }
    Ok(offset_min.max(0).min(offset_max))
}
