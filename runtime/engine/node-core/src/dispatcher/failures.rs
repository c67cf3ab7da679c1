//! Failure handling: attempt histories, circuit breakers, unhealthy members and poison events.

pub(super) mod breaker;
pub(super) mod breaker_names;
#[cfg(test)]
pub(super) mod dead_letters_test;
pub(super) mod event_history;
pub(super) mod held_trace;
pub(super) mod isolation;
#[cfg(test)]
mod isolation_test;
pub(super) mod member_health;
mod poison_events;
#[cfg(test)]
mod poison_events_test;
pub(super) mod poison_turns;
pub(super) mod reservations;
pub(super) mod run_times;
pub(super) mod tail;
