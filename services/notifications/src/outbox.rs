//! The default mailer: appends each mail to a file, as one line of JSON.
//!
//! - A line is complete or absent. A failed write is undone, and an incomplete line at the end of
//!   the file is removed when the file is opened.
//! - A mail counts as sent once its line is synced. Workers share syncs: lines that are written
//!   during a sync are covered by the next one.
//! - There is one line per event. The ids of all lines are indexed when the file is opened, which
//!   takes about 20 bytes per line. A mail server would not need this.
//! - After a failed sync it is unknown which lines are on disk. So all lines since the last
//!   successful sync are removed and count as not sent.

use std::collections::HashSet;
use std::fs::{File, OpenOptions, create_dir_all};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use tidings::prelude::{Deserialize, Serialize, Uuid};
use tokio::task::{JoinError, spawn_blocking};

use crate::mailer::{Mail, Mailer};

/// A file with one line per mail. Cheap to clone; all clones share the file.
#[derive(Clone, Debug)]
pub struct Outbox {
    shared: Arc<Shared>,
}

/// A mail may not be in the outbox. Sending it again is safe.
#[derive(Debug, Error)]
pub enum OutboxError {
    /// The file cannot be written.
    #[error("outbox {} cannot be written", file.display())]
    File {
        /// Path of the file.
        file: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// A sync failed, and the line was removed together with others.
    #[error("syncing the outbox failed and the mail was removed; send it again")]
    SyncFailed,
    /// The thread that writes the file panicked.
    #[error("writing the outbox failed: {0}")]
    Thread(#[from] JoinError),
}

#[derive(Debug)]
struct Shared {
    path: PathBuf,
    /// The file, which is opened at first use: by then the node has locked its data directory.
    open: Mutex<OpenFile>,
    /// The lock that is held during a sync. Waiting tasks check afterwards whether it covered their line.
    syncing: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct OpenFile {
    /// Number of times the file was opened.
    n_opens: u64,
    lines: Option<Lines>,
}

#[derive(Debug)]
struct Lines {
    file: Arc<File>,
    /// Device and inode.
    identity: (u64, u64),
    /// End of the last complete line.
    len: u64,
    /// End of the last synced line.
    synced: u64,
    sent: HashSet<u128>,
}

/// End of a line. The mail is sent once the file is synced up to here.
#[derive(Clone, Copy, Debug)]
struct LineEnd {
    n_opens: u64,
    end: u64,
}

/// A line of the file. Scripts rely on the field names.
#[derive(Serialize)]
struct OutboxLine<'a> {
    to: &'a str,
    subject: &'a str,
    body: &'a str,
    event_id: &'a str,
    at: String,
}

#[derive(Deserialize)]
struct Sent {
    event_id: String,
}

impl Outbox {
    /// Uses this file, which is created if it does not exist.
    pub fn at(path: impl Into<PathBuf>) -> Self {
        let open = Mutex::default();
        let syncing = tokio::sync::Mutex::default();
        Self { shared: Arc::new(Shared { path: path.into(), open, syncing }) }
    }
}

impl Mailer for Outbox {
    type Error = OutboxError;

    async fn send(&self, mail: &Mail) -> Result<(), OutboxError> {
        let line = OutboxLine {
            to: mail.to.as_str(),
            subject: &mail.subject,
            body: &mail.body,
            event_id: &mail.event_id,
            at: Timestamp::now().to_string(),
        };
        let mut line = serde_json::to_vec(&line).expect("a struct of text is always JSON");
        line.push(b'\n');
        let id = fingerprint(&mail.event_id);
        let line_end = self.blocking(move |shared| shared.append(id, &line)).await??;

        let _guard = self.shared.syncing.lock().await;
        // Usually the previous sync has covered this line already.
        if self.shared.is_synced(line_end) {
            return Ok(());
        }
        self.blocking(move |shared| shared.sync(line_end)).await?
    }
}

impl Outbox {
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Shared) -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let shared = Arc::clone(&self.shared);
        spawn_blocking(move || work(&shared)).await
    }
}

impl Shared {
    /// Appends a line, unless there is one for the event. The caller must sync it in either case.
    fn append(&self, id: u128, line: &[u8]) -> Result<LineEnd, OutboxError> {
        let mut opening = self.lock();
        // The file may have been moved away, for example by log rotation.
        if opening.lines.as_ref().is_some_and(|lines| !lines.is_at(&self.path)) {
            opening.lines = None;
        }
        if opening.lines.is_none() {
            opening.lines = Some(Lines::open(&self.path).map_err(|error| self.error(error))?);
            opening.n_opens += 1;
        }
        let n_opens = opening.n_opens;
        let lines = opening.lines.as_mut().expect("just opened");
        if !lines.sent.contains(&id) {
            if let Err(error) = lines.write(line) {
                // The next call opens the file again and removes an incomplete line.
                opening.lines = None;
                return Err(self.error(error));
            }
            lines.sent.insert(id);
        }
        Ok(LineEnd { n_opens, end: lines.len })
    }

    fn is_synced(&self, line_end: LineEnd) -> bool {
        self.lock().lines_with(line_end).is_some_and(|lines| line_end.end <= lines.synced)
    }

    fn sync(&self, line_end: LineEnd) -> Result<(), OutboxError> {
        let mut opening = self.lock();
        let Some(lines) = opening.lines_with(line_end) else {
            return Err(OutboxError::SyncFailed);
        };
        let file = Arc::clone(&lines.file);
        let end = lines.len;
        // The lock is released during the sync, so that others can append lines for the next one.
        drop(opening);
        let synced = file.sync_data();

        let mut opening = self.lock();
        if let Err(error) = synced {
            if let Some(lines) = opening.lines_with(line_end) {
                // If this fails, the lines stay in the file. They count as sent once the file
                // is opened again, which syncs them.
                let _ = lines.file.set_len(lines.synced);
                opening.lines = None;
            }
            return Err(self.error(error));
        }
        let Some(lines) = opening.lines_with(line_end) else {
            return Err(OutboxError::SyncFailed);
        };
        lines.synced = end;
        Ok(())
    }

    fn error(&self, source: io::Error) -> OutboxError {
        OutboxError::File { file: self.path.clone(), source }
    }

    fn lock(&self) -> MutexGuard<'_, OpenFile> {
        self.open.lock()
    }
}

impl OpenFile {
    /// The open file, unless it was closed or reopened after this line was written.
    fn lines_with(&mut self, line_end: LineEnd) -> Option<&mut Lines> {
        if self.n_opens != line_end.n_opens {
            return None;
        }
        self.lines.as_mut()
    }
}

impl Lines {
    fn open(path: &Path) -> io::Result<Self> {
        if let Some(parent) = path.parent() {
            create_dir_all(parent)?;
        }
        let is_new = !path.exists();
        let file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        if is_new && let Some(parent) = path.parent() {
            File::open(parent)?.sync_all()?;
        }
        let (len, sent) = read(&file)?;
        file.set_len(len)?;
        // Existing lines may be in the page cache only.
        file.sync_data()?;
        let metadata = file.metadata()?;
        let identity = (metadata.dev(), metadata.ino());
        Ok(Self { file: Arc::new(file), identity, len, synced: len, sent })
    }

    /// Whether the path still names the open file.
    fn is_at(&self, path: &Path) -> bool {
        path.metadata().is_ok_and(|found| (found.dev(), found.ino()) == self.identity)
    }

    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        if let Err(error) = self.file.write_all_at(line, self.len) {
            self.file.set_len(self.len)?;
            return Err(error);
        }
        self.len += line.len() as u64;
        Ok(())
    }
}

/// Returns the end of the last complete line and the ids of all events.
fn read(file: &File) -> io::Result<(u64, HashSet<u128>)> {
    let mut reader = BufReader::new(file);
    let mut sent = HashSet::new();
    let mut len = 0;
    let mut line = Vec::new();
    loop {
        line.clear();
        let n_bytes = reader.read_until(b'\n', &mut line)?;
        if !line.ends_with(b"\n") {
            return Ok((len, sent));
        }
        len += n_bytes as u64;
        // Lines in another format are ignored.
        if let Ok(Sent { event_id }) = serde_json::from_slice(&line) {
            sent.insert(fingerprint(&event_id));
        }
    }
}

/// A 128-bit key for an event id: the id itself if it is a UUID, otherwise a hash.
fn fingerprint(event_id: &str) -> u128 {
    let hash = |salt: u8| {
        let mut hasher = DefaultHasher::new();
        (salt, event_id).hash(&mut hasher);
        u128::from(hasher.finish())
    };
    match Uuid::try_parse(event_id) {
        Ok(id) => id.as_u128(),
        Err(_) => hash(0) << 64 | hash(1),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tokio::task::JoinSet;

    use super::Outbox;
    use crate::mailer::{Mail, Mailer};

    fn mail(event_id: &str) -> Mail {
        let to = "ada@example.org".parse().unwrap();
        let text = || "x\ny".to_owned();
        Mail { to, subject: text(), body: text(), event_id: event_id.to_owned() }
    }

    fn ids(path: &std::path::Path) -> Vec<String> {
        let id = |line: &str| {
            let line: serde_json::Value = serde_json::from_str(line).unwrap();
            line["event_id"].as_str().unwrap().to_owned()
        };
        let mut ids: Vec<_> = fs::read_to_string(path).unwrap().lines().map(id).collect();
        ids.sort();
        ids
    }

    /// There must be one line per event, also if a mail is sent twice, concurrently or after a
    /// restart. An incomplete last line must not corrupt the next one.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn outbox_has_one_complete_line_per_event() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("outbox.jsonl");
        let outbox = Outbox::at(&path);
        let mut senders = JoinSet::new();
        for n in 0..100 {
            let outbox = outbox.clone();
            senders.spawn(async move { outbox.send(&mail(&format!("e-{}", n % 40))).await });
        }
        senders.join_all().await.into_iter().for_each(|sent| sent.unwrap());
        assert_eq!(ids(&path).len(), 40);

        let mut torn = fs::read(&path).unwrap();
        torn.extend(b"{\"to\":\"ada@exa");
        fs::write(&path, torn).unwrap();
        let outbox = Outbox::at(&path);
        outbox.send(&mail("e-7")).await.unwrap();
        outbox.send(&mail("e-new")).await.unwrap();
        let ids = ids(&path);
        assert_eq!((ids.len(), ids.last().unwrap().as_str()), (41, "e-new"));
    }

    /// If the file cannot be written, `send` must return an error, and must succeed once it can be
    /// written.
    #[tokio::test]
    async fn write_error_is_reported_and_does_not_persist() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("outbox.jsonl");
        fs::create_dir(&path).unwrap();
        let outbox = Outbox::at(&path);
        let error = outbox.send(&mail("e-1")).await.unwrap_err();
        assert!(error.to_string().contains("outbox.jsonl"), "{error}");
        fs::remove_dir(&path).unwrap();
        outbox.send(&mail("e-1")).await.unwrap();
        assert_eq!(ids(&path), ["e-1"]);
    }
}
