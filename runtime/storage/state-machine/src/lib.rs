//! The replicated state machine: topics, subscriptions, producers, dead letters, group members.
//!
//! Every replica applies the same entries in the same order and reaches the same state, bit for
//! bit. Therefore there is no clock (time comes from the entries), no randomness, no I/O and no
//! unordered map.
//!
//! ```text
//!   entry ──▶ StateMachine::apply ──▶ effects, in log order
//!                 │
//!     records       topics: next offset        producers: next sequence, last results
//!                   recent ids: the events that publishers may send again
//!     acks,         groups: cursors, attempts, totals of dead letters, redriven events
//!     transactions
//!     key transactions   groups: cursors, totals    the store: rows, timers
//!     commands      groups: members, epoch, event types
//! ```
//!
//! A panic in [`StateMachine::apply`] would stop every replica, and again after each restart. So bad content of an
//! entry is refused with an error, and assertions state only what this crate itself guarantees.
//!
//! The `README.md` of this crate explains duplicates, replies, asks, dead letters, steps, schemas and retention.

// In reading order; each module uses only the modules above it.
mod chunked_map;

mod agenda;

mod tally;

mod cursor;

mod quota;

mod replay;

mod exceptions;

mod subscription;

mod step_table;

mod dead_letters;

mod spans;

mod topics;

mod purge_points;

mod producers;

mod sources;

mod notes;

mod move_table;

mod link;

mod erasures;

mod erased_keys;

mod ancestry;

mod share_sizes;

mod id_table;

mod id_generation;

mod appended_ids;

mod request_table;

mod kept_ask;

mod ask_table;

mod complete_asks;

mod recent_ids;

mod schedule;

mod cron;

mod totals;

mod large_states;

mod losses;

mod balances;

mod cancellations;

mod group;

mod readers;

mod instances;

mod hand_overs;

mod schemas;

mod state;

mod cells;

mod mirrors;

mod moves;

mod shares;

mod places;

mod pattern_scope;

mod retention;

mod garbage;

mod archived_sizes;

mod disk_usage;

mod overdraft;

mod steps;

mod asks;

mod requests;

mod objections;

mod wipes;

mod checkpoint;

mod retractions;

mod apply;

mod view;

#[cfg(test)]
mod naive_test;

#[cfg(test)]
mod model_test;

#[cfg(test)]
mod support_test;

#[cfg(test)]
mod bounds_test;

#[cfg(test)]
mod dead_letters_test;

#[cfg(test)]
mod faults_test;

#[cfg(test)]
mod duplicates_test;

#[cfg(test)]
mod sources_test;

#[cfg(test)]
mod cancellations_test;

#[cfg(test)]
mod cells_test;

#[cfg(test)]
mod moves_test;

#[cfg(test)]
mod requests_test;

#[cfg(test)]
mod asks_test;

#[cfg(test)]
mod steps_test;

#[cfg(test)]
mod retention_test;

#[cfg(test)]
mod keyed_state_test;

#[cfg(test)]
mod replay_test;

#[cfg(test)]
mod replay_model_test;

#[cfg(test)]
mod exceptions_test;

#[cfg(test)]
mod schemas_test;

#[cfg(test)]
mod disk_usage_test;

#[cfg(test)]
mod shares_test;

#[cfg(test)]
mod cron_test;

#[cfg(test)]
mod patterns_test;

#[cfg(test)]
mod wipes_test;

#[cfg(test)]
mod versions_test;

pub use ancestry::KnownUntil;
pub use apply::ApplyError;
pub use apply::retract::Revocations;
pub use asks::{AskView, OpenAsk, OpenAsks, QueuedView, RequestTotals};
pub use cancellations::{CancellableHandlers, Cancellation};
pub use checkpoint::DecodeError;
pub use cron::{CronSchedule, LastTick};
pub use erased_keys::ErasedKeys;
pub use instances::{Credentials, Instance};
pub use large_states::LargeState;
pub use link::{Eras, LinkState, MIRROR_CURSORS_MAX, Recovery};
pub use losses::{Loss, LossCause, LossRecord};
pub use move_table::{Incoming, IncomingPhase, Moves, Outgoing, OutgoingPhase};
pub use notes::OutgoingNote;
pub use objections::Objection;
pub use pattern_scope::PatternScopeView;

pub use replay::{RepeatingReplay, SilenceRefused};
pub use request_table::CallerLoad;
pub use requests::remote::request_name;
pub use retention::{Expired, HeldBack};
pub use retractions::{Missed, Retractions};
pub use schedule::ScheduledTotals;
pub use sources::Source;
pub use state::StateMachine;
pub use steps::StepLoad;
pub use totals::StateTotals;
pub use view::{EventState, GroupView, RetryingEventView, SubscriptionView, TopicView};
