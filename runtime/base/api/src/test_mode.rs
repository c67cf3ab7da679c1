//! The time of a node that `tidings serve --test` runs.

use serde::{Deserialize, Serialize};

/// How far a test advances the clock.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AdvanceRequest {
    /// The time to skip, in milliseconds. With 0, the request only waits until the due events are settled.
    pub ms: u64,
    /// How much real time the request may take. The default is 25000.
    #[cfg_attr(feature = "openapi", schema(maximum = 600000))]
    pub wait_ms: Option<u64>,
}

/// The node's clock after advancing.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AdvanceInfo {
    /// Milliseconds since 1970.
    pub now_ms: u64,
}
