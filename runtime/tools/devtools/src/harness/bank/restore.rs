//! Takes a backup under load, and collects the books of a new cluster that is restored from it.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use tidings_launcher::process::NodeCommand;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::harness::NoAnswer;
use crate::harness::bank::account::Posting;
use crate::harness::bank::auditor::Auditor;
use crate::harness::bank::books::Books;
use crate::harness::bank::transfers::Transfers;
use crate::harness::journal::Journal;

/// The number of tries of a backup. A fault can interrupt a backup. The next backup continues with its files.
const BACKUP_TRIES: u32 = 5;
const TRY_AGAIN: Duration = Duration::from_secs(1);
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// The directory of the backup, and the lone node that gets it.
pub struct Restore {
    pub backups: PathBuf,
    /// The command that runs the service and its route.
    pub command: NodeCommand,
    pub port: u16,
    pub data: PathBuf,
}

/// The publishes that were acknowledged before a backup began, each with its offset.
type Promised = Vec<(usize, Posting)>;

impl Restore {
    pub(super) async fn back_up(
        &self,
        journal: &Journal,
        transfers: &Transfers,
    ) -> Result<Promised, NoAnswer> {
        let promised = transfers.acknowledged(0);
        let mut n_tries = 1;
        loop {
            let words = [servers(journal), "backup".into(), self.backups.clone().into()];
            match tidings(words).await {
                Err(_) if n_tries < BACKUP_TRIES => n_tries += 1,
                result => return result.map(|()| promised),
            }
            sleep(TRY_AGAIN).await;
        }
    }

    /// The new cluster continues on its own: it handles the open events of the backup, and its holds expire.
    pub(super) async fn books(
        &self,
        acknowledged: Promised,
        original: &Books,
        n_accounts: u32,
    ) -> Result<Books, NoAnswer> {
        let Self { backups, command, port, data } = self;
        tidings(["backup".into(), "restore".into(), backups.into(), "--data".into(), data.into()])
            .await?;
        let mut node = command.start()?;
        node.wait_until_ready(*port, READY_TIMEOUT).await?;
        let n_shared = acknowledged.iter().map(|(offset, _)| offset + 1).max().unwrap_or_default();
        let name = "the restored cluster".to_owned();
        let mut auditor =
            Auditor::new(Books { name, acknowledged, ..Books::default() }, n_accounts);
        // Both clusters have the same events up to the last promised event, also if these are deleted by now.
        let start = auditor.log_start(*port).await?;
        if n_shared < start {
            return Err("retention has deleted events that only this cluster had".into());
        }
        let n_deleted = if start == 0 { 0 } else { n_shared };
        auditor.books.log.extend(original.log.iter().take(n_deleted));
        auditor.read_log(*port).await?;
        auditor.close(&[("n1".to_owned(), *port)]).await?;
        Ok(auditor.books)
    }
}

/// The flag that names all nodes that run.
pub(super) fn servers(journal: &Journal) -> OsString {
    let addresses = journal.addresses().borrow().clone();
    let urls = addresses.iter().filter_map(|it| Some(format!("http://127.0.0.1:{}", it.port?)));
    format!("--server={}", urls.collect::<Vec<_>>().join(",")).into()
}

/// Runs a command of this binary, as an operator would.
pub(super) async fn tidings(words: impl IntoIterator<Item = OsString>) -> Result<(), NoAnswer> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(words);
    let output = spawn_blocking(move || command.output()).await??;
    if output.status.success() {
        return Ok(());
    }
    Err(String::from_utf8_lossy(&output.stderr).trim().into())
}
