//! Encrypted backups and locks, on an object store in memory. `tests/accept/object_storage.rs` uses a real server.

use std::io;

use age::secrecy::ExposeSecret;
use object_store::memory::InMemory;
use tidings_types::seam::Clock;

use super::*;
use crate::bucket::LockTimes;
use crate::{Bucket, Encrypted, check_key_kind, check_unencrypted};

type Location = Arc<dyn crate::Storage>;

pub(super) struct StoppedClock;

impl Clock for StoppedClock {
    fn now(&self) -> Duration {
        Duration::ZERO
    }

    fn wall_ms(&self) -> u64 {
        0
    }
}

fn bucket(store: &Arc<InMemory>, times: LockTimes) -> Bucket {
    Bucket::new(store.clone(), "shop/backups".into(), Arc::new(StoppedClock), times).unwrap()
}

fn locked_bucket() -> Location {
    let bucket = bucket(&Arc::default(), LockTimes::default());
    bucket.lock().unwrap();
    Arc::new(bucket)
}

fn new_key() -> String {
    format!("# a comment\n{}\n", age::pq::Identity::generate().to_string().expose_secret())
}

fn encrypted(location: &Location, key: &str) -> Result<Location, BackupError> {
    Ok(Arc::new(Encrypted::open(Arc::clone(location), key)?))
}

fn back_up(node: &mut Node, location: &Location) -> Created {
    create(&BackupDirectory::new(Arc::clone(location)), node, KEEP_ONE, &mut |_, _| {}).unwrap()
}

fn restore_from(location: &Location, number: u32) -> Result<Node, BackupError> {
    let disk = MemoryDisk::new();
    let backups = BackupDirectory::new(Arc::clone(location));
    restore(&backups, number, &[], new_node(&disk), &mut |_, _| {})?;
    Ok(Node::open(&disk).unwrap())
}

#[test]
fn an_encrypted_backup_replaces_only_the_files_with_erased_events() {
    let mut node = Node::with_events();
    let location = encrypted(&locked_bucket(), &new_key()).unwrap();
    back_up(&mut node, &location);
    let old_files = location.list("events").unwrap();
    node.publish("c", 2);
    node.erase("a3", |_| {});
    assert_eq!(back_up(&mut node, &location).removed, [1]);

    let files = location.list("events").unwrap();
    let n_kept = old_files.iter().filter(|name| files.contains(name)).count();
    assert!(n_kept > 0 && n_kept == old_files.len() - 1, "{old_files:?} {files:?}");
    assert_eq!(restore_from(&location, 2).unwrap().content(), node.content());
}

/// Otherwise each erasure would make the next backup download all events.
#[test]
fn the_key_list_of_an_encrypted_file_is_readable_on_its_own() {
    let mut node = Node::with_events();
    let location = encrypted(&locked_bucket(), &new_key()).unwrap();
    back_up(&mut node, &location);
    let files = location.list("events").unwrap();
    assert!(!files.is_empty());
    for name in files {
        let file = location.open(&format!("events/{name}")).unwrap();
        assert!(!tidings_log::ErasureFilter::default().concerns_file(file));
    }
}

#[test]
fn a_location_is_only_opened_with_its_own_key() {
    let [plain, secret] = [locked_bucket(), locked_bucket()];
    let key = new_key();
    let mut node = Node::with_events();
    back_up(&mut node, &plain);
    back_up(&mut node, &encrypted(&secret, &key).unwrap());
    for has_manifest in [true, false] {
        assert!(matches!(check_unencrypted(&*secret), Err(BackupError::KeyNeeded)));
        assert!(matches!(encrypted(&secret, &new_key()), Err(BackupError::WrongKey)));
        assert!(matches!(encrypted(&plain, &key), Err(BackupError::NotEncrypted)));
        assert!(encrypted(&secret, &key).is_ok() && check_unencrypted(&*plain).is_ok());
        // A first backup that is interrupted early leaves only rows.
        if has_manifest {
            plain.remove("backup-000001.json").unwrap();
            secret.remove("backup-000001.json").unwrap();
        }
    }
    for invalid in [String::new(), "secret".to_owned(), new_key() + &new_key()] {
        assert!(matches!(encrypted(&plain, &invalid), Err(BackupError::InvalidKey)));
    }
}

#[test]
fn other_kinds_of_keys_are_named() {
    let error = |content: &[u8]| check_key_kind(content).unwrap_err().to_string();
    assert!(error(b"age-encryption.org/v1\n-> scrypt \xff").contains("passphrase"));
    assert!(error(b"# ada\nage1ql3z7hjy54pw3\n").contains("public"));
    assert!(error(b"-----BEGIN OPENSSH PRIVATE KEY-----\n").contains("SSH"));
    check_key_kind(format!("# public key: age1ql3z\n{}", new_key()).as_bytes()).unwrap();
}

/// A location whose credentials may write and list, but not read.
struct WriteOnly(Location);

impl crate::Storage for WriteOnly {
    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        self.0.list(folder)
    }

    fn read(&self, _: &str) -> io::Result<Option<Vec<u8>>> {
        Err(io::ErrorKind::PermissionDenied.into())
    }

    fn open(&self, _: &str) -> io::Result<Box<dyn crate::SeekableFile + '_>> {
        Err(io::ErrorKind::PermissionDenied.into())
    }

    fn has(&self, _: &str, _: u64) -> bool {
        false
    }

    fn write(&self, folder: &str, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.0.write(folder, name, bytes)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.0.remove(path)
    }

    fn sync(&self, folder: &str) -> io::Result<()> {
        self.0.sync(folder)
    }
}

#[test]
fn a_backup_that_cannot_be_read_back_fails() {
    let backups = BackupDirectory::new(Arc::new(WriteOnly(locked_bucket())));
    let created = create(&backups, &mut Node::with_events(), KEEP_ONE, &mut |_, _| {});
    assert!(matches!(created, Err(BackupError::Unreadable { number: 1, .. })), "{created:?}");
}

#[test]
fn a_changed_ciphertext_is_corruption() {
    let bucket = locked_bucket();
    let location = encrypted(&bucket, &new_key()).unwrap();
    back_up(&mut Node::with_events(), &location);
    let name = bucket.list("events").unwrap().remove(0);
    let mut bytes = bucket.read(&format!("events/{name}")).unwrap().unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    bucket.write("events", &name, &bytes).unwrap();
    let error = restore_from(&location, 1).err().unwrap();
    assert!(matches!(&error, BackupError::Corrupted { file, .. } if file.ends_with(&name)));
}

#[test]
fn a_second_writer_must_wait_for_the_end_of_the_first() {
    let store = Arc::default();
    let always_renewed = LockTimes { renew_after: Duration::ZERO, ..LockTimes::default() };
    let [first, second] = [(); 2].map(|()| bucket(&store, always_renewed));
    first.lock().unwrap();
    for _ in 0..2 {
        assert!(matches!(second.lock(), Err(BackupError::Locked { .. })));
        crate::Storage::write(&first, "", "file", b"").unwrap();
    }
    drop(first);
    second.lock().unwrap();
}

/// The other writer may have pruned the files that the first one has uploaded.
#[test]
fn a_writer_whose_lock_was_removed_changes_nothing_more() {
    let store = Arc::default();
    let always_stale = LockTimes { renew_after: Duration::ZERO, stale_after: Duration::ZERO };
    let [suspended, other] = [(); 2].map(|()| bucket(&store, always_stale));
    suspended.lock().unwrap();
    other.lock().unwrap();
    drop(other);
    let suspended: Location = Arc::new(suspended);
    let error = suspended.write("", "backup-000001.json", b"").unwrap_err();
    assert_eq!(error.to_string(), BackupError::LockLost.to_string());
    assert!(suspended.remove("backup-000001.json").is_err());
    assert!(suspended.list("").unwrap().is_empty());
}

#[test]
fn a_large_file_is_uploaded_in_parts() {
    let location = locked_bucket();
    let mut bytes = vec![1; 33 << 20];
    bytes.push(2);
    location.write("states", "large", &bytes).unwrap();
    assert!(location.read("states/large").unwrap() == Some(bytes));
}
