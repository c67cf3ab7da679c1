//! Event-driven microservices as supervised actors on one durable log.
//!
//! A service subscribes to topics and handles their events. If a handler crashes, its supervisor restarts it. Once a
//! publish is acknowledged, the event reaches every subscribed service at least once, in order per key. There is no
//! broker to operate: the log runs in the same process as the services.
//!
//! # A first service
//!
//! ```no_run
//! use tidings::prelude::*;
//!
//! /// An event type, with its topic, wire name and ordering key.
//! #[derive(Event, Serialize, Deserialize, Clone, Debug)]
//! #[event(topic = "users", type = "user.signed_up.v1", key = user_id)]
//! struct UserSignedUp { user_id: Uuid, email: String }
//!
//! #[derive(Event, Serialize, Deserialize, Clone, Debug)]
//! #[event(topic = "mail", type = "mail.sent.v1", key = user_id)]
//! struct MailSent { user_id: Uuid }
//!
//! struct Welcome { mailer: Mailer }
//!
//! impl Service for Welcome {
//!     const NAME: &'static str = "welcome-mail"; // identifies the subscription
//!
//!     fn plan(plan: Plan<Self>) -> Plan<Self> {
//!         let retry = Retry::exponential(100.millis()..=30.secs()).attempts(20);
//!         plan.workers(8) // per process: 8 users in parallel, each user's events in order
//!             .on(Self::user_signed_up.timeout(10.secs()).retry(retry).on_max_attempts(DeadLetter))
//!     }
//! }
//!
//! impl Welcome {
//!     async fn user_signed_up(&mut self, user: UserSignedUp, cx: &mut Cx) -> Handled {
//!         let to = user.email.parse::<Address>().fatal()?; // no retry can help: dead letter
//!         self.mailer.send(&to, cx.event_id()).await?; // any other error: retry later
//!         cx.emit(MailSent { user_id: user.user_id }); // committed with the ack, or not at all
//!         Ok(())
//!     }
//! }
//!
//! #[tokio::main]
//! async fn main() -> tidings::Result<()> {
//!     Node::from_env()?.service(|| Welcome { mailer: Mailer::connect() }).run().await
//! }
//! # struct Mailer;
//! # impl Mailer {
//! #     fn connect() -> Self { Self }
//! #     async fn send(&mut self, _to: &Address, _id: &str) -> std::io::Result<()> { Ok(()) }
//! # }
//! # struct Address;
//! # impl std::str::FromStr for Address {
//! #     type Err = std::net::AddrParseError;
//! #     fn from_str(_: &str) -> Result<Self, Self::Err> { Ok(Self) }
//! # }
//! ```
//!
//! `docs/start/rust.md` in the repository takes you from here to a cluster and a chaos test. The `examples` folder
//! contains small, complete services.
//!
//! # Delivery semantics
//!
//! - `Ok(())` acknowledges the event; there is no separate ack call.
//! - `?` retries the event with backoff. `.fatal()?` dead-letters it: the payload and the reason are stored, so that an
//!   operator can redrive it.
//! - [`on_dead_letter`](plan::Plan::on_dead_letter) lets a service react to an event that it gives up on.
//! - A panic is a failed attempt, and the worker restarts with a new service value.
//! - Events are delivered *at least* once. Use [`cx.event_id`](metadata::Metadata::event_id) as the idempotency key for
//!   side effects: it is the same on every attempt.
//! - An event that cannot be decoded becomes a dead letter, or pauses a stateful key. An unknown version of a known
//!   type is retried. Events of types that no version of the service handles are ignored. During a deploy,
//!   an event goes only to a process that handles or [ignores](plan::Plan::ignore) its type.
//! - An event waits only for earlier events of its own key, for a free worker, or for a
//!   [`Limit`](limit::Limit) that you set.
//! - A [`step`] commits the result of a call, so that a retry does not charge a card again.
//! - A [`workflow`] is one function that sleeps, waits for events and awaits other actors, without holding a worker.
//! - A [`Batch`](batch::Batch) handler takes many events at once, for sinks that commit once per batch.
//!   [`Plan::batch`](plan::Plan::batch) sets the batch size.
//! - A [`Stateful`](state::Stateful) service keeps state and timers for each key. They are committed with the ack, so
//!   each event changes the state exactly once. Collections that grow belong in a per-key [`Map`](map::Map).
//! - A [`Request`](publish::Request) handler returns the reply, or [replies later](reply). A stateful handler can
//!   [ask](cx::StateCx::ask) other keys, and receives their [`Answers`](answers::Answers) as one event.
//! - A service with [`broadcast`](plan::Plan::broadcast) in its plan receives every event in each
//!   process, for read models.
//!
//! # Testing
//!
//! With the `testkit` feature, `testkit::TestNode` runs services on a node with an in-memory disk
//! and a paused clock, and `testkit::TestCluster` runs several such nodes for chaos tests.
//! A program without the `server` feature uses `testkit::TestServer`, which starts the real binary.
//!
//! # Features
//!
//! - `server` (default): the node, with its log, HTTP API and dashboard. Without it, the same source builds faster, and
//!   the program always runs as an instance, with its own [routes](node::Node::routes), probes and metrics.
//! - `otel`: OpenTelemetry spans.
//! - `postgres`: a transactional inbox and outbox for a service that owns a PostgreSQL database.
//! - `projection`: read models in a redb file, with each event applied exactly once.
//! - `testkit`: `TestNode` and `TestServer`, for tests only.
//! - `validate`: `testkit::check_schema`. The `server` feature includes it.
//!
//! # Stability
//!
//! The items in this documentation follow semantic versioning as Cargo interprets it: a program that compiles with
//! 0.1.0 compiles with every 0.1.x. A compatible version may add settings, fields and variants to the types that are
//! marked `#[non_exhaustive]`. There are a few exceptions:
//!
//! - Hidden items serve the derive macro and the `tidings` command. They may change in any version, as may all
//!   `tidings-*` crates except `tidings-bridges`.
//! - Some errors contain a cause whose type this crate does not export. Use such a cause only through `Display` and
//!   `Debug`. Error messages may change.
//! - The test kit's dead letters have the same fields as in the HTTP API, and you may read them. Their type has no
//!   stable name.
//! - The traits in [`handler`] describe the functions that a plan accepts. Do not implement them yourself.
// The other crates are internal and need no docs on every item.
#![warn(missing_docs)]

// The derive macro generates paths that start with `::tidings`, also in this crate's tests.
extern crate self as tidings;

// Each module uses only those above it.
pub mod codec;

pub mod key;

pub mod event;

mod outgoing;

pub mod any_event;

pub mod tick;

#[doc(hidden)]
pub mod variant;

#[doc(hidden)]
pub mod schema_probe;

pub mod failure;

mod stored;

pub mod units;

pub mod outbox;

pub mod publish;

pub mod metadata;

mod step_probe;

mod projection_check;

pub mod actor;

pub mod context;

pub mod reply;

mod returned;

pub mod answers;

mod emit;

#[cfg(feature = "postgres")]
pub mod postgres;

pub mod map;

pub mod history;

pub mod step;

pub mod cx;

pub mod batch;

pub mod hook;

mod kept_row;

mod worker_context;

pub mod state;

mod received;

pub mod workflow;

pub mod retry;

pub mod handler;

mod given_cx;

mod active_steps;
mod driver;
mod erased;

#[cfg(feature = "postgres")]
mod run_inbox;

mod run;

mod run_stateful;

mod run_key_by;

mod run_workflow;

pub mod limit;

mod planned_handler;

mod planned_workflow;

mod erased_plan;

pub mod plan;

mod mixed_batch;

mod service_handler;

pub mod service;

pub mod query;

pub mod error;

pub mod config;

#[cfg(feature = "otel")]
pub mod otel;

pub mod logging;

#[doc(hidden)]
pub mod signals;

mod process;

mod http;

mod instance;

#[cfg_attr(not(feature = "server"), path = "no_server.rs")]
mod server;

pub mod node;

#[cfg(feature = "server")]
mod internals;

#[cfg(feature = "projection")]
pub mod projection;

#[cfg(feature = "testkit")]
pub mod testkit;

pub mod prelude;

/// Makes the tests compile and run the code of the guide. `tests/tidy.rs` compares the tutorial with its template.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/start/rust-guide.md")]
struct Guide;

/// Makes the tests run the page on testing.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/testing.md")]
struct Testing;

/// Makes the tests run the page on chaos tests.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/chaos.md")]
struct Chaos;

/// Makes the tests run the page on ractor actors.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/ractor.md")]
struct Ractor;

/// Makes the tests cover the start on Kafka.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/start/kafka.md")]
struct StartOnKafka;

/// Makes the tests cover the recipe for repeated events.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/idempotency.md")]
struct Idempotency;

/// Makes the tests cover the recipe for deploys.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/deploy.md")]
struct Deploy;

/// Makes the tests cover the recipe for queries.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/queries.md")]
struct Queries;

/// Makes the tests cover the recipe for connections.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/connections.md")]
struct Connections;

/// Makes the tests cover the chapter that introduces the ideas.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/concepts/overview.md")]
struct Overview;

/// Makes the tests cover the chapter on delivery.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/concepts/delivery.md")]
struct Delivery;

/// Makes the tests cover the chapter on keyed state.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/concepts/state.md")]
struct KeyedState;

/// Makes the tests cover the chapter on supervision.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/concepts/supervision.md")]
struct Supervision;

/// Makes the tests cover the chapter on instances.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/concepts/instances.md")]
struct Instances;

/// Makes the tests run the chapter on events.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/concepts/events.md")]
struct Events;

/// Makes the tests run the chapter on collections.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/concepts/collections.md")]
struct Collections;

/// Makes the tests run the chapter on histories.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/concepts/history.md")]
struct Histories;

/// Makes the tests run the page on replies.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/replies.md")]
struct Replies;

/// Makes the tests run the recipe for a process over several keys.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/asks.md")]
struct Process;

/// Makes the tests compile the page on the inbox.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/inbox.md")]
struct Inbox;

/// Makes the tests cover the recipe for the outbox.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/outbox.md")]
struct OutboxRecipe;

/// Makes the tests cover the recipe for dead letters.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/dead-letters.md")]
struct DeadLetters;

/// Makes the tests cover the recipe for thousands of events.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/fan-out.md")]
struct FanOut;

/// Makes the tests cover the recipe for patterns.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/patterns.md")]
struct Patterns;

/// Makes the tests cover the recipe for schedules.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/schedules.md")]
struct Schedules;

/// Makes the tests cover the recipe for tracing.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/tracing.md")]
struct Tracing;

/// Makes the tests run the chapter on steps and long jobs.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/concepts/long-jobs.md")]
struct LongJobs;

/// Makes the tests run the page on reminders and timeouts.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/later.md")]
struct Later;

/// Makes the tests run the page on large files.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/large-files.md")]
struct LargeFiles;

/// Makes the tests run the page on agents.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/agent.md")]
struct Agent;

#[cfg(doctest)]
#[doc = include_str!("../../../../docs/concepts/workflows.md")]
struct WorkflowsPage;

#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/saga.md")]
struct Saga;

#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/approval.md")]
struct Approval;

#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/tickets.md")]
struct Tickets;

/// Makes the tests run the page on live updates.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/recipes/live-updates.md")]
struct LiveUpdates;

pub use axum;
pub use error::{Error, Result};
pub use event::Event;
pub use node::Node;
pub use ractor;
#[cfg(feature = "projection")]
pub use redb;
pub use tidings_derive::Event;
pub use tidings_types::offset::Offset;
pub use tidings_types::retry::RetryClass;

#[doc(hidden)]
pub use tidings_api as api;
