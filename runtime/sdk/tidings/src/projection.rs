//! Projections: tables that a service derives from events, stored in a redb file.
//!
//! One transaction stores the changes of a batch together with the sources and IDs of its events, and is on disk before
//! the batch is acked. So a redelivered event is never applied twice, and a crash between commit and ack loses nothing.
//!
//! ```
//! use tidings::prelude::*;
//! use tidings::redb::{ReadableTable, TableDefinition};
//!
//! # #[derive(Event, Serialize, Deserialize)]
//! # #[event(topic = "orders", type = "order.paid.v1", key = customer)]
//! # struct OrderPaid { customer: String, cents: u64 }
//! const REVENUE: TableDefinition<&str, u64> = TableDefinition::new("revenue");
//!
//! struct Revenue { projection: Projection }
//!
//! impl Service for Revenue {
//!     const NAME: &'static str = "revenue";
//!
//!     fn plan(plan: Plan<Self>) -> Plan<Self> {
//!         // Each process has a file of its own, so each one must receive every event.
//!         plan.broadcast().workers(1).on(Self::order_paid)
//!     }
//! }
//!
//! impl Revenue {
//!     async fn order_paid(&mut self, batch: Batch<OrderPaid>, _: &mut BatchCx) -> Handled {
//!         let write = self.projection.apply(batch, |tables, orders| {
//!             let mut revenue = tables.open_table(REVENUE)?;
//!             for OrderPaid { customer, cents } in orders.into_iter().map(|item| item.event) {
//!                 let before = revenue.get(customer.as_str())?.map_or(0, |row| row.value());
//!                 revenue.insert(customer.as_str(), before + cents)?;
//!             }
//!             Ok(())
//!         });
//!         write.await
//!     }
//! }
//!
//! fn add_to(node: Node) -> Node {
//!     let file = node.services_dir().join("revenue.redb");
//!     let projection = Projection::at(file).table(REVENUE);
//!     node.service_with(move |_| {
//!         let projection = projection.clone();
//!         async move {
//!             projection.open()?;
//!             Ok(Revenue { projection })
//!         }
//!     })
//! }
//! ```
//!
//! A projection is some milliseconds behind its topics. A route that has to read its own write waits
//! with [`Publisher::wait_for`](crate::publish::Publisher::wait_for).
//!
//! A rebuilt projection has only the retained events, and its handlers run again with all their effects. To rebuild it,
//! stop the node, move the file away, start the node, and rewind the service to the start of its topics:
//! `tidings service seek SERVICE --topic TOPIC --to start`.

use std::fmt;
use std::fs::DirBuilder;
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::RwLock;
use redb::{
    Database, Key, ReadTransaction, ReadableDatabase, ReadableTable, ReadableTableMetadata,
    TableDefinition, TableError, TableHandle, Value, WriteTransaction,
};
use thiserror::Error;
use tidings_types::layout::headers::{CAUSE, RECORD, SOURCE};
use tidings_types::limits::GROUP_IN_FLIGHT_EVENTS_MAX;
use tokio::task::spawn_blocking;

use crate::batch::{Batch, Item};
use crate::failure::Handled;
use crate::projection_check::IN_CONSTRUCTOR;

/// Ids of the newest applied events.
const SEEN: TableDefinition<'_, &str, ()> = TableDefinition::new("seen");
/// Ids of the events before them.
const SEEN_BEFORE: TableDefinition<'_, &str, ()> = TableDefinition::new("seen_before");
/// The id of the cluster whose events were applied.
const SEEN_IN: TableDefinition<'_, (), &str> = TableDefinition::new("seen_in");
/// Largest number of ids in each of these tables. Without a bound the file would grow forever; two
/// full tables take about 200 MB.
const SEEN_MAX: u64 = 1_000_000;

const _: () = assert!(
    (GROUP_IN_FLIGHT_EVENTS_MAX as u64) < SEEN_MAX,
    "the id of an event that can be redelivered must still be stored"
);

/// Tables in a redb file. Cheap to clone; all clones share the file.
///
/// It remembers the IDs of the last million events or more, and applies events with the same topic, ID, type, key and
/// headers `source` and `tidings-record` once. An event that a handler emits again after a seek is applied again, unless the handler sets its ID
/// explicitly. The tables `seen` and `seen_before` hold these IDs, and `seen_in` their cluster; all other names are
/// free.
#[derive(Clone)]
pub struct Projection {
    file: Arc<Path>,
    tables: Vec<(String, CreateTable)>,
    /// The database, which is opened at first use: by then the node has locked its data directory.
    database: Arc<RwLock<Option<Database>>>,
}

type CreateTable = fn(&WriteTransaction, &str) -> Result<(), TableError>;

const REBUILD: &str = "keep the file; see the `tidings::projection` docs for how to rebuild it";

/// Why a projection cannot be read or changed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum Error {
    /// The file is corrupted, or not a redb file.
    #[error("projection {} is corrupted: {cause}; {REBUILD}", file.display())]
    Corrupted {
        /// The projection's file.
        file: PathBuf,
        /// The redb error.
        cause: redb::Error,
    },
    /// Another version of redb or of the service wrote the file.
    #[error("projection {} was written by another version: {cause}; {REBUILD}", file.display())]
    OtherVersion {
        /// The projection's file.
        file: PathBuf,
        /// The redb error.
        cause: redb::Error,
    },
    /// The file predates a restore or a recovery, so it may contain events that were rolled back.
    #[error("projection {} contains events from another cluster, {cluster}; {REBUILD}", file.display())]
    OtherCluster {
        /// The projection's file.
        file: PathBuf,
        /// The ID of the cluster whose events it has.
        cluster: String,
    },
    /// An I/O error, or a table that does not exist. Nothing was changed.
    #[error("projection {}: {cause}", file.display())]
    Storage {
        /// The projection's file.
        file: PathBuf,
        /// The redb error.
        cause: redb::Error,
    },
}

impl Projection {
    /// The projection in this file, which is created if it does not exist.
    pub fn at(file: impl Into<PathBuf>) -> Self {
        Self { file: file.into().into(), tables: Vec::new(), database: Arc::default() }
    }

    /// Creates a table when the file is opened, so that it can be read before the first event.
    #[must_use]
    pub fn table<K: Key + 'static, V: Value + 'static>(
        mut self,
        table: TableDefinition<'_, K, V>,
    ) -> Self {
        let create: CreateTable = |transaction, name| {
            transaction.open_table(TableDefinition::<K, V>::new(name)).map(drop)
        };
        self.tables.push((table.name().to_owned(), create));
        self
    }

    /// Opens the file and checks all of it. Blocks the thread.
    ///
    /// In [`Node::service_with`](crate::node::Node::service_with) a corrupted file then keeps the workers from starting,
    /// and the events wait. Otherwise each event fails until it is a dead letter. The call is optional, unless a handler
    /// of a plain `broadcast()` can return without calling [`apply`](Self::apply).
    ///
    /// # Errors
    /// [`Error::Corrupted`] if the file fails its check, [`Error::OtherVersion`] if its format or its
    /// tables differ, and [`Error::Storage`] after an I/O error.
    pub fn open(&self) -> Result<(), Error> {
        if let Ok(Some(check)) = IN_CONSTRUCTOR.try_with(Clone::clone) {
            check.pass();
        }
        self.ensure_open()
    }

    fn ensure_open(&self) -> Result<(), Error> {
        let mut database = self.database.write();
        if database.is_none() {
            *database = Some(self.open_file().map_err(|cause| self.error(cause))?);
        }
        Ok(())
    }

    /// Passes the events of a batch that were not applied before to `write`, in one transaction.
    ///
    /// The handler should return the result. On `Ok`, all changes are on disk; on an error, none are.
    ///
    /// # Errors
    /// The failure of `write`, or a file [`Error`](enum@Error) as a retryable failure.
    pub async fn apply<E: Send + 'static>(
        &self,
        batch: Batch<E>,
        write: impl FnOnce(&WriteTransaction, Vec<Item<E>>) -> Handled + Send + 'static,
    ) -> Handled {
        if let Some(check) = &batch.context.projection_check {
            check.pass();
        }
        let projection = self.clone();
        let file = self.file.to_path_buf();
        let apply = move |database: &Database| {
            let transaction = database.begin_write()?;
            if let Some(cluster) = other_cluster(&transaction, &batch)? {
                return Ok(Err(Error::OtherCluster { file, cluster }.into()));
            }
            let new = new_events(&transaction, batch)?;
            if new.is_empty() {
                return Ok(Ok(()));
            }
            let written = write(&transaction, new);
            if written.is_ok() {
                transaction.commit()?;
            }
            Ok(written)
        };
        // A commit waits for the disk, so it needs a thread that may block.
        spawn_blocking(move || projection.with(apply)).await??
    }

    /// Reads a snapshot of the tables. Blocks the thread while it reads from disk.
    ///
    /// # Errors
    /// The same errors as [`open`](Self::open), and [`Error::Storage`] if `read` fails.
    pub fn read<T>(
        &self,
        read: impl FnOnce(&ReadTransaction) -> Result<T, redb::Error>,
    ) -> Result<T, Error> {
        self.with(|database| read(&database.begin_read()?))
    }

    fn with<T>(&self, work: impl FnOnce(&Database) -> Result<T, redb::Error>) -> Result<T, Error> {
        let result = loop {
            let database = self.database.read();
            if let Some(database) = &*database {
                break work(database);
            }
            drop(database);
            self.ensure_open()?;
        };
        // After an I/O error, redb refuses everything until the file is opened again. The lock waits
        // for all other users, because redb does not open a file that is still open.
        if let Err(redb::Error::Io(_) | redb::Error::Backend(_) | redb::Error::PreviousIo) = &result
        {
            *self.database.write() = None;
        }
        result.map_err(|cause| self.error(cause))
    }

    fn open_file(&self) -> Result<Database, redb::Error> {
        if let Some(parent) = self.file.parent() {
            // A data directory that somebody else has created may be open to other accounts.
            DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
        }
        // Without the check, redb trusts the file and may panic when it reads a corrupted page.
        let database = Database::builder().set_check_integrity_on_open(true).create(&self.file)?;
        let transaction = database.begin_write()?;
        for (name, create) in &self.tables {
            create(&transaction, name)?;
        }
        transaction.commit()?;
        Ok(database)
    }

    fn error(&self, cause: redb::Error) -> Error {
        let file = self.file.to_path_buf();
        match &cause {
            redb::Error::Corrupted(_) => Error::Corrupted { file, cause },
            redb::Error::Io(error) if error.kind() == ErrorKind::InvalidData => {
                Error::Corrupted { file, cause }
            }
            redb::Error::UpgradeRequired(_)
            | redb::Error::TableTypeMismatch { .. }
            | redb::Error::TypeDefinitionChanged { .. } => Error::OtherVersion { file, cause },
            _ => Error::Storage { file, cause },
        }
    }
}

impl fmt::Debug for Projection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Projection").field("file", &self.file).finish_non_exhaustive()
    }
}

/// Notes the cluster of the first batch. Returns that cluster if this batch is from another one.
fn other_cluster<E>(
    transaction: &WriteTransaction,
    batch: &Batch<E>,
) -> Result<Option<String>, redb::Error> {
    // The history of a broker outlives the data directory.
    if batch.iter().all(|item| item.delivery.event.origin().is_some()) {
        return Ok(None);
    }
    let mut table = transaction.open_table(SEEN_IN)?;
    let cluster = batch.context.publisher().cluster_id();
    let noted = table.get(())?.map(|row| row.value().to_owned());
    if noted.is_none() {
        table.insert((), cluster.as_str())?;
    }
    Ok(noted.filter(|noted| *noted != cluster))
}

/// Returns the events whose ids are not stored, and stores them.
fn new_events<E>(
    transaction: &WriteTransaction,
    batch: Batch<E>,
) -> Result<Vec<Item<E>>, redb::Error> {
    forget_old_ids(transaction, SEEN_MAX)?;
    let mut seen = transaction.open_table(SEEN)?;
    let seen_before = transaction.open_table(SEEN_BEFORE)?;
    let mut new = Vec::with_capacity(batch.len());
    for item in batch {
        let id = unique_id(&item);
        // Files of earlier releases have the id alone, which matches every type and key.
        if seen_before.get(&*id)?.is_some() || seen.get(&*id)?.is_some() {
            continue;
        }
        let event = &item.delivery.event;
        let record = event.header(RECORD).unwrap_or_default();
        let id = format!("{id}\n{:016x}{record}", event.type_and_key_hash());
        if seen_before.get(&*id)?.is_none() && seen.insert(&*id, ())?.is_none() {
            new.push(item);
        }
    }
    Ok(new)
}

/// An event's id with its scope. Programs choose their ids independently of each other, so an
/// id alone does not identify an event. Topics and ids have no spaces.
fn unique_id<E>(item: &Item<E>) -> String {
    let event = &item.delivery.event;
    let kind = match event.header(CAUSE) {
        None => "published".to_owned(),
        // The log has a derived id twice only after a deliberate replay, which must take effect.
        Some(_) if event.origin().is_none() && event.has_derived_id() => event.time_ms.to_string(),
        Some(_) => "emitted".to_owned(),
    };
    format!("{} {} {kind} {}", item.topic, event.id(), event.header(SOURCE).unwrap_or_default())
}

/// Replaces the older table of ids by the newer one when that is full.
fn forget_old_ids(transaction: &WriteTransaction, seen_max: u64) -> Result<(), redb::Error> {
    if transaction.open_table(SEEN)?.len()? >= seen_max {
        transaction.delete_table(SEEN_BEFORE)?;
        transaction.rename_table(SEEN, SEEN_BEFORE)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs::{read, write};
    use std::io;
    use std::sync::atomic::{AtomicBool, Ordering};

    use redb::StorageBackend;
    use redb::backends::InMemoryBackend;
    use tempfile::TempDir;

    use super::*;

    const WORDS: TableDefinition<'_, &str, u64> = TableDefinition::new("words");

    fn add(projection: &Projection, word: &str) -> Result<(), Error> {
        projection.with(|database| {
            let transaction = database.begin_write()?;
            transaction.open_table(WORDS)?.insert(word, 1)?;
            Ok(transaction.commit()?)
        })
    }

    fn has(projection: &Projection, word: &str) -> bool {
        projection.read(|tables| Ok(tables.open_table(WORDS)?.get(word)?.is_some())).unwrap()
    }

    /// Ids must not stay forever, and the newest ones must stay: with two ids in a table, we add five.
    #[test]
    fn newest_ids_are_remembered() {
        let dir = TempDir::new().unwrap();
        let projection = Projection::at(dir.path().join("ids.redb"));
        let remembered = projection.with(|database| {
            let transaction = database.begin_write()?;
            for id in ["a", "b", "c", "d", "e"] {
                forget_old_ids(&transaction, 2)?;
                transaction.open_table(SEEN)?.insert(id, ())?;
            }
            let seen = transaction.open_table(SEEN)?;
            let before = transaction.open_table(SEEN_BEFORE)?;
            let ids = before.iter()?.chain(seen.iter()?).map(|row| Ok(row?.0.value().to_owned()));
            ids.collect::<Result<Vec<_>, redb::Error>>()
        });
        assert_eq!(remembered.unwrap(), ["c", "d", "e"]);
    }

    /// A file that cannot be used must be reported by name, with what is wrong: we corrupt a file in
    /// several ways, and open one with tables of other types.
    #[test]
    fn unusable_files_are_named() {
        let dir = TempDir::new().unwrap();
        let file = dir.path().join("sub").join("words.redb");
        let projection = Projection::at(&file).table(WORDS);
        assert!(!has(&projection, "needle"), "a new table can be read");
        add(&projection, "needle").unwrap();
        drop(projection);

        let changed = TableDefinition::<'static, u64, u64>::new("words");
        let error = Projection::at(&file).table(changed).open().unwrap_err();
        assert!(matches!(error, Error::OtherVersion { .. }), "{error}");
        assert!(
            error.to_string().contains("words.redb was written by another version: "),
            "{error}"
        );

        let good = read(&file).unwrap();
        let mut altered = good.clone();
        let places: Vec<_> =
            good.windows(6).enumerate().filter(|(_, text)| text == b"needle").collect();
        assert!(!places.is_empty());
        places.iter().for_each(|(place, _)| altered[*place] = b'N');
        let no_redb = b"{}".repeat(5_000);
        for (how, bytes) in [
            ("one character", &*altered),
            ("cut short", &good[..good.len() / 2]),
            ("another format", &*no_redb),
        ] {
            write(&file, bytes).unwrap();
            let error = Projection::at(&file).table(WORDS).open().unwrap_err();
            assert!(matches!(error, Error::Corrupted { .. }), "{how}: {error:?}");
            assert!(error.to_string().contains("words.redb is corrupted: "), "{how}: {error}");
        }
        write(&file, good).unwrap();
        assert!(has(&Projection::at(&file).table(WORDS), "needle"), "the file itself is good");
    }

    /// A disk in memory that reports "no space" once it is marked full.
    #[derive(Debug)]
    struct FullDisk(InMemoryBackend, Arc<AtomicBool>);

    impl StorageBackend for FullDisk {
        fn len(&self) -> io::Result<u64> {
            self.0.len()
        }

        fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
            self.0.read(offset, out)
        }

        fn set_len(&self, len: u64) -> io::Result<()> {
            self.0.set_len(len)
        }

        fn sync_data(&self) -> io::Result<()> {
            self.0.sync_data()
        }

        fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
            if self.1.load(Ordering::Relaxed) {
                return Err(ErrorKind::StorageFull.into());
            }
            self.0.write(offset, data)
        }
    }

    /// A disk that is full for a moment must not stop the projection until the next restart: after a
    /// failed write we try again on a good disk.
    #[test]
    fn file_is_opened_again_after_an_io_error() {
        let dir = TempDir::new().unwrap();
        let projection = Projection::at(dir.path().join("words.redb")).table(WORDS);
        add(&projection, "a").unwrap();

        let is_full = Arc::new(AtomicBool::new(false));
        let disk = FullDisk(InMemoryBackend::new(), Arc::clone(&is_full));
        let full = Database::builder().create_with_backend(disk).unwrap();
        is_full.store(true, Ordering::Relaxed);
        *projection.database.write() = Some(full);
        let error = add(&projection, "b").unwrap_err();
        assert!(matches!(error, Error::Storage { .. }), "{error:?}");

        assert!(has(&projection, "a"));
        add(&projection, "b").unwrap();
        assert!(has(&projection, "b"));
    }
}
