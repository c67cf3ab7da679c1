//! Directories for events and keys, which neither other accounts nor `git add .` may take.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

const GITIGNORE: &str = ".gitignore";
const IGNORE_ALL: &str = "# tidings keeps events or keys here, which do not belong in Git.\n*\n";

/// Creates a directory and its parents for their owner only, and [hides it from Git](hide_from_git).
///
/// # Errors
/// If a file operation fails.
pub fn create(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    hide_from_git(dir)
}

/// Makes Git ignore a directory, if it is empty or holds only directories that are hidden already. Any other directory
/// may be somebody's project.
///
/// # Errors
/// If a file operation fails.
pub fn hide_from_git(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        if !is_hidden(&entry?.path()) {
            return Ok(());
        }
    }
    fs::write(dir.join(GITIGNORE), IGNORE_ALL)
}

/// Undoes [`hide_from_git`]. A file that somebody else has written stays.
///
/// # Errors
/// If the file cannot be removed.
pub fn show_to_git(dir: &Path) -> io::Result<()> {
    if is_hidden(dir) { fs::remove_file(dir.join(GITIGNORE)) } else { Ok(()) }
}

fn is_hidden(dir: &Path) -> bool {
    fs::read_to_string(dir.join(GITIGNORE)).is_ok_and(|text| text == IGNORE_ALL)
}
