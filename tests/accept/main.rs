//! Acceptance tests: real processes of the `tidings` binary, real signals, real brokers.
//!
//! Plain `cargo test` runs three short tests. All others are ignored, because they take long or
//! need tools; `docs/proof.md` says how to run them. Their paths tell `.ci/run` how to run them:
//!
//! - A test in a module `alone` measures time or uses all cores, so no other test may run beside it. Only
//!   builds with the lowest priority do.
//! - A test in a module `manual`, or in `release`, is not run by CI.
//! - A test in `brokers` needs a binary with the feature of its broker.
//!
//! A test that cannot run on this machine prints a line that begins with `skip`, and passes.
//!
//! | variable | meaning |
//! |---|---|
//! | `ACCEPT_BINARY` | the binary under test; by default `tidings` in the folder of this profile |
//! | `ACCEPT_FULL` | if it is set, the loads have their full size, which needs a release build |
//! | `ACCEPT_BROKER` | `nats` (default), `kafka`, `rabbitmq`, or the URL of a broker that runs already |
//! | `ACCEPT_KAFKA` | a server to run instead of Nisshi: it gets a port and a directory, and must not fork |
//! | `ACCEPT_KAFKA_TLS` | if it is set, the binary has the feature `kafka-tls` |
//! | `ACCEPT_RABBITMQ` | a `rabbitmq-server` to run instead of the one in Debian's package |
#![cfg(test)]
#![expect(clippy::disallowed_methods, reason = "these tests happen in real time")]

mod harness;

mod backup;
mod brokers;
mod clients;
mod cluster;
mod consumers;
mod deployment;
mod disk_faults;
mod disk_space;
mod duplicates;
mod handlers;
mod history;
mod instances;
mod lone_node;
mod membership;
mod monitoring;
mod project;
mod release;
mod schemas;
mod startup;
mod traces;
mod verify;
