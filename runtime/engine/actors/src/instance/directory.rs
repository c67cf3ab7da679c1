//! The directory in which the services of an instance keep their read models.
//!
//! A read model and the position of its group must survive together, or not at all. So a durable directory
//! has an id that names its groups, and the groups of a temporary directory end with the instance.

use std::fs::{DirBuilder, File, TryLockError};
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use thiserror::Error;
use tidings_resources::private_dir;
use tidings_types::id::{ClusterId, NodeId};
use tidings_types::name::GroupOwner;

/// The name of the file with the id of the directory. It has one line: the id of the directory, a space, and the id
/// of the cluster.
const ID_FILE: &str = "INSTANCE";
const LOCK_FILE: &str = "LOCK";
/// The name of a file that only the directory of a node has.
const NODE_FILE: &str = "IDENTITY";
const TEMPORARY_PREFIX: &str = "tidings-instance-";

/// Where the services of an instance keep data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataDir {
    /// A directory that starts empty, and is deleted when the instance stops, or after a crash by the next instance on
    /// the machine. An instance also runs if it cannot be created.
    Temporary(PathBuf),
    /// A directory that outlives the instance, and that one instance uses at a time.
    Durable(PathBuf),
}

/// Why an instance cannot use its data directory.
#[derive(Debug, Error)]
pub enum DataDirError {
    #[error("cannot use the data directory {}: {error}", dir.display())]
    Io { dir: PathBuf, error: io::Error },
    #[error("another process is using the data directory {}; give each instance its own", dir.display())]
    InUse { dir: PathBuf },
    #[error(
        "{} is the data directory of a node; give the instance another node.data_dir, or none", dir.display()
    )]
    OfNode { dir: PathBuf },
    #[error(
        "the read models in {} come from the cluster {stored}, but the instance connected to the \
         cluster {reached}; check the addresses, or choose a new directory to rebuild them", dir.display()
    )]
    OtherCluster { dir: PathBuf, stored: String, reached: ClusterId },
}

/// A directory that this process uses, until the value is dropped.
#[derive(Debug)]
pub(crate) struct OpenDataDir {
    dir: DataDir,
    _lock: Option<File>,
}

impl DataDir {
    /// A new path in the system's directory for temporary files.
    ///
    /// # Panics
    /// If the system has no random numbers.
    pub fn temporary() -> Self {
        Self::Temporary(std::env::temp_dir().join(format!("{TEMPORARY_PREFIX}{:016x}", random())))
    }

    pub fn path(&self) -> &Path {
        let (Self::Temporary(path) | Self::Durable(path)) = self;
        path
    }

    pub(crate) fn open(self) -> Result<OpenDataDir, DataDirError> {
        let dir = self.path().to_owned();
        if matches!(self, Self::Temporary(_)) {
            dir.parent().into_iter().for_each(remove_abandoned);
            // The file system may be read-only. A service that needs the directory then reports the error.
            return Ok(OpenDataDir { _lock: create_temporary(&dir).ok(), dir: self });
        }
        if dir.join(NODE_FILE).exists() {
            return Err(DataDirError::OfNode { dir });
        }
        let lock = private_dir::create(&dir).and_then(|()| File::create(dir.join(LOCK_FILE)));
        match lock.map_err(TryLockError::Error).and_then(|lock| lock.try_lock().map(|()| lock)) {
            Ok(lock) => Ok(OpenDataDir { dir: self, _lock: Some(lock) }),
            Err(TryLockError::WouldBlock) => Err(DataDirError::InUse { dir }),
            Err(TryLockError::Error(error)) => Err(DataDirError::Io { dir, error }),
        }
    }
}

impl OpenDataDir {
    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// The owner of the groups of broadcast services. A new durable directory gets its id here.
    pub(crate) fn owner(
        &self,
        cluster: ClusterId,
        instance: NodeId,
    ) -> Result<GroupOwner, DataDirError> {
        let DataDir::Durable(dir) = self.dir.clone() else { return Ok(instance.into()) };
        match read_id(&dir).and_then(|id| id.map_or_else(|| write_id(&dir, cluster), Ok)) {
            Ok((owner, stored)) if stored == cluster.to_string() => Ok(owner),
            Ok((_, stored)) => Err(DataDirError::OtherCluster { dir, stored, reached: cluster }),
            Err(error) => Err(DataDirError::Io { dir, error }),
        }
    }
}

impl Drop for OpenDataDir {
    fn drop(&mut self) {
        if let DataDir::Temporary(dir) = &self.dir {
            // It may never have been created.
            let _ = fs::remove_dir_all(dir);
        }
    }
}

/// Creates a temporary directory, and returns its lock. The lock file gets its name only when it is locked, so that no
/// other instance takes the directory for abandoned.
fn create_temporary(dir: &Path) -> io::Result<File> {
    DirBuilder::new().mode(0o700).create(dir)?;
    let unfinished = dir.join(LOCK_FILE).with_extension("tmp");
    let lock = File::create(&unfinished)?;
    lock.lock()?;
    fs::rename(unfinished, dir.join(LOCK_FILE))?;
    Ok(lock)
}

/// Deletes the temporary directories of instances that have crashed. Otherwise a crash loop would fill the disk
/// with read models.
fn remove_abandoned(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let lock = entry.path().join(LOCK_FILE);
        let is_abandoned = entry.file_name().to_string_lossy().starts_with(TEMPORARY_PREFIX)
            && lock.is_file()
            && File::open(lock).is_ok_and(|lock| lock.try_lock().is_ok());
        if is_abandoned {
            // Another instance may be deleting it, too.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

fn read_id(dir: &Path) -> io::Result<Option<(GroupOwner, String)>> {
    let line = match fs::read_to_string(dir.join(ID_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        line => line?,
    };
    let (owner, cluster) = line.trim().split_once(' ').unwrap_or_default();
    match GroupOwner::parse(owner) {
        Some(owner @ GroupOwner::Directory(_)) => Ok(Some((owner, cluster.to_owned()))),
        _ => Err(io::Error::other(format!(
            "the file {ID_FILE} is corrupted; choose a new directory"
        ))),
    }
}

/// Writes the id of a directory, which is durable before its groups acknowledge an event.
fn write_id(dir: &Path, cluster: ClusterId) -> io::Result<(GroupOwner, String)> {
    let owner = GroupOwner::Directory(random());
    let unfinished = dir.join(ID_FILE).with_extension("tmp");
    let mut file = File::create(&unfinished)?;
    writeln!(file, "{owner} {cluster}")?;
    file.sync_all()?;
    fs::rename(unfinished, dir.join(ID_FILE))?;
    File::open(dir)?.sync_all()?;
    Ok((owner, cluster.to_string()))
}

fn random() -> u64 {
    getrandom::u64().expect("the system has random numbers")
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId::new([1; 16]);

    #[test]
    fn a_durable_directory_keeps_its_groups_and_belongs_to_one_process_and_one_cluster() {
        let parent = tempfile::tempdir().unwrap();
        let dir = DataDir::Durable(parent.path().join("data"));
        let first = dir.clone().open().unwrap();
        let owner = first.owner(CLUSTER, NodeId::instance(1)).unwrap();
        assert!(matches!(dir.clone().open(), Err(DataDirError::InUse { .. })));
        drop(first);
        let second = dir.clone().open().unwrap();
        assert_eq!(second.owner(CLUSTER, NodeId::instance(2)).unwrap(), owner);
        let other = second.owner(ClusterId::new([2; 16]), NodeId::instance(2));
        assert!(matches!(other, Err(DataDirError::OtherCluster { .. })));
        fs::write(dir.path().join(NODE_FILE), "").unwrap();
        assert!(matches!(dir.open(), Err(DataDirError::OfNode { .. })));
    }

    #[test]
    fn a_temporary_directory_ends_with_its_instance() {
        let dir = DataDir::temporary();
        let instance = NodeId::instance(1);
        let open = dir.clone().open().unwrap();
        fs::write(dir.path().join("model"), "").unwrap();
        assert_eq!(open.owner(CLUSTER, instance).unwrap(), instance.into());
        drop(open);
        assert!(!dir.path().exists());
    }

    #[test]
    fn the_next_instance_deletes_the_temporary_directory_of_a_crashed_instance() {
        let parent = tempfile::tempdir().unwrap();
        let [running, crashed, next] =
            [1, 2, 3].map(|n| parent.path().join(format!("{TEMPORARY_PREFIX}{n}")));
        let durable = parent.path().join("data");
        drop(DataDir::Durable(durable.clone()).open().unwrap());
        let _running = DataDir::Temporary(running.clone()).open().unwrap();
        drop(create_temporary(&crashed).unwrap());
        let _next = DataDir::Temporary(next).open().unwrap();
        assert_eq!([running, crashed, durable].map(|dir| dir.exists()), [true, false, true]);
    }
}
