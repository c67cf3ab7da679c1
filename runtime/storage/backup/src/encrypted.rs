//! Encrypts each file of a location in the [age](https://age-encryption.org) format. The file names stay readable.

use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::iter::once;
use std::sync::Arc;

use age::{DecryptError, Decryptor, Encryptor, Identity, IdentityFile, NoCallbacks, Recipient};

use crate::error::{BackupError, failed};
use crate::samples::{MARKER, is_encrypted, samples};
use crate::storage::{SeekableFile, Storage, path_of};

/// The size of an encrypted chunk. Each read of a remote file is a request, so smaller reads would be slow.
const READ_BYTES: usize = (64 << 10) + 16;

/// A location whose files are all encrypted with one key.
pub struct Encrypted {
    storage: Arc<dyn Storage>,
    key_file: IdentityFile<NoCallbacks>,
    /// The only key in that file.
    identity: Box<dyn Identity + Send + Sync>,
}

impl Encrypted {
    /// Opens a location that is empty, or is encrypted with this key. `key_file` is the output of `age-keygen`.
    ///
    /// # Errors
    /// If the text does not have exactly one secret key, if the location has another key or none, or if it cannot be
    /// read.
    pub fn open(storage: Arc<dyn Storage>, key_file: &str) -> Result<Self, BackupError> {
        let parse =
            || IdentityFile::from_buffer(key_file.as_bytes()).or(Err(BackupError::InvalidKey));
        let identities = parse()?.into_identities().or(Err(BackupError::InvalidKey))?;
        // With several keys, removing one later could make the shared files of newer backups unreadable.
        let Ok([identity]) = <[_; 1]>::try_from(identities) else {
            return Err(BackupError::InvalidKey);
        };
        let encrypted = Self { storage, key_file: parse()?, identity };
        let mut mismatch = None;
        for path in samples(&*encrypted.storage)? {
            match encrypted.check_key(&path) {
                Ok(()) => return Ok(encrypted),
                Err(error) => mismatch = mismatch.or(Some(error)),
            }
        }
        match mismatch {
            Some(error) => Err(error),
            None => Ok(encrypted),
        }
    }

    /// Marks a folder as encrypted, so that a command that opens only this folder needs the same key.
    ///
    /// # Errors
    /// If the marker cannot be written.
    pub fn mark(&self, folder: &str) -> Result<(), BackupError> {
        if self.has(&path_of(folder, MARKER), 0) {
            return Ok(());
        }
        self.write(folder, MARKER, b"").map_err(failed("writing", MARKER))
    }

    fn check_key(&self, path: &str) -> Result<(), BackupError> {
        if !is_encrypted(&*self.storage, path)? {
            return Err(BackupError::NotEncrypted);
        }
        match self.decrypt(path) {
            Ok(_) => Ok(()),
            Err(DecryptError::NoMatchingKeys) => Err(BackupError::WrongKey),
            Err(error) => Err(failed("decrypting", path)(io_error(error))),
        }
    }

    fn decrypt(&self, path: &str) -> Result<impl SeekableFile + use<'_>, DecryptError> {
        let file = BufReader::with_capacity(READ_BYTES, self.storage.open(path)?);
        Decryptor::new_buffered(file)?.decrypt(once(&*self.identity as &dyn Identity))
    }
}

impl Storage for Encrypted {
    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        self.storage.list(folder)
    }

    fn read(&self, path: &str) -> io::Result<Option<Vec<u8>>> {
        let Some(ciphertext) = self.storage.read(path)? else { return Ok(None) };
        let decryptor = Decryptor::new_buffered(ciphertext.as_slice());
        let reader = decryptor.and_then(|it| it.decrypt(once(&*self.identity as &dyn Identity)));
        let mut plaintext = Vec::with_capacity(ciphertext.len());
        let read = reader.map_err(io_error).and_then(|mut it| it.read_to_end(&mut plaintext));
        // The bytes are in memory, so every error is about their content.
        read.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        Ok(Some(plaintext))
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn SeekableFile + '_>> {
        Ok(Box::new(self.decrypt(path).map_err(io_error)?))
    }

    /// The header has a random length, so the exact size is not known.
    fn has(&self, path: &str, n_bytes: u64) -> bool {
        let size = self.storage.open(path).and_then(|mut file| file.seek(SeekFrom::End(0)));
        size.is_ok_and(|size| size > n_bytes)
    }

    fn write(&self, folder: &str, name: &str, bytes: &[u8]) -> io::Result<()> {
        let recipients = self.key_file.to_recipients().map_err(io::Error::other)?;
        let encryptor =
            Encryptor::with_recipients(recipients.iter().map(|it| &**it as &dyn Recipient));
        let mut writer = encryptor.map_err(io::Error::other)?.wrap_output(Vec::new())?;
        writer.write_all(bytes)?;
        self.storage.write(folder, name, &writer.finish()?)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.storage.remove(path)
    }

    fn sync(&self, folder: &str) -> io::Result<()> {
        self.storage.sync(folder)
    }
}

fn io_error(error: DecryptError) -> io::Error {
    match error {
        DecryptError::Io(error) => error,
        error => io::Error::new(io::ErrorKind::InvalidData, error),
    }
}
