//! Undoes what a message declares about its body: compression, Spring's batches, and a character set. No I/O.
//!
//! The headers of the results describe them truthfully, so that a bridge can write them again.

use std::borrow::Cow;
use std::io::Read;

use bytes::{Buf, Bytes};
use encoding_rs::{Encoding, UTF_8};
use flate2::read::{MultiGzDecoder, ZlibDecoder};
use mime::Mime;
use tidings_cloudevents::{Binding, check_batch};

use crate::marks::remove_headers;
use crate::message::Message;

/// The most bytes that a body may have after decompression.
const BYTES_MAX: usize = 8 << 20;
const ENCODING_HEADERS: [&str; 2] = ["amqp-content-encoding", "content-encoding"];
/// Says that each part of the body follows its length in four bytes.
const BATCH_HEADER: (&str, &str) = ("springBatchFormat", "lengthHeader4");
/// What Spring says about a packed body.
const SPRING_HEADERS: [&str; 3] = [BATCH_HEADER.0, "amqp_batchSize", "springAutoDecompress"];

#[derive(Clone, Copy, Debug)]
enum Compression {
    Gzip,
    Deflate,
}

/// What a message declares about its body.
struct Packing {
    compression: Option<Compression>,
    /// A character set other than UTF-8.
    charset: Option<&'static Encoding>,
    /// The content type, if it has parameters.
    media_type: Option<Mime>,
    is_batch: bool,
}

fn is_encoding(header: &str) -> bool {
    ENCODING_HEADERS.iter().any(|own| own.eq_ignore_ascii_case(header))
}

/// Returns `None` if the message declares nothing that needs work.
fn packing_of(message: &Message, binding: &Binding) -> Option<Packing> {
    let is_content_type = |name: &str| name.eq_ignore_ascii_case(binding.content_type);
    let find = |is_wanted: &dyn Fn(&str) -> bool| {
        let header = message.headers.iter().rfind(|(name, _)| is_wanted(name));
        header.map_or("", |(_, value)| value.as_str())
    };
    // Spring puts the compression before the character set, as in `gzip, UTF-8` or `gzip:UTF-8`.
    let encodings = find(&is_encoding).to_ascii_lowercase();
    let mut encodings = encodings.split([',', ':']).map(str::trim).peekable();
    let compression = match encodings.next_if(|name| ["gzip", "deflate"].contains(name)) {
        Some("gzip") => Some(Compression::Gzip),
        Some(_) => Some(Compression::Deflate),
        None => None,
    };
    let mut charset = None;
    for label in encodings.filter(|label| !["", "binary", "identity"].contains(label)) {
        // Nothing is known about a body in another encoding.
        charset = Some(Encoding::for_label(label.as_bytes())?);
    }
    let media_type = Some(find(&is_content_type)).filter(|text| text.contains(';'));
    let media_type = media_type.and_then(|text| text.parse::<Mime>().ok());
    let label = media_type.as_ref().and_then(|media_type| media_type.get_param(mime::CHARSET));
    let charset =
        label.and_then(|label| Encoding::for_label(label.as_str().as_bytes())).or(charset);
    let charset = charset.filter(|&charset| charset != UTF_8);
    let is_batch = message.header(BATCH_HEADER.0) == Some(BATCH_HEADER.1);
    if message.payload.is_empty() || (compression.is_none() && charset.is_none() && !is_batch) {
        return None;
    }
    Some(Packing { compression, charset, media_type, is_batch })
}

/// The plain messages that a message holds. `None` if it declares nothing that needs work.
pub(super) fn unpack(message: &Message, binding: &Binding) -> Result<Option<Vec<Message>>, String> {
    let Some(Packing { compression, charset, media_type, is_batch }) = packing_of(message, binding)
    else {
        return Ok(None);
    };
    let is_content_type = |name: &str| name.eq_ignore_ascii_case(binding.content_type);
    let mut plain = message.clone();
    remove_headers(&mut plain.headers, |(name, _)| {
        is_encoding(name) || SPRING_HEADERS.contains(&name.as_str())
    });
    if charset.is_some()
        && let Some(media_type) = media_type
        && let Some((_, value)) = plain.headers.iter_mut().rfind(|(name, _)| is_content_type(name))
    {
        media_type.essence_str().clone_into(value);
    }
    if let Some(compression) = compression {
        plain.payload = decompress(compression, &plain.payload)?;
    }
    let mut messages = if is_batch { split(&plain)? } else { vec![plain] };
    if let Some(charset) = charset {
        for message in &mut messages {
            message.payload = to_utf8(charset, &message.payload)?;
        }
    }
    Ok(Some(messages))
}

/// Names what a bridge without any mapping leaves packed.
pub(super) fn advice_to_unpack(message: &Message, binding: &Binding) -> Option<&'static str> {
    let advice =
        "the value is compressed, a batch, or not UTF-8; set the bridge's `type` to convert it";
    packing_of(message, binding).map(|_| advice)
}

fn decompress(compression: Compression, bytes: &[u8]) -> Result<Bytes, String> {
    let (name, decoder): (_, Box<dyn Read + '_>) = match compression {
        Compression::Gzip => ("gzip", Box::new(MultiGzDecoder::new(bytes))),
        Compression::Deflate => ("deflate", Box::new(ZlibDecoder::new(bytes))),
    };
    let mut plain = Vec::new();
    match decoder.take(BYTES_MAX as u64 + 1).read_to_end(&mut plain) {
        Ok(0..=BYTES_MAX) => Ok(plain.into()),
        Ok(_) => Err(format!("the value exceeds {BYTES_MAX} bytes after {name} is undone")),
        Err(error) => Err(format!("the value is declared as {name}, but: {error}")),
    }
}

fn split(batch: &Message) -> Result<Vec<Message>, String> {
    let header_bytes: usize =
        batch.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
    let mut rest = batch.payload.clone();
    let mut parts = Vec::new();
    while !rest.is_empty() {
        let n_bytes = rest.try_get_u32().map_or(usize::MAX, |n_bytes| n_bytes as usize);
        if n_bytes > rest.len() {
            return Err(
                "the value is declared as a batch of Spring, but ends within a part".to_owned()
            );
        }
        let number = parts.len() + 1;
        check_batch(number, header_bytes + batch.key.len()).map_err(|error| error.to_string())?;
        parts.push(Message {
            position: format!("{}:{number}", batch.position),
            part_number: Some(number),
            payload: rest.split_to(n_bytes),
            ..batch.clone()
        });
    }
    if let [only] = parts.as_mut_slice() {
        only.part_number = None;
    }
    Ok(parts)
}

fn to_utf8(charset: &'static Encoding, bytes: &Bytes) -> Result<Bytes, String> {
    match charset.decode(bytes) {
        (_, _, true) => Err(format!("the value is not valid {}, as it declares", charset.name())),
        (Cow::Borrowed(text), ..) => Ok(bytes.slice_ref(text.as_bytes())),
        (Cow::Owned(text), ..) => Ok(text.into()),
    }
}

#[cfg(test)]
mod tests {
    use flate2::read::GzEncoder;

    use super::*;

    const GZIP: (&str, &str) = ("amqp-content-encoding", "gzip, UTF-8");

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut compressed = Vec::new();
        GzEncoder::new(bytes, flate2::Compression::fast()).read_to_end(&mut compressed).unwrap();
        compressed
    }

    fn unpacked(headers: &[(&str, &str)], payload: &[u8]) -> Result<Option<Vec<Message>>, String> {
        let headers = headers.iter().map(|&(name, value)| (name.to_owned(), value.to_owned()));
        let position = "m".to_owned();
        let payload = payload.to_vec().into();
        unpack(
            &Message { position, headers: headers.collect(), payload, ..Message::default() },
            &Binding::RABBITMQ,
        )
    }

    #[test]
    fn a_compressed_batch_becomes_its_parts() {
        let batch = gzip(b"\0\0\0\x02{}\0\0\0\x017");
        let parts =
            unpacked(&[GZIP, BATCH_HEADER, ("amqp_batchSize", "2")], &batch).unwrap().unwrap();
        let found: Vec<_> =
            parts.iter().map(|part| (part.position.as_str(), &*part.payload)).collect();
        assert_eq!(found, [("m:1", &b"{}"[..]), ("m:2", b"7")]);
        assert!(parts.iter().all(|part| part.headers.is_empty()));
    }

    #[test]
    fn the_declared_character_set_becomes_utf_8() {
        let latin = ("amqp-content-type", "application/json; charset=ISO-8859-1");
        let [message] = unpacked(&[latin], b"\"\xfc\"").unwrap().unwrap().try_into().unwrap();
        assert_eq!(
            (message.header(latin.0), &*message.payload),
            (Some("application/json"), "\"ü\"".as_bytes())
        );
        let wide = unpacked(&[("amqp-content-encoding", "UTF-16")], b"\xfe\xff\x007");
        assert_eq!(wide.unwrap().unwrap()[0].payload, "7");
    }

    #[test]
    fn nothing_is_guessed() {
        for encoding in ["", "UTF-8", "binary"] {
            assert_eq!(unpacked(&[(GZIP.0, encoding)], &gzip(b"{}")), Ok(None));
        }
        let latin = ("amqp-content-type", "text/plain; charset=ISO-8859-1");
        assert_eq!(unpacked(&[(GZIP.0, "zstd"), latin], b"\xfc"), Ok(None));
    }

    #[test]
    fn a_false_declaration_and_a_huge_result_are_named() {
        for (header, payload, reason) in [
            (GZIP, b"{\"n\":1234567}".to_vec(), "declared as gzip"),
            (GZIP, gzip(&vec![0; BYTES_MAX + 1]), "exceeds"),
            (BATCH_HEADER, b"\0\0\0\x03{}".to_vec(), "within a part"),
            (BATCH_HEADER, vec![0; 1 << 20], "exceeds"),
        ] {
            let error = unpacked(&[header], &payload).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }
}
