//! Operations on files, with errors that name the path.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crate::error::LaunchError;

/// The result of a removal. A path that did not exist counts as removed.
pub(crate) fn removed(path: &Path, result: io::Result<()>) -> Result<(), LaunchError> {
    match result {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(LaunchError::file(path, error))
        }
        _ => Ok(()),
    }
}

pub(crate) fn absolute(path: &Path) -> Result<PathBuf, LaunchError> {
    std::path::absolute(path).map_err(|error| LaunchError::file(path, error))
}

pub(crate) fn make_private_dir(path: &Path) -> Result<(), LaunchError> {
    let made = DirBuilder::new().recursive(true).mode(0o700).create(path);
    made.map_err(|error| LaunchError::file(path, error))
}

/// Replaces a file at once. Only its owner can read it, because it may hold a token or a secret.
pub(crate) fn write_private_file(path: &Path, text: &str) -> Result<(), LaunchError> {
    let write = || {
        let unfinished = path.with_extension("tmp");
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        options.open(&unfinished)?.write_all(text.as_bytes())?;
        fs::rename(&unfinished, path)
    };
    write().map_err(|error: io::Error| LaunchError::file(path, error))
}

/// The names in a directory, which need not exist.
pub(crate) fn file_names(dir: &Path) -> Result<Vec<String>, LaunchError> {
    let read = || -> io::Result<Vec<String>> {
        fs::read_dir(dir)?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect()
    };
    match read() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        names => names.map_err(|error| LaunchError::file(dir, error)),
    }
}
