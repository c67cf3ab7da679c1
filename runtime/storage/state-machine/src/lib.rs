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

mod apply;
#[cfg(test)]
mod bounds_test;
mod collections;
#[cfg(test)]
mod faults_test;
#[cfg(test)]
mod model_test;
#[cfg(test)]
mod naive_test;
mod state;
#[cfg(test)]
mod support_test;
#[cfg(test)]
mod versions_test;

pub use apply::ApplyError;
pub use apply::dry_run::Inventory;
pub use state::StateMachine;
pub use state::access::queries::AccessQueries;
pub use state::access::table::{Credentials, Instance};
pub use state::asks::queries::{
    AskQueries, AskView, LISTED_ASKS_MAX, OpenAsk, OpenAsks, QueuedView, RequestTotals, SpilledAsks,
};
pub use state::asks::rejections::Rejection;
pub use state::cancellations::queries::CancellationQueries;
pub use state::cancellations::table::{CancellableHandlers, Cancellation};
pub use state::cells::link::{LinkState, MIRROR_CURSORS_MAX, Recovery, RestoreEpochs};
pub use state::cells::notes::OutgoingNote;
pub use state::cells::queries::CellQueries;
pub use state::checkpoint::{CheckpointState, DecodeError};
pub use state::cron::queries::CronQueries;
pub use state::cron::table::{CronSchedule, LastTick};
pub use state::dead_letters::queries::DeadLetterQueries;
pub use state::disk::queries::DiskQueries;
pub use state::duplicates::queries::DuplicateQueries;
pub use state::erasures::erased_keys::ErasedKeys;
pub use state::erasures::queries::ErasureQueries;
pub use state::groups::queries::{GroupQueries, GroupView, SubscriptionView};
pub use state::keyed_state::large_states::LargeState;
pub use state::keyed_state::totals::StateTotals;
pub use state::keyed_state::unreceived::UnreceivedSignals;
pub use state::losses::queries::LossQueries;
pub use state::losses::table::{Loss, LossCause, LossRecord};
pub use state::moves::queries::MoveQueries;
pub use state::moves::table::{Incoming, IncomingPhase, Moves, Outgoing, OutgoingPhase};
pub use state::passed_over::queries::{DueEvents, MissedEvents, PassedOverQueries, PassedOverType};
pub use state::patterns::queries::{PatternQueries, PatternScopeView};
pub use state::replays::marks::{RepeatingReplay, SilenceRefused};
pub use state::replays::queries::ReplayQueries;
pub use state::requests::queries::{RequestQueries, request_name};
pub use state::requests::table::CallerLoad;
pub use state::restore::ancestry::KnownUntil;
pub use state::restore::queries::RestoreQueries;
pub use state::restore::retract::Revocations;
pub use state::restore::retractions::{Missed, Retractions};
pub use state::retention::queries::{Expired, HeldBack, RetentionQueries};
pub use state::scheduled::table::{Schedule, ScheduledTotals};
pub use state::sources::table::{Source, Sources};
pub use state::steps::queries::{EndedLoad, StepLoad, StepQueries};
pub use state::subscriptions::queries::{
    EventState, RetryingEventView, StuckWork, SubscriptionQueries,
};
pub use state::topics::queries::{TopicQueries, TopicView};
