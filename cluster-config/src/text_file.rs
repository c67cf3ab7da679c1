//! Reads the text files that people save: UTF-8 with or without a byte order mark, or UTF-16 with one.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use encoding_rs_io::DecodeReaderBytesBuilder;

/// Reads a whole file.
///
/// # Errors
/// If it cannot be read, or has another encoding. The error quotes none of its content.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    read_from(File::open(path)?)
}

/// As [`read`], from any source.
///
/// # Errors
/// As for [`read`].
pub fn read_from(source: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    decode(source).read_to_end(&mut bytes)?;
    let mut text = String::with_capacity(bytes.len());
    for (number, line) in (1_u64..).zip(bytes.split_inclusive(|&byte| byte == b'\n')) {
        text += check_line(line, number)?;
    }
    Ok(text)
}

/// Converts a stream to UTF-8. Pass each of its lines to [`check_line`].
pub fn decode(source: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(source)
}

/// The text of a decoded line, without the byte order mark that it has if `cat` has joined two files.
///
/// # Errors
/// If it is not UTF-8.
pub fn check_line(line: &[u8], number: u64) -> io::Result<&str> {
    match str::from_utf8(line) {
        // UTF-16 without a byte order mark is often valid UTF-8, with a zero after each letter.
        Ok(text) if !text.contains('\0') => Ok(text.trim_start_matches('\u{feff}')),
        _ => Err(io::Error::new(
            ErrorKind::InvalidData,
            format!(
                "line {number} is not UTF-8, and may be UTF-16 or a Windows code page; save the file as UTF-8"
            ),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "Zoë\r\n顧客 🙂\n";

    #[test]
    fn each_marked_encoding_gives_the_same_text() {
        let marked = format!("\u{feff}{TEXT}");
        let little: Vec<_> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<_> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for file in [TEXT.as_bytes(), marked.as_bytes(), &little, &big] {
            assert_eq!(read_from(file).unwrap(), TEXT);
            assert_eq!(read_from(&*file.repeat(2)).unwrap(), TEXT.repeat(2));
        }
    }

    #[test]
    fn any_other_encoding_is_named_with_its_line() {
        let files: [(&[u8], _); 4] = [
            (b"a\nJos\xe9\n", 2),
            (b"\xef\xbb\xbfJos\xe9", 1),
            (b"a\0\n\0", 1),
            (b"a\n\xff\xfeb\0", 2),
        ];
        for (file, line) in files {
            let error = read_from(file).unwrap_err().to_string();
            assert!(error.starts_with(&format!("line {line} is not UTF-8")), "{error}");
        }
    }
}
