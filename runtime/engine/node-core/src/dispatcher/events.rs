//! The unsettled events of a group: how they are read, tracked and queued by key.

pub(super) mod healthy_batch;
pub(super) mod key_table;
pub(super) mod log_scan;
pub(super) mod offset_index;
pub(super) mod payload_store;
pub(super) mod slots;
pub(super) mod tracked_events;
