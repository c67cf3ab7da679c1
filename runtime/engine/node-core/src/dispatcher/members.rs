//! The members of a group: which events they accept, which batches they hold, and how they resume.

#[cfg(test)]
mod claims_test;
pub(super) mod event_types;
pub(super) mod group_members;
pub(super) mod handler_speed;
pub(super) mod in_flight;
#[cfg(test)]
mod members_test;
pub(super) mod resume;
