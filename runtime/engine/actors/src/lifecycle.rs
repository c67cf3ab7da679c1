//! Starts and stops the parts that every process has: its threads, and its actors.

pub mod threads;
pub mod wiring;

use thiserror::Error;
use tidings_types::limits::GROUP_WORKERS_MAX;
use tidings_types::name::GroupOwner;

use crate::service::spec::ServiceSpec;

/// Why the services of a process cannot run together.
#[derive(Debug, Error)]
pub enum ServicesError {
    /// Two services have the same group.
    #[error("two services in this process are named {group}; rename one")]
    SameGroup { group: String },
    /// The number of workers is out of bounds.
    #[error("service {group} has {n_workers} workers; it must have 1 to {GROUP_WORKERS_MAX}")]
    Workers { group: String, n_workers: usize },
    /// The group's name is too long. The node's name is appended to it for a broadcast service.
    #[error("service name {group} is too long: there must be space for the node's name")]
    NameTooLong { group: String },
}

/// Checks the services of a process whose own groups have this owner.
///
/// # Errors
/// If they have invalid or conflicting options.
pub fn check_services(services: &[ServiceSpec], owner: GroupOwner) -> Result<(), ServicesError> {
    let mut groups = Vec::new();
    for service in services {
        let group = service.group.to_string();
        let n_workers = service.workers;
        if service.is_subscriber() && !(1..=GROUP_WORKERS_MAX).contains(&n_workers) {
            return Err(ServicesError::Workers { group, n_workers });
        }
        if service.group.owned_by(owner).is_err() {
            return Err(ServicesError::NameTooLong { group });
        }
        if groups.contains(&group) {
            return Err(ServicesError::SameGroup { group });
        }
        groups.push(group);
    }
    Ok(())
}
