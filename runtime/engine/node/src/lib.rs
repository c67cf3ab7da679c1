//! The actors of a node: publish, replicate, deliver, handle, ack.
//!
//! Decisions are made in the crates below; the actors move messages. [`node::start`] starts a node,
//! [`instance::start`] starts a process that only runs services,
//! [`handle::NodeHandle`] gives access to it, and [`service::ServiceSpec`] describes a service.
//! The queries of operators are in `tidings-admin`, which uses nothing but that handle and an
//! [`observer::Observer`].

// In reading order.
pub mod error;

pub mod clock;

mod clock_agreement;

mod agreed_clock;

mod call;

mod abort_on_panic;

mod timer;

mod scrub;

mod keyed_semaphore;

pub mod turns;

mod threads;

pub mod metrics;

pub mod spans;

mod service_summary;

mod instance_question;

mod topics;

mod credentials;

pub mod shares;

mod schema_table;

mod group_table;

mod backlogs;

mod decode_failures;

pub mod observer;

pub mod bridge_status;

mod cluster_time;

mod running_file;

mod worker_lease;

mod peer_message;

mod peers;

mod worker_inbox;

pub mod service_failure;

mod service_registry;

mod blocked_services;

mod shortages;

mod instance_links;

mod messages;

mod uplink;

mod shared;

mod service_tree;

mod report_sender;

mod command_client;

pub mod publish;

pub mod topic_store;

mod log_writer;

mod notes;

pub mod progress;

mod instance_answers;

mod pubsub;

pub mod service;

pub mod reader;

pub mod reports;

pub mod control;

pub mod handle;

pub mod keyed_state;

pub mod headers;

pub mod leases;

mod heartbeat;

mod instance_port;

mod monitors;

mod watchdog;

mod wiring;

mod instance_dir;

mod running_instance;

pub mod node;

pub mod instance;

#[cfg(any(test, feature = "testkit"))]
pub mod testkit;
