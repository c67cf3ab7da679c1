//! The credentials that use this node: whether they are still valid, and how much of its resources they may hold.

pub(crate) mod group_topics;
pub(crate) mod keyed_semaphore;
pub mod quotas;
pub mod refused_services;
pub(crate) mod table;
pub mod turns;
