//! Makes the certificates of nodes that have none.

use std::path::Path;

use tidings_link::cluster::certs::{self, AUTHORITY, CERTIFICATE};
use tidings_types::id::{ClusterId, NodeId};

use crate::error::LaunchError;

/// Creates the authority if it does not exist. `cluster` is the id of a cluster that is older.
pub fn create_authority(dir: &Path, cluster: Option<ClusterId>) -> Result<(), LaunchError> {
    if dir.join(AUTHORITY).exists() { Ok(()) } else { Ok(certs::create_authority(dir, cluster)?) }
}

/// Issues a certificate, unless the node has one. Returns whether it is new.
pub fn issue(authority: &Path, node: NodeId, dir: &Path) -> Result<bool, LaunchError> {
    let is_new = !dir.join(CERTIFICATE).exists();
    if is_new {
        certs::issue(authority, node, dir)?;
    }
    Ok(is_new)
}
