//! Reads and atomically replaces files that fit into memory.

use std::io::{self, IoSlice};

use crate::disk::Disk;

/// Suffix of unfinished files.
const TMP_SUFFIX: &str = ".tmp";

/// Final name of an unfinished file; `None` if the file is complete.
pub fn final_name(name: &str) -> Option<&str> {
    name.strip_suffix(TMP_SUFFIX)
}

/// Reads a file; `None` if it does not exist.
pub fn read(disk: &dyn Disk, path: &str) -> io::Result<Option<Vec<u8>>> {
    let file = match disk.open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let n_bytes = usize::try_from(file.len_bytes()?).map_err(io::Error::other)?;
    let mut bytes = vec![0; n_bytes];
    let n_read = file.read_at(&mut bytes, 0)?;
    bytes.truncate(n_read);
    Ok(Some(bytes))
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

/// Reads the bytes of [`replace_checked`]; `None` if the file is missing or damaged.
pub(crate) fn read_checked(disk: &dyn Disk, name: &str) -> io::Result<Option<Vec<u8>>> {
    Ok(read(disk, name)?.and_then(|file| {
        let (bytes, crc) = file.split_last_chunk::<4>()?;
        (crc32c::crc32c(bytes) == u32::from_le_bytes(*crc)).then(|| bytes.to_vec())
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;

    #[test]
    fn checked_file_with_any_flipped_bit_counts_as_missing() {
        let disk = MemoryDisk::new();
        assert_eq!(read_checked(&disk, "FILE").unwrap(), None);
        replace_checked(&disk, "FILE", b"abc").unwrap();
        for bit in 0..8 * 7 {
            assert!(disk.flip("FILE", bit));
            assert_eq!(read_checked(&disk, "FILE").unwrap(), None);
            disk.flip("FILE", bit);
        }
        assert_eq!(read_checked(&disk, "FILE").unwrap().unwrap(), b"abc");
    }
}
