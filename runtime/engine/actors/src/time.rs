//! Time in a process: its clocks, the wall time on which the nodes agree, the timer of an actor, and the beat of periodic checks.

pub(crate) mod agreed_clock;
pub mod beat;
pub mod clock;
pub mod clock_agreement;
pub mod skipping_clock;
pub(crate) mod timer;
