//! Time in a node: its clocks, the wall time on which the nodes agree, and the timer of an actor.

pub(crate) mod agreed_clock;
pub mod clock;
pub(crate) mod clock_agreement;
pub(crate) mod cluster_time;
pub(crate) mod timer;
