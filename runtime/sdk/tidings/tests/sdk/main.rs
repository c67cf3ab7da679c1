//! The crate as the author of a service uses it, on whole nodes inside the test process.

mod ask_backlog;
mod asks;
mod authoring;
mod cancellations;
mod cells;
mod chaos;
mod child_actors;
mod cluster;
mod examples;
mod faults;
mod node;
mod outcomes;
mod reexports;
mod renames;
mod replies;
mod schedules;
mod services;
mod state;
mod steps;
mod tickets;
mod traces;
mod values;
mod vectors;
mod workflows;
