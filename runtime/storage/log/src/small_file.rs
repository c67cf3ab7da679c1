//! Reads and atomically replaces files that fit into memory.

use std::io::{self, IoSlice};

use crate::disk::{Disk, File};
use crate::error::is_shortage;

/// The largest file in which a flipped bit is corrected. Up to this size, two contents with a valid crc32c differ in
/// at least six bits, so a correction never finds the wrong one after four flips or fewer.
const CORRECTED_BYTES_MAX: usize = 512;

/// Suffix of unfinished files.
const TMP_SUFFIX: &str = ".tmp";

/// Final name of an unfinished file; `None` if the file is complete.
pub fn final_name(name: &str) -> Option<&str> {
    name.strip_suffix(TMP_SUFFIX)
}

/// Reads a file; `None` if it does not exist.
pub fn read(disk: &dyn Disk, path: &str) -> io::Result<Option<Vec<u8>>> {
    match disk.open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => read_all(&*opened?).map(Some),
    }
}

/// Reads a file that the node can do without; `None` also if the disk cannot read it.
pub(crate) fn read_unless_bad(disk: &dyn Disk, path: &str) -> io::Result<Option<Vec<u8>>> {
    let file = match disk.open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    read_all(&*file).map(Some).or_else(|error| {
        if is_shortage(&error) {
            return Err(error);
        }
        tracing::warn!(path, %error, "cannot read a file; going on without it");
        Ok(None)
    })
}

fn read_all(file: &dyn File) -> io::Result<Vec<u8>> {
    let n_bytes = usize::try_from(file.len_bytes()?).map_err(io::Error::other)?;
    let mut bytes = vec![0; n_bytes];
    let n_read = file.read_at(&mut bytes, 0)?;
    bytes.truncate(n_read);
    Ok(bytes)
}

/// Removes a file and returns whether it existed. After a crash it may reappear unless the
/// directory was synced.
pub fn remove(disk: &dyn Disk, path: &str) -> io::Result<bool> {
    match disk.remove(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        removed => removed.map(|()| true),
    }
}

/// Replaces a file atomically: after a crash it is complete, either old or new.
pub fn replace(disk: &dyn Disk, dir: &str, name: &str, parts: &[&[u8]]) -> io::Result<()> {
    let path = if dir.is_empty() { name.to_owned() } else { format!("{dir}/{name}") };
    let fresh = format!("{path}{TMP_SUFFIX}");
    let file = disk.create(&fresh)?;
    let mut slices: Vec<IoSlice<'_>> = parts.iter().map(|part| IoSlice::new(part)).collect();
    if let Err(error) = file.write_at(&mut slices, 0).and_then(|()| file.sync()) {
        // Other writes may be waiting for this disk space.
        let _ = disk.remove(&fresh);
        return Err(error);
    }
    disk.rename(&fresh, &path)?;
    disk.sync_dir(dir)
}

/// Replaces a file next to IDENTITY with these bytes, followed by their crc32c.
pub(crate) fn replace_checked(disk: &dyn Disk, name: &str, bytes: &[u8]) -> io::Result<()> {
    replace(disk, "", name, &[bytes, &crc32c::crc32c(bytes).to_le_bytes()])
}

/// Reads the bytes of [`replace_checked`]; `None` if the file is missing, unreadable, or corrupted beyond correction.
pub(crate) fn read_checked(disk: &dyn Disk, name: &str) -> io::Result<Option<Vec<u8>>> {
    let check = |file: &[u8]| {
        let (bytes, crc) = file.split_last_chunk::<4>()?;
        (crc32c::crc32c(bytes) == u32::from_le_bytes(*crc)).then(|| bytes.to_vec())
    };
    let Some(file) = read_unless_bad(disk, name)? else { return Ok(None) };
    Ok(check(&file).or_else(|| correct_one_bit(name, &file, check)))
}

/// Flips each bit of a corrupted file in turn, until `decode` accepts the bytes. It must verify a crc32c.
pub(crate) fn correct_one_bit<T>(
    name: &str,
    file: &[u8],
    decode: impl Fn(&[u8]) -> Option<T>,
) -> Option<T> {
    let n_bits = if file.len() <= CORRECTED_BYTES_MAX { 8 * file.len() } else { 0 };
    let corrected = (0..n_bits).find_map(|bit| {
        let mut bytes = file.to_vec();
        *bytes.get_mut(bit / 8)? ^= 1 << (bit % 8);
        decode(&bytes)
    });
    corrected.inspect(|_| tracing::warn!(file = name, "corrected a flipped bit; check the disk"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{DiskCall, Fault, MemoryDisk};

    #[test]
    fn checked_file_survives_one_flipped_bit_and_counts_as_missing_after_worse_corruption() {
        let disk = MemoryDisk::new();
        assert_eq!(read_checked(&disk, "FILE").unwrap(), None);
        replace_checked(&disk, "FILE", b"abc").unwrap();
        for bit in 1..8 * 7 {
            assert!(disk.flip("FILE", bit));
            assert_eq!(read_checked(&disk, "FILE").unwrap().unwrap(), b"abc");
            disk.flip("FILE", 0);
            assert_eq!(read_checked(&disk, "FILE").unwrap(), None);
            disk.flip("FILE", 0);
            disk.flip("FILE", bit);
        }
        disk.plan(Fault::on(DiskCall::Read));
        assert_eq!(read_checked(&disk, "FILE").unwrap(), None);
    }
}
