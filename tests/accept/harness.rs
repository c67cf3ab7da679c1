//! The fixtures of the acceptance tests. Each one cleans up when it is dropped, also after a panic.

mod cli;
mod cluster;
mod collector;
mod disk;
mod node;
mod process;
mod sign_ups;
mod wait;

use std::env::var_os;
use std::io::{Write, stdout};
use std::path::Path;
use std::{fs, thread};

pub(crate) use cli::{Cli, Run, Servers, binary, number, program_beside_binary, tidings};
pub(crate) use cluster::{Cluster, NODES, RELAXED};
pub(crate) use collector::Collector;
pub(crate) use disk::{SmallDisk, Strace};
pub(crate) use node::{Node, RUNTIME, demo, free_port, post_events, test_node};
pub(crate) use process::{Folder, Process, signal};
pub(crate) use sign_ups::{Outcome, Request, SignUps};
pub(crate) use wait::{becomes, eventually, meanwhile, millis, secs, wait_until};

/// The exit code of a node that refuses its settings or its data directory.
pub(crate) const EXIT_REFUSED: Option<i32> = Some(78);

/// Whether the loads have their full size.
pub(crate) fn is_full_size() -> bool {
    var_os("ACCEPT_FULL").is_some()
}

/// Chooses between the size of a load in CI and its full size.
pub(crate) fn sized<T>(short: T, full: T) -> T {
    if is_full_size() { full } else { short }
}

/// Chooses between a limit for a debug build and the promised limit of a release build.
pub(crate) fn by_profile<T>(debug: T, release: T) -> T {
    if cfg!(debug_assertions) { debug } else { release }
}

/// Says that the current test cannot run here. The line passes the capture of the test's output.
pub(crate) fn skip(reason: &str) {
    let line = format!("\nskip {}: {reason}\n", thread::current().name().unwrap());
    stdout().write_all(line.as_bytes()).unwrap();
}

/// Whether the program is installed. If it is not, the current test is reported as skipped.
pub(crate) fn is_installed(program: impl AsRef<Path>) -> bool {
    let folders = var_os("PATH").unwrap_or_default();
    let is_found = std::env::split_paths(&folders).any(|folder| folder.join(&program).is_file());
    if !is_found {
        skip(&format!("{} is not installed", program.as_ref().display()));
    }
    is_found
}

/// The text of a file, which is empty as long as the file does not exist.
pub(crate) fn text_of(file: impl AsRef<Path>) -> String {
    String::from_utf8_lossy(&fs::read(file).unwrap_or_default()).into_owned()
}

#[track_caller]
pub(crate) fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in:\n{text}");
}

/// The rest of the text's first line that contains `part`, after that part.
#[track_caller]
pub(crate) fn line_after<'a>(text: &'a str, part: &str) -> &'a str {
    assert_contains(text, part);
    text.lines().find_map(|line| line.split_once(part)).unwrap().1
}
