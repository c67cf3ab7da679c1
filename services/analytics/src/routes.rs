//! The HTTP route that shows the counts.

use tidings::axum::extract::State;
use tidings::axum::http::StatusCode;
use tidings::axum::routing::get;
use tidings::axum::{Json, Router};
use tokio::task::spawn_blocking;

use crate::counts::{Counts, Totals};

/// Returns the routes of the service.
pub fn routes(counts: Counts) -> Router {
    Router::new().route("/analytics/signups", get(signups)).with_state(counts)
}

async fn signups(State(counts): State<Counts>) -> Result<Json<Totals>, (StatusCode, String)> {
    // The table can be large, so it is read on a thread that may block.
    let totals = spawn_blocking(move || counts.totals()).await.map_err(unavailable)?;
    totals.map(Json).map_err(unavailable)
}

fn unavailable(reason: impl std::fmt::Display) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, format!("counts cannot be read: {reason}"))
}
