//! The programs that tests run: the programs of this build, and tools that must be installed.

use std::env::{split_paths, var_os, vars_os};
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::harness::{Run, in_repository};

/// Nodes and their load share the cores of one machine, so most tests relax the timeouts.
pub(crate) const RELAXED: (&str, &str) = ("TIDINGS_REPLICA__TIMEOUTS", "relaxed");
const TEST_NODE: &str = env!("CARGO_BIN_EXE_test-node");

/// The binary under test.
pub(crate) fn binary() -> PathBuf {
    let given = var_os("ACCEPT_BINARY").map(|path| in_repository(path.to_str().unwrap()));
    given.unwrap_or(env!("CARGO_BIN_EXE_tidings").into())
}

/// The binary under test with these arguments, which are separated by spaces.
pub(crate) fn tidings(words: &str) -> Command {
    let mut command = isolated(binary());
    command.args(words.split_whitespace());
    command
}

/// The command for a node with the example services and without simulated users.
pub(crate) fn demo() -> Command {
    tidings("demo --nodes 1 --rate 0")
}

/// The command for a node with services of `test_node/`, which keep their journals in `folder`.
pub(crate) fn test_node(services: &str, folder: &Path) -> Command {
    let mut command = isolated(TEST_NODE);
    command.arg(services).arg(folder);
    command
}

/// The program of an example service. It is a hard link to `test-node`, because a program reports the
/// name of its file.
pub(crate) fn example(name: &str) -> PathBuf {
    let folder = Path::new(TEST_NODE).with_file_name("test-examples");
    fs::create_dir_all(&folder).unwrap();
    // The rename replaces the link of an older build, and other tests never find the name missing.
    let own = tempfile::tempdir_in(&folder).unwrap();
    fs::hard_link(TEST_NODE, own.path().join(name)).unwrap();
    fs::rename(own.path().join(name), folder.join(name)).unwrap();
    folder.join(name)
}

/// The same command with relaxed timeouts.
pub(crate) fn relaxed(mut command: Command) -> Command {
    command.envs([RELAXED]);
    command
}

/// Appends a command to a wrapper that runs it, such as `strace` or `tidings up --`.
pub(crate) fn through(mut wrapper: Command, command: &Command) -> Command {
    wrapper.arg(command.get_program()).args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => wrapper.env(name, value),
            None if wrapper.get_envs().any(|(own, _)| own == name) => continue,
            None => wrapper.env_remove(name),
        };
    }
    wrapper
}

/// A program of another project. Without it the test fails, and names the command that installs it.
#[track_caller]
pub(crate) fn tool(program: impl AsRef<Path>, install: &str) -> Command {
    Command::new(find_tool(program.as_ref(), install))
}

#[track_caller]
pub(super) fn find_tool(program: &Path, install: &str) -> PathBuf {
    let folders = var_os("PATH").unwrap_or_default();
    let found = split_paths(&folders).map(|folder| folder.join(program)).find(|it| it.is_file());
    found.unwrap_or_else(|| panic!("this test needs {}; run `{install}`", program.display()))
}

/// Python, which must have these packages of PyPI. They are separated by spaces.
#[track_caller]
pub(crate) fn python(packages: &str) -> Command {
    const CHECK: &str = "import sys, importlib.metadata as m; [*map(m.version, sys.argv[1:])]";
    let python = || tool("python3", "apt-get install python3");
    let checked = python().args(["-c", CHECK]).args(packages.split_whitespace()).try_text();
    assert!(checked.is_ok(), "this test needs packages for Python; run `pip install {packages}`");
    python()
}

/// The command for a program of this repository in Python (`.py`) or TypeScript (`.ts`, `.mts`). It imports the
/// library that `.ci/install-libraries` has built and installed, and its test kit starts the binary under test.
#[track_caller]
pub(crate) fn script(path: &str) -> Command {
    let interpreter = if path.ends_with(".py") { "python3" } else { "node" };
    let mut command = isolated(tool(interpreter, ".ci/install-tools").get_program());
    command.arg(in_repository(path)).env("TIDINGS_BIN", binary()).env("PYTHONUNBUFFERED", "1");
    command
}

/// Neither the variables of the machine nor the files of a demo in the checkout may influence a test.
pub(crate) fn isolated(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in vars_os() {
        if ["TIDINGS_", "OTEL_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    let folder = env!("CARGO_TARGET_TMPDIR");
    fs::create_dir_all(folder).unwrap();
    command.current_dir(folder);
    command
}
