//! Files and command lines of the nodes that `tidings verify` starts.

use std::error::Error;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use tidings_command::error::CliError;
use tidings_launcher::process::NodeCommand;
use tidings_launcher::ready_check::ReadyCheck;
use tidings_launcher::temporary::{self, TemporaryNode};
use tidings_types::cell::Cell;

use crate::harness::bank::run::Restore;
use crate::harness::broker::DEAD_LETTERS;
use crate::harness::nemesis::NodeSetup;

/// The data of the nodes, and a directory for certificates and sockets.
pub(super) struct Dir {
    data: Option<PathBuf>,
    scratch: tempfile::TempDir,
}

impl Dir {
    /// Chooses the directories of a run. A used directory is refused: events of another run would be reported as never
    /// published.
    pub(super) fn new(data: Option<&Path>) -> Result<Self, CliError> {
        let is_used = |path: &Path| path.read_dir().is_ok_and(|mut it| it.next().is_some());
        if let Some(path) = data.filter(|path| is_used(path)) {
            let what = format!("{} is not empty", path.display());
            return Err(CliError::Usage { what, help: "choose a new or empty directory" });
        }
        Ok(Self { data: data.map(Path::to_owned), scratch: tempfile::tempdir()? })
    }

    pub(super) fn data(&self) -> PathBuf {
        self.data.clone().unwrap_or_else(|| self.scratch().join("data"))
    }

    pub(super) fn scratch(&self) -> &Path {
        self.scratch.path()
    }
}

/// A broker that stores the topics of a run.
pub(super) struct Broker {
    pub(super) url: String,
    /// Each topic and its name at the broker, as in the setting.
    pub(super) topics: String,
    /// Begins the names that the run creates there.
    pub(super) prefix: String,
}

/// The same command with the settings of a cell.
pub(super) fn as_cell(command: NodeCommand, cell: &Cell, broker: &Broker) -> NodeCommand {
    command
        .setting("cell.number", cell.number)
        .setting("cell.founders", cell.n_founders)
        .setting("cell.partitions", cell.n_partitions)
        .setting("cell.url", &broker.url)
        .setting("cell.topics", &broker.topics)
        .setting("cell.name", &broker.prefix)
}

/// How each node is started. `is_alone` says that the run has only one process. `cell` only gives the nodes their
/// names; [`as_cell`] adds its settings.
pub(super) fn nodes(
    found: &[TemporaryNode],
    is_alone: bool,
    broker: Option<&Broker>,
    cell: Option<&Cell>,
    program: &[String],
    dir: &Dir,
    log: &Path,
) -> Result<Vec<NodeSetup>, CliError> {
    let tidings = std::env::current_exe()?;
    let (program, arguments) = program.split_first().expect("a command line has a program");
    let mut nodes = Vec::new();
    for mut node in found.iter().cloned() {
        let prefix = cell.map(|cell| format!("cell-{}.", cell.number)).unwrap_or_default();
        let id = format!("{prefix}{}", node.id);
        node.data = if is_alone { dir.data() } else { dir.data().join(&id) };
        let journal = dir.scratch().join(format!("{id}.sock"));
        let log = log.with_extension(if is_alone { "log".into() } else { format!("{id}.log") });
        if !is_alone {
            // The log of an earlier run with this seed.
            File::create(&log).map_err(|error| file_failed(&log, &error))?;
        }
        let command = NodeCommand::new(program, arguments, log).attached(&tidings);
        let mut command = node.configure(command).setting("log.handlers", journal.display());
        if let Some(Broker { url, topics, .. }) = broker {
            command = command.setting("broker.url", url).setting("broker.topics", topics);
        }
        let name = id;
        let port = node.port;
        let data = node.data;
        let checks = vec![ReadyCheck::Readyz { port }];
        nodes.push(NodeSetup { name, command, new_version: None, port, checks, journal, data });
    }
    Ok(nodes)
}

/// A node that copies the dead letters of this group back from the broker.
pub(super) fn dead_letters(
    broker: &Broker,
    topic_there: &str,
    group: &str,
    dir: &Dir,
    log: &Path,
) -> Result<NodeSetup, CliError> {
    let there = format!("{topic_there}.{group}.dead");
    // Names of streams have no dots.
    let there = if broker.url.starts_with("kafka") { there } else { there.replace('.', "-") };
    let node = temporary::lone_node(&dir.scratch().join("dead-letters"))?;
    let tidings = std::env::current_exe()?;
    let command = NodeCommand::new(&tidings, ["serve", "--quiet"], log.with_extension("dead.log"));
    let command = node
        .configure(command.attached(&tidings))
        .setting("bridge.dead.url", &broker.url)
        .setting("bridge.dead.read", there)
        .setting("bridge.dead.topic", DEAD_LETTERS)
        .setting("bridge.dead.create", true);
    let name = DEAD_LETTERS.to_owned();
    let port = node.port;
    let data = node.data;
    let checks = vec![ReadyCheck::Readyz { port }];
    Ok(NodeSetup { name, command, new_version: None, port, checks, journal: PathBuf::new(), data })
}

/// A lone node with the service of the bank, which starts from a backup.
pub(super) fn restore(dir: &Dir, history: &Path) -> Result<Restore, CliError> {
    let node = temporary::lone_node(&dir.data().join("restored"))?;
    let tidings = std::env::current_exe()?;
    let log = history.with_extension("restored.log");
    File::create(&log).map_err(|error| file_failed(&log, &error))?;
    let command = NodeCommand::new(&tidings, ["verify-node", "bank"], log).attached(&tidings);
    let command = node.configure(command);
    let backups = dir.data().join("backups");
    Ok(Restore { backups, command, port: node.port, data: node.data })
}

/// Base name for the files of a run: its seed, with a number if another run is using it. The returned
/// file is locked, which reserves the name.
pub(super) fn free_name(folder: &Path, seed: u64) -> Result<(String, File), CliError> {
    let numbered = (2..).map(|number: u64| format!("{seed}-{number}"));
    for name in std::iter::once(seed.to_string()).chain(numbered) {
        let path = folder.join(format!("{name}.log"));
        let failed = |error| file_failed(&path, &error);
        let log = File::options().create(true).append(true).open(&path).map_err(failed)?;
        match log.try_lock() {
            Ok(()) => {
                log.set_len(0).map_err(failed)?;
                return Ok((name, log));
            }
            Err(TryLockError::WouldBlock) => {}
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }
    }
    unreachable!("the numbers never end")
}

/// An error about a file.
pub(super) fn file_failed(path: &Path, error: &dyn Error) -> CliError {
    CliError::File { path: path.to_owned(), reason: error.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Concurrent runs of one seed write separate histories.
    #[test]
    fn names_are_free_while_nobody_holds_them() {
        let dir = tempfile::tempdir().unwrap();
        let (first, held) = free_name(dir.path(), 7).unwrap();
        let (second, _held_too) = free_name(dir.path(), 7).unwrap();
        assert_eq!((first.as_str(), second.as_str()), ("7", "7-2"));
        drop(held);
        assert_eq!(free_name(dir.path(), 7).unwrap().0, "7");
    }
}
