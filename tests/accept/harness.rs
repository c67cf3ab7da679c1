//! The fixtures of the acceptance tests. Each one cleans up when it is dropped, also after a panic.

mod browser;
mod cli;
mod cluster;
mod collector;
mod disk;
mod network;
mod nginx;
mod node;
mod ports;
mod process;
mod programs;
mod sign_ups;
mod wait;

use std::env::var_os;
use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};

pub(crate) use browser::{Browser, Look, wants_pictures};
pub(crate) use cli::{Cli, Run, Servers, number};
pub(crate) use cluster::{Cluster, NODES};
pub(crate) use collector::Collector;
pub(crate) use disk::{SmallDisk, Strace};
pub(crate) use network::{Host, Network};
pub(crate) use nginx::{http_proxy, tcp_proxy};
pub(crate) use node::{Node, RUNTIME, is_ready, post_events};
pub(crate) use ports::free_port;
pub(crate) use process::{Folder, Process, signal};
pub(crate) use programs::{
    RELAXED, binary, demo, example, isolated, python, relaxed, script, test_node, through, tidings,
    tool,
};
pub(crate) use sign_ups::{Outcome, Request, SignUps};
pub(crate) use tidings_types::seam::noise;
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

/// Chooses between the load for a debug build and the load for a release build.
pub(crate) fn by_profile<T>(debug: T, release: T) -> T {
    if cfg!(debug_assertions) { debug } else { release }
}

/// Prints a measurement for `benches/targets.py`. Tests don't assert speed.
pub(crate) fn print_figure(name: &str, value: impl Display) {
    println!("figure {name} = {value}");
}

/// The absolute path of a file of this repository.
pub(crate) fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3).unwrap().join(path)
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
