//! The members of a group: which events they accept, which batches they hold, and how they resume.

pub(super) mod event_types;
pub(super) mod group_members;
#[cfg(test)]
mod hand_overs_test;
pub(super) mod handler_speed;
pub(super) mod in_flight;
#[cfg(test)]
mod members_test;
pub(super) mod resume;
