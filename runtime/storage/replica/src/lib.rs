//! One Raft replica as a pure function from inputs to outputs.
//!
//! The crate combines raft-rs (consensus without I/O or a clock) with `tidings-log` and
//! `tidings-state-machine`. The driver of a [`Replica`] writes, sends and provides the time; the simulator
//! drives several in one thread. No type of raft-rs is visible outside of this crate.
//!
//! The `README.md` of this crate explains membership, histories, snapshots and wipes.

// In reading order; each module uses only the modules above it.
mod options;

mod membership;

mod membership_plan;

mod wipe_task;

mod cluster_clock;

mod disk_speed;

mod disk_health;

mod wire;

mod snapshot_wire;

mod tail_recovery;

mod recovery_wire;

mod wipe_reports;

mod stall;

mod stall_wire;

mod stall_watch;

mod entries_copy;

mod repair_wire;

mod repair_answer;

mod reapply;

mod interface;

mod disk_task;

mod repair;

#[cfg(feature = "fuzz")]
#[doc(hidden)]
pub mod fuzz;

mod history;

mod message_check;

mod fork_check;

mod storage;

mod election_timeouts;

mod first_election;

mod leader_lease;

mod followers;

mod send_window;

mod catch_up;

mod ready;

mod snapshot_sender;

mod event_fetch;

mod row_fetch;

mod row_repair;

mod snapshot_receiver;

mod snapshot_transfers;

mod checkpoint_fetch;

mod admission;

mod proposal_queue;

mod checkpoint_schedule;

mod checkpoint_repair;

mod flush_schedule;

mod archive_schedule;

mod archive_repair;

mod wipe_schedule;

mod apply;

mod open;

mod skipped_entries;

mod log_repair;

mod start_repair;

mod new_cluster;

mod directory_check;

mod status;

mod state_export;

mod replica;

#[cfg(test)]
mod support_test;

pub use directory_check::check_directory;
pub use disk_speed::DiskSpeed;
pub use disk_task::{DiskTaskResult, Written};
pub use followers::MemberStatus;
pub use interface::{Corruption, DiskTask, Input, Output, Proposal, ProposeRefused, RowSource};
pub use membership::{MembershipChange, MembershipStep};
pub use membership_plan::RemovalRefused;
pub use new_cluster::{apply_whole_log, first_checkpoint};
pub use open::{OpenError, RecoveredLog};
pub use options::{ReplicaOptions, TimeoutProfile};
pub use repair_wire::{RepairReply, RepairRequest};
pub use replica::Replica;
pub use stall::{Stall, StallCause};
pub use start_repair::{StartFailure, StartInput, StartRepair};
pub use state_export::{EntriesExport, StateExport};
pub use status::{ReplicaStatus, Role};
pub use wipe_task::{WipeError, WipeTask};
