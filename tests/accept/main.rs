//! Acceptance tests: real processes of the `tidings` binary, real signals, real brokers.
//!
//! They are a target of the package `tidings-cli`, so that Cargo builds the binary with them. `cargo test` runs
//! the tests without `#[ignore]`, which need no tool and assert no time. The modules in the path of an
//! ignored test say how it runs; `docs/reference/testing.md` has the commands.
//!
//! | module | meaning |
//! |---|---|
//! | none of these | `.ci/run` runs it in a debug build, beside other tests |
//! | `alone` | it needs all cores or the default timeouts, so no other test runs beside it |
//! | `slow` | only `.ci/full` runs it |
//! | `release` | the same, and it needs a release build and the whole machine |
//! | `brokers` | it needs the features of brokers; `.ci/run` runs only `brokers::quick` and `brokers::fixtures` |
//!
//! A test that lacks a tool fails, and says how to install the tool.
//!
//! | variable | meaning |
//! |---|---|
//! | `ACCEPT_BINARY` | the binary under test; by default the `tidings` of this build |
//! | `ACCEPT_FULL` | if it is set, the loads have their full size, which needs a release build |
//! | `ACCEPT_BROKER` | for tests that name no broker: `nats` (default), `kafka`, `rabbitmq`, or the URL of a running broker |
//! | `ACCEPT_RABBITMQ` | a `rabbitmq-server` to run instead of the one in Debian's package |
//! | `SCREENSHOTS` | the absolute path of a folder for pictures of the dashboard |
#![cfg(test)]
#![expect(clippy::disallowed_methods, reason = "these tests happen in real time")]

mod harness;

mod backup;
mod bench;
mod brokers;
mod chaos;
mod clients;
mod cluster;
mod commands;
mod compaction;
mod compression;
mod consumers;
mod corrupted_state;
mod corruption;
mod dashboard;
mod data_kinds;
mod dependencies;
mod deployment;
mod disk_faults;
mod disk_space;
mod duplicates;
mod erase;
mod go_java;
mod handlers;
mod history;
mod inbox;
mod instances;
mod key_commands;
mod languages;
mod launcher;
mod leaks;
mod log_repair;
mod lone_node;
mod membership;
mod memory;
mod monitoring;
mod new;
#[cfg(feature = "s3")]
mod object_storage;
mod openapi;
mod outbox;
mod postgres;
mod project;
mod release;
mod replies;
mod resources;
mod schemas;
mod shop;
mod slow_disks;
mod startup;
mod state;
mod test_mode;
mod traces;
mod upgrade;
mod users_text;
mod verify;
mod waiting;
mod webhooks;
