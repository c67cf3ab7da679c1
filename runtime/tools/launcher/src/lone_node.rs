//! The data of a lone node, with which `tidings up` continues as the first node of a cluster.

use std::fs;
use std::path::{Path, PathBuf};

use tidings_log::{Identity, RealDisk};
use tidings_types::id::{ClusterId, NodeId};

use crate::error::LaunchError;
use crate::node_lock;

/// Each of these files makes a directory a data directory.
const IDENTITY_FILES: [&str; 2] = ["IDENTITY.copy", "IDENTITY"];
/// Everything else that a node writes.
const PARTS: [&str; 18] = [
    "log",
    "archive",
    "BALLAST",
    "ckpt",
    "store",
    "services",
    "outbox.jsonl",
    "running",
    "peers",
    "CORRUPTED",
    "RESTORING",
    "COMPACTED",
    "WIPED",
    "SECTIONS",
    "SWAP",
    "SCRUBBED",
    "UNREADABLE",
    "LOCK",
];

/// Whether a node has started in this directory.
pub(crate) fn is_data_dir(dir: &Path) -> bool {
    IDENTITY_FILES.iter().any(|name| dir.join(name).exists())
}

#[derive(Debug)]
pub struct LoneNode {
    pub dir: PathBuf,
    pub id: NodeId,
    pub cluster: ClusterId,
}

impl LoneNode {
    /// The stopped node that owns the directory of the cluster, or its parent directory. By default
    /// that is `.tidings`, where `tidings serve` keeps its data.
    pub fn find(cluster_dir: &Path) -> Result<Option<Self>, LaunchError> {
        let dirs = [Some(cluster_dir), cluster_dir.parent()].into_iter().flatten();
        let Some(dir) = dirs.into_iter().find(|dir| is_data_dir(dir)) else {
            return Ok(None);
        };
        let lock = dir.join("LOCK");
        // A second cluster beside it would look as if the events were gone.
        if let Some(pid) = node_lock::owner(&lock, &lock) {
            return Err(LaunchError::DataInUse { pid, data_dir: dir.to_owned() });
        }
        let failed = |error: tidings_log::OpenError| LaunchError::file(dir, error);
        let disk = RealDisk::open_read_only(dir).map_err(failed)?;
        let identity = Identity::read(&disk).map_err(failed)?;
        Ok(identity.map(|it| Self { dir: dir.to_owned(), id: it.node, cluster: it.cluster }))
    }

    /// Moves the data to this directory. If it is interrupted, the next call moves the rest.
    pub fn move_to(&self, data_dir: &Path) -> Result<(), LaunchError> {
        // The files that mark a data directory come last.
        for part in PARTS.into_iter().chain(IDENTITY_FILES) {
            let path = self.dir.join(part);
            if path.exists() {
                fs::rename(&path, data_dir.join(part))
                    .map_err(|error| LaunchError::file(&path, error))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A service whose read model stayed behind would miss the events that it has counted.
    #[test]
    fn read_models_move_with_the_log() {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let [from, to] = [dirs[0].path(), dirs[1].path()];
        let of_node = [
            "IDENTITY",
            "IDENTITY.copy",
            "WIPED",
            "services/a.redb",
            "log/0.seg",
            "archive/0.events",
        ];
        for path in of_node.into_iter().chain(["cluster/notes"]) {
            fs::create_dir_all(from.join(path).parent().unwrap()).unwrap();
            fs::write(from.join(path), "").unwrap();
        }
        let id = NodeId::new(1);
        let cluster = ClusterId::new([1; 16]);
        LoneNode { dir: from.to_owned(), id, cluster }.move_to(to).unwrap();
        assert!(of_node.iter().all(|it| to.join(it).exists()));
        assert!(!is_data_dir(from));
        assert!(from.join("cluster/notes").exists());
    }
}
