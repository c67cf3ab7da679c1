//! Opens the location of backups: a directory or an `s3://` URL, with or without encryption.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use tidings_backup::{BackupDirectory, Storage, check_key_kind, check_unencrypted};
use tidings_command::error::CliError;
use tidings_command::output::shell_quote;
use tidings_config::text_file;
use tidings_log::{OpenError, RealDisk};

use crate::command::backup_text::failure;

#[derive(Debug, clap::Args)]
pub(crate) struct KeyFlag {
    /// Encrypt and decrypt the backups with the secret key in this file, which `age-keygen` creates
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

/// What a command does with a location.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    /// Reads without a lock, so that it neither waits for a running backup nor blocks one.
    Peek,
    AddBackup,
    /// The location is the folder of exports, which has a lock of its own.
    AddExport,
}

impl KeyFlag {
    /// Opens and locks a location, and checks that the key is the right one for it.
    pub(crate) fn open(
        &self,
        location: &Path,
        access: Access,
    ) -> Result<Arc<dyn Storage>, CliError> {
        let Some(path) = &self.key_file else {
            let storage = open_storage(location, access)?;
            check_unencrypted(&*storage).map_err(|error| failure(location, &error))?;
            return Ok(storage);
        };
        // An error about that file would print its name.
        if path.to_string_lossy().contains("AGE-SECRET-KEY-") {
            return Err(CliError::Usage {
                what: "--key-file needs a path, but was given a key".to_owned(),
                help: "save the key in a file",
            });
        }
        let unreadable =
            |error: io::Error| CliError::File { path: path.clone(), reason: error.to_string() };
        let content = fs::read(path).map_err(unreadable)?;
        check_key_kind(&content).map_err(|error| failure(path, &error))?;
        let key = text_file::read_from(&*content).map_err(unreadable)?;
        open_encrypted(location, access, &key)
    }

    pub(crate) fn backups(
        &self,
        location: &Path,
        access: Access,
    ) -> Result<BackupDirectory, CliError> {
        Ok(BackupDirectory::new(self.open(location, access)?))
    }

    /// The location and the key, as arguments for a suggested command.
    pub(crate) fn arguments(&self, location: &Path) -> String {
        let quote = |path: &Path| shell_quote(&path.display().to_string());
        match &self.key_file {
            Some(key_file) => format!("{} --key-file {}", quote(location), quote(key_file)),
            None => quote(location),
        }
    }
}

fn open_storage(location: &Path, access: Access) -> Result<Arc<dyn Storage>, CliError> {
    let text = location.to_string_lossy();
    // Errors and hints print the location.
    let authority = text.split_once("://").and_then(|(_, rest)| rest.split('/').next());
    if authority.is_some_and(|authority| authority.contains([':', '@'])) {
        return Err(CliError::Usage {
            what: "a backup's URL must have no user, password or port".to_owned(),
            help: "set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT_URL instead",
        });
    }
    if text.starts_with("s3://") {
        return open_bucket(location, access);
    }
    // Otherwise the backup would silently go into a local directory such as `gs:`.
    if text.contains("://") || text.starts_with("s3:") {
        let what = format!("{text} is neither a directory nor an s3:// URL");
        let help =
            "other object stores work through their S3 API; set AWS_ENDPOINT_URL to its address";
        return Err(CliError::Usage { what, help });
    }
    let opened = match access {
        Access::Read => RealDisk::open_read_only(location),
        Access::Peek => Ok(RealDisk::open_unlocked(location)),
        Access::AddBackup | Access::AddExport => RealDisk::open(location),
    };
    match opened {
        Ok(disk) => Ok(Arc::new(disk)),
        Err(OpenError::InUse { .. }) => Err(CliError::Node {
            exit: 1,
            code: "T0622",
            what: format!("{text} is in use by another backup, a check, a restore or a node"),
            help: "wait for that process to exit, or choose another directory".to_owned(),
        }),
        Err(error) => Err(failure(location, &error.into())),
    }
}

#[cfg(feature = "s3")]
fn open_bucket(location: &Path, access: Access) -> Result<Arc<dyn Storage>, CliError> {
    let failed = |error| failure(location, &error);
    let clock = Arc::new(tidings_actors::time::clock::SystemClock);
    let bucket =
        tidings_backup::Bucket::open(&location.to_string_lossy(), clock).map_err(failed)?;
    let bucket = Arc::new(bucket);
    if matches!(access, Access::AddBackup | Access::AddExport) {
        unlock_on_signal(Arc::downgrade(&bucket))?;
        bucket.lock().map_err(failed)?;
    }
    Ok(bucket)
}

/// Makes Ctrl-C and SIGTERM release the lock before they end the process, so that the next backup need not wait.
#[cfg(feature = "s3")]
fn unlock_on_signal(bucket: std::sync::Weak<tidings_backup::Bucket>) -> io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};

    /// The user may have pressed Ctrl-C because the server is not responding.
    const UNLOCK_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut terminate, mut interrupt) = {
        let _entered = runtime.enter();
        (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?)
    };
    let wait = async move {
        let received = tokio::select! {
            _ = terminate.recv() => SignalKind::terminate(),
            _ = interrupt.recv() => SignalKind::interrupt(),
        };
        if let Some(bucket) = bucket.upgrade() {
            let unlocked = tokio::task::spawn_blocking(move || bucket.unlock());
            let _ = tokio::time::timeout(UNLOCK_TIMEOUT, unlocked).await;
        }
        std::process::exit(128 + received.as_raw_value());
    };
    std::thread::Builder::new().spawn(move || runtime.block_on(wait))?;
    Ok(())
}

#[cfg(feature = "s3")]
fn open_encrypted(
    location: &Path,
    access: Access,
    key: &str,
) -> Result<Arc<dyn Storage>, CliError> {
    let failed = |error| failure(location, &error);
    let storage = open_storage(location, access)?;
    let encrypted = tidings_backup::Encrypted::open(storage, key).map_err(failed)?;
    if access == Access::AddBackup {
        encrypted.mark(tidings_backup::EXPORTS).map_err(failed)?;
    }
    Ok(Arc::new(encrypted))
}

#[cfg(not(feature = "s3"))]
fn open_bucket(_: &Path, _: Access) -> Result<Arc<dyn Storage>, CliError> {
    Err(missing_feature("object storage"))
}

#[cfg(not(feature = "s3"))]
fn open_encrypted(_: &Path, _: Access, _: &str) -> Result<Arc<dyn Storage>, CliError> {
    Err(missing_feature("encrypted backups"))
}

#[cfg(not(feature = "s3"))]
fn missing_feature(what: &str) -> CliError {
    CliError::Usage {
        what: format!("this program was built without support for {what}"),
        help: "install a tidings package, or build it with `--features s3`",
    }
}
