//! Time in a process: its clocks, the wall time on which the nodes agree, and the timer of an actor.

pub(crate) mod agreed_clock;
pub mod clock;
pub mod clock_agreement;
pub mod skipping_clock;
pub(crate) mod timer;
