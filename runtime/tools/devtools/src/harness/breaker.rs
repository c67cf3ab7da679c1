//! Closes the circuit breaker of the failing group after the load, as an operator would.
//!
//! The last events of a run can be five that always fail. Without a success between them they look like
//! an outage, so their attempts do not count and they would never become dead letters.

use std::convert::Infallible;
use std::time::Duration;

use tidings::api::PauseRequest;
use tidings::api::routes::ResumeService;
use tidings_client::Connection;
use tokio::time::sleep;

use crate::harness::broker::FAILING_GROUP;
use crate::harness::journal::Journal;

/// The time without a finished event that counts as a stall. It is longer than the back-off of the failing group.
const STALL: Duration = Duration::from_millis(300);

/// Resumes the failing group whenever no event is finished for a while. It ends when it is dropped, and
/// does nothing to the services of a user.
pub(super) async fn close_when_stalled(journal: &Journal) -> Infallible {
    loop {
        let n_finished = journal.n_finished();
        sleep(STALL).await;
        if journal.n_finished() > n_finished || journal.names().group(FAILING_GROUP).is_none() {
            continue;
        }
        // Processes at a broker have a breaker each.
        let ports: Vec<_> = journal.addresses().borrow().iter().filter_map(|it| it.port).collect();
        for port in ports {
            // If this keeps failing, the run reports the events that stay unsettled.
            let resume = ResumeService::request(FAILING_GROUP, &PauseRequest::default());
            let _ = Connection::local(port).call(resume).await;
        }
    }
}
