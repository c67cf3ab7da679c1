//! Backups in S3, or in any object storage with its API.
//!
//! A writer needs a lock, because its pruning would delete the files of another backup that has no manifest yet. Some
//! servers ignore conditional puts, so the lock uses only listings: a writer creates `locks/RANDOM`, and then gives up
//! if it sees another fresh lock. Of two writers, at least the later one sees the other.
//!
//! A writer replaces its lock every minute. Only the server's clock decides that a lock is stale, and whoever finds a
//! stale lock removes it, so a writer that was suspended notices its loss before it changes anything else.

use std::collections::BTreeMap;
use std::error::Error;
use std::iter::successors;
use std::sync::Arc;
use std::time::Duration;
use std::{env, io};

use bytes::Bytes;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::client::{HttpError, HttpErrorKind};
use object_store::path::Path;
use object_store::{
    ClientConfigKey, ObjectMeta, ObjectStore, ObjectStoreExt, PutPayload, RetryConfig,
    WriteMultipart,
};
use parking_lot::Mutex;
use tidings_types::seam::Clock;
use tokio::runtime::Runtime;

use crate::bucket_fault::BucketFault;
use crate::error::{BackupError, failed};
use crate::storage::{RangeReader, SeekableFile, Storage, path_of};

const LOCKS: &str = "locks";
/// The size of a part. Larger files are uploaded in parts, each with its own timeout and retries.
const PART_BYTES: usize = 32 << 20;
const REQUEST_TIMEOUT: &str = "2m";
const RETRY_FOR: Duration = Duration::from_secs(30);
/// High enough that [`RETRY_FOR`] ends the retries. The default of ten can be used up in two seconds.
const RETRIES_MAX: usize = 300;
/// The attempts for one file. The client counts [`RETRY_FOR`] from the start of a request, so it never repeats a long
/// transfer that breaks.
const TRANSFERS_MAX: u32 = 3;

/// When a lock is renewed, and when it is stale. A request with all its retries must fit between the two.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LockTimes {
    pub(crate) renew_after: Duration,
    pub(crate) stale_after: Duration,
}

impl Default for LockTimes {
    fn default() -> Self {
        Self { renew_after: Duration::from_secs(60), stale_after: Duration::from_secs(300) }
    }
}

/// The objects below a prefix of a bucket. Its methods block, so they must not be called from async code.
pub struct Bucket {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    runtime: Runtime,
    clock: Arc<dyn Clock>,
    times: LockTimes,
    /// `None` until [`Bucket::lock`] succeeds.
    lock: Mutex<Option<Lock>>,
}

struct Lock {
    object: Path,
    /// The monotonic time before its request.
    written_at: Duration,
}

impl Bucket {
    /// Opens `s3://BUCKET/PREFIX` for reading. The credentials, the region and the endpoint come from the usual `AWS_`
    /// variables, or from the identity of the pod or the machine.
    ///
    /// # Errors
    /// If the URL or a variable is invalid. No request is sent yet.
    pub fn open(url: &str, clock: Arc<dyn Clock>) -> Result<Self, BackupError> {
        let variables = env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        Self::open_with(variables.collect(), url, clock)
    }

    pub(crate) fn open_with(
        variables: BTreeMap<String, String>,
        url: &str,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, BackupError> {
        let invalid = |why: String| BackupError::InvalidLocation { why };
        let location = url.strip_prefix("s3://").unwrap_or_default();
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        if bucket.is_empty() {
            return Err(invalid("it names no bucket".to_owned()));
        }
        let prefix = Path::parse(prefix).map_err(|error| invalid(error.to_string()))?;
        let retry = RetryConfig {
            retry_timeout: RETRY_FOR,
            max_retries: RETRIES_MAX,
            ..Default::default()
        };
        let store = settings_of(variables)?
            .with_bucket_name(bucket)
            .with_retry(retry)
            .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), REQUEST_TIMEOUT)
            // Not every server supports it.
            .with_disable_bulk_delete(true)
            .build()
            .map_err(|error| invalid(error.to_string()))?;
        Self::new(Arc::new(store), prefix, clock, LockTimes::default())
    }

    pub(crate) fn new(
        store: Arc<dyn ObjectStore>,
        prefix: Path,
        clock: Arc<dyn Clock>,
        times: LockTimes,
    ) -> Result<Self, BackupError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(failed("starting", "the S3 client"))?;
        Ok(Self { store, prefix, runtime, clock, times, lock: Mutex::new(None) })
    }

    /// Allows writes until the bucket is dropped.
    ///
    /// # Errors
    /// [`BackupError::Locked`] if another process writes here, or did so in the last five minutes and was killed.
    /// Otherwise the error of a request.
    pub fn lock(&self) -> Result<(), BackupError> {
        *self.lock.lock() = Some(self.take_lock(None)?);
        Ok(())
    }

    /// Releases the lock, if this writer has one. Later writes fail with [`BackupError::LockLost`].
    pub fn unlock(&self) {
        if let Some(lock) = self.lock.lock().take() {
            // Otherwise it becomes stale.
            let _ = self.delete(&lock.object);
        }
    }

    /// Writes a new lock, which replaces `previous` if this writer has one.
    fn take_lock(&self, previous: Option<&Path>) -> Result<Lock, BackupError> {
        let number = getrandom::u64().map_err(|error| failed("naming", "a lock")(error.into()))?;
        let object = self.object(&format!("{LOCKS}/{number:016x}"));
        let written_at = self.clock.now();
        retrying(|| self.run(self.store.put(&object, PutPayload::new())))
            .map_err(failed("writing", "a lock"))?;
        if let Err(error) = self.remove_other_locks(&object, previous) {
            // Otherwise it becomes stale.
            let _ = self.delete(&object);
            return Err(error);
        }
        Ok(Lock { object, written_at })
    }

    /// Removes the previous lock and the stale ones. Fails if there is any other, or if the previous lock is gone.
    fn remove_other_locks(&self, own: &Path, previous: Option<&Path>) -> Result<(), BackupError> {
        let locks = self.objects(LOCKS).map_err(failed("listing", "the locks"))?;
        let find = |object: &Path| locks.iter().find(|lock| lock.location == *object);
        let Some(own) = find(own) else { return Err(BackupError::ListingIsStale) };
        if previous.is_some_and(|previous| find(previous).is_none()) {
            return Err(BackupError::LockLost);
        }
        for other in locks.iter().filter(|lock| lock.location != own.location) {
            let age = (own.last_modified - other.last_modified).to_std().unwrap_or_default();
            if Some(&other.location) != previous && age < self.times.stale_after {
                let lock = other.location.to_string();
                return Err(BackupError::Locked { lock, stale_in: self.times.stale_after - age });
            }
            self.delete(&other.location).map_err(failed("removing", "a lock"))?;
        }
        Ok(())
    }

    /// Makes sure that the lock outlasts the next request.
    fn renew_lock(&self) -> io::Result<()> {
        let mut held = self.lock.lock();
        let Some(lock) = held.as_mut() else { return Err(io::Error::other(BackupError::LockLost)) };
        if self.clock.now() >= lock.written_at + self.times.renew_after {
            *lock = self.take_lock(Some(&lock.object)).map_err(io::Error::other)?;
        }
        Ok(())
    }

    fn object(&self, path: &str) -> Path {
        let parts = path.split('/').filter(|part| !part.is_empty());
        parts.fold(self.prefix.clone(), |object, part| object.join(part))
    }

    fn objects(&self, folder: &str) -> io::Result<Vec<ObjectMeta>> {
        let folder = self.object(folder);
        Ok(retrying(|| self.run(self.store.list_with_delimiter(Some(&folder))))?.objects)
    }

    fn delete(&self, object: &Path) -> io::Result<()> {
        match self.run(self.store.delete(object)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    fn upload_in_parts(&self, object: &Path, bytes: &[u8]) -> io::Result<()> {
        let upload = self.run(self.store.put_multipart(object))?;
        let mut upload = WriteMultipart::new_with_chunk_size(upload, PART_BYTES);
        for part in bytes.chunks(PART_BYTES) {
            let sent = self.run(async {
                upload.write(part);
                upload.wait_for_capacity(0).await
            });
            if let Err(error) = sent.and_then(|()| self.renew_lock()) {
                // The server would keep the parts, and charge for them.
                let _ = self.run(upload.abort());
                return Err(error);
            }
        }
        self.run(upload.finish()).map(drop)
    }

    fn download(&self, object: &Path) -> io::Result<Bytes> {
        retrying(|| self.run(async { self.store.get(object).await?.bytes().await }))
    }

    fn run<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        Ok(self.runtime.block_on(request)?)
    }
}

impl Storage for Bucket {
    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        let objects = self.objects(folder)?;
        let names = objects.iter().filter_map(|object| object.location.filename());
        let mut names: Vec<_> = names.map(str::to_owned).collect();
        // Not every server sorts its listings.
        names.sort_unstable();
        Ok(names)
    }

    fn read(&self, path: &str) -> io::Result<Option<Vec<u8>>> {
        match self.download(&self.object(path)) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn SeekableFile + '_>> {
        let object = self.object(path);
        let n_bytes = retrying(|| self.run(self.store.head(&object)))?.size;
        let mut whole: Option<Bytes> = None;
        Ok(Box::new(RangeReader::new(n_bytes, move |buffer, at| {
            let range = at..n_bytes.min(at + buffer.len() as u64);
            if whole.is_none() {
                match self.run(self.store.get_range(&object, range)) {
                    Ok(bytes) => return io::Read::read(&mut &*bytes, buffer),
                    // Not every server supports ranges. Any other cause ends this request too.
                    Err(_) => whole = Some(self.download(&object)?),
                }
            }
            let rest = whole.as_ref().and_then(|whole| whole.get(at as usize..));
            io::Read::read(&mut rest.unwrap_or_default(), buffer)
        })))
    }

    fn has(&self, path: &str, n_bytes: u64) -> bool {
        self.run(self.store.head(&self.object(path))).is_ok_and(|object| object.size == n_bytes)
    }

    fn write(&self, folder: &str, name: &str, bytes: &[u8]) -> io::Result<()> {
        let object = self.object(&path_of(folder, name));
        retrying(|| {
            self.renew_lock()?;
            if bytes.len() > PART_BYTES {
                return self.upload_in_parts(&object, bytes);
            }
            self.run(self.store.put(&object, bytes.to_vec().into())).map(drop)
        })
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        retrying(|| self.renew_lock().and_then(|()| self.delete(&self.object(path))))
    }

    /// Each request is durable once it has succeeded.
    fn sync(&self, _: &str) -> io::Result<()> {
        Ok(())
    }
}

/// The client's own `from_env` cannot take back a default.
fn settings_of(mut variables: BTreeMap<String, String>) -> Result<AmazonS3Builder, BackupError> {
    const CHECKSUM: &str = "AWS_CHECKSUM_ALGORITHM";
    // A bucket with Object Lock refuses an upload without a checksum.
    if variables.entry(CHECKSUM.to_owned()).or_insert_with(|| "sha256".to_owned()) == "none" {
        variables.remove(CHECKSUM);
    }
    let mut settings = AmazonS3Builder::new();
    for (name, value) in variables {
        if name.starts_with("AWS_")
            && let Ok(key) = name.to_ascii_lowercase().parse()
        {
            settings = settings.with_config(key, value);
        }
    }
    let setting = |key| settings.get_config_value(&key);
    let endpoint =
        setting(AmazonS3ConfigKey::S3Endpoint).or_else(|| setting(AmazonS3ConfigKey::Endpoint));
    if endpoint.is_some_and(|endpoint| endpoint.starts_with("http://"))
        && setting(AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp)).as_deref()
            == Some("false")
    {
        return Err(BackupError::PlainHttp);
    }
    Ok(settings)
}

/// Repeats a transfer that has broken.
fn retrying<T>(transfer: impl Fn() -> io::Result<T>) -> io::Result<T> {
    for _ in 1..TRANSFERS_MAX {
        match transfer() {
            Err(error) if is_worth_repeating(&error) => {}
            result => return result,
        }
    }
    transfer()
}

fn is_worth_repeating(error: &io::Error) -> bool {
    // A failed renewal of the lock has had its own attempts.
    let Some(error) = error.get_ref().filter(|error| error.is::<object_store::Error>()) else {
        return false;
    };
    let error: &(dyn Error + 'static) = error;
    let mut causes = successors(Some(error), |&error| error.source());
    match causes.find_map(|cause| cause.downcast_ref::<HttpError>()) {
        // The client has tried to connect for its whole time.
        Some(error) => error.kind() != HttpErrorKind::Connect,
        None => BucketFault::of(&error.to_string()) == Some(BucketFault::Unavailable),
    }
}

impl Drop for Bucket {
    fn drop(&mut self) {
        self.unlock();
    }
}
