//! Network partitions for chaos tests on one machine, which need neither root nor a proxy process.
//!
//! A file lists the nodes on one side. Each node checks it when it dials or pings a peer.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use tidings_types::id::NodeId;

/// The nodes that are cut off from the others. Empty if the file does not exist.
pub fn partitioned_nodes(file: &Path) -> BTreeSet<NodeId> {
    let text = fs::read_to_string(file).unwrap_or_default();
    text.split_whitespace().filter_map(|name| name.parse().ok()).collect()
}
