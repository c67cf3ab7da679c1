//! Searches files for a marker as a forensic tool would: at every position, and without any index of tidings.
//!
//! So it also finds a marker in a free page, behind the end of a segment, or in a file that nothing refers to.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

const PAGE_BYTES: usize = 4_096;
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// The entries of a directory that contain the marker, each with the form: `log raw`, `log lz4`, `archive zstd`.
pub(crate) fn places(dir: &Path, marker: &str) -> BTreeSet<String> {
    let mut places = BTreeSet::new();
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let forms = forms_in(&entry.path(), marker).into_iter();
        places.extend(forms.map(|form| format!("{} {form}", entry.file_name().display())));
    }
    places
}

fn forms_in(path: &Path, marker: &str) -> BTreeSet<&'static str> {
    if path.is_dir() {
        return fs::read_dir(path)
            .unwrap()
            .flat_map(|it| forms_in(&it.unwrap().path(), marker))
            .collect();
    }
    let bytes = match File::open(path) {
        // The node has removed it meanwhile.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return BTreeSet::new(),
        file => without_empty_pages(file.unwrap()),
    };
    let has_marker = |bytes: &[u8]| String::from_utf8_lossy(bytes).contains(marker);
    let mut forms = BTreeSet::from_iter(has_marker(&bytes).then_some("raw"));
    let mut rest = &bytes[..];
    while let [_, next @ ..] = rest {
        if let Some((form, content)) = decompress(rest) {
            forms.extend(has_marker(&content).then_some(form));
        }
        rest = next;
    }
    forms
}

/// Segments are mostly zeros, which would take a debug build minutes.
fn without_empty_pages(file: File) -> Vec<u8> {
    let mut reader = BufReader::with_capacity(64 * PAGE_BYTES, file);
    let mut bytes = Vec::new();
    while let pages @ [_, ..] = reader.fill_buf().unwrap() {
        pages
            .chunks(PAGE_BYTES)
            .filter(|page| *page != [0; PAGE_BYTES])
            .for_each(|page| bytes.extend(page));
        let n_bytes = pages.len();
        reader.consume(n_bytes);
    }
    bytes
}

/// The content of the zstd frame, or of the LZ4 block with its two lengths, that begins here.
fn decompress(bytes: &[u8]) -> Option<(&'static str, Vec<u8>)> {
    match *bytes {
        [0x28, ..] if bytes.starts_with(&ZSTD_MAGIC) => {
            let mut content = Vec::new();
            // The start of a corrupted frame counts too.
            let _ =
                zstd::Decoder::with_buffer(bytes).ok()?.single_frame().read_to_end(&mut content);
            Some(("zstd", content))
        }
        [a, b, c, 0, x, y, z, 0, 0x10..=0xff, ..] => {
            let [n_bytes, block_bytes] =
                [[a, b, c, 0], [x, y, z, 0]].map(|it| u32::from_le_bytes(it) as usize);
            let block = bytes[8..]
                .get(..block_bytes)
                .filter(|_| (block_bytes..256 * block_bytes).contains(&n_bytes))?;
            Some(("lz4", lz4_flex::block::decompress(block, n_bytes).ok()?))
        }
        _ => None,
    }
}
