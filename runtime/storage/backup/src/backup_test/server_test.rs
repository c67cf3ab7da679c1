//! The S3 client against a scripted server on loopback.

use std::io::{BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::net::TcpListener;
use std::sync::{Arc, mpsc};
use std::thread;

use super::bucket_test::StoppedClock;
use crate::{BackupError, Bucket, BucketFault, Storage};

fn open(endpoint: &str, allows_http: &str) -> Result<Bucket, BackupError> {
    let variables = [
        ("AWS_ENDPOINT_URL", endpoint),
        ("AWS_ALLOW_HTTP", allows_http),
        ("AWS_ACCESS_KEY_ID", "a"),
        ("AWS_SECRET_ACCESS_KEY", "b"),
    ];
    let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
    Bucket::open_with(variables.into(), "s3://b", Arc::new(StoppedClock))
}

/// A bucket whose server gives these responses in turn, and the heads of its requests.
fn scripted(responses: Vec<String>) -> (Bucket, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let bucket = open(&format!("http://{}", listener.local_addr().unwrap()), "true");
    let (sender, heads) = mpsc::channel();
    thread::spawn(move || {
        for (response, stream) in responses.into_iter().zip(listener.incoming()) {
            let mut stream = BufReader::new(stream.unwrap());
            let mut head = String::new();
            while stream.read_line(&mut head).unwrap() > 2 {}
            let n_bytes = head.lines().find_map(|line| line.strip_prefix("content-length: "));
            stream.read_exact(&mut vec![0; n_bytes.map_or(0, |n| n.parse().unwrap())]).unwrap();
            sender.send(head).ok();
            stream.get_mut().write_all(response.as_bytes()).unwrap();
        }
    });
    (bucket.unwrap(), heads)
}

fn response(status: u16, headers: &str, body: &str) -> String {
    let n_bytes = body.len();
    format!(
        "HTTP/1.1 {status} X\r\nconnection: close\r\n{headers}content-length: {n_bytes}\r\n\r\n{body}"
    )
}

fn object(body: &str) -> String {
    response(200, "", body)
}

fn error(status: u16, code: &str) -> String {
    response(status, "", &format!("<Error><Code>{code}</Code></Error>"))
}

#[test]
fn a_download_that_breaks_is_repeated() {
    let broken = object("content").replace("\r\n\r\ncontent", "\r\n\r\ncon");
    let (bucket, _) = scripted(vec![broken.clone(), broken, object("content")]);
    assert_eq!(bucket.read("file").unwrap().unwrap(), b"content");
}

#[test]
fn a_stalled_upload_is_repeated_and_has_a_checksum() {
    let stored = response(200, "etag: \"1\"\r\n", "");
    let listing = object("<ListBucketResult></ListBucketResult>");
    let (bucket, heads) = scripted(vec![error(400, "RequestTimeout"), stored, listing, object("")]);
    // The listing comes only after an upload has succeeded.
    assert!(matches!(bucket.lock(), Err(BackupError::ListingIsStale)));
    for head in heads.iter().take(2) {
        assert!(head.starts_with("PUT") && head.contains("x-amz-checksum-sha256"), "{head}");
    }
}

#[test]
fn a_server_may_answer_a_range_with_the_whole_object() {
    let (bucket, _) = scripted(vec![object("content"); 3]);
    let mut file = bucket.open("file").unwrap();
    let mut part = [0; 2];
    for (at, expected) in [(3, b"te"), (0, b"co")] {
        file.seek(SeekFrom::Start(at)).unwrap();
        file.read_exact(&mut part).unwrap();
        assert_eq!(&part, expected);
    }
}

#[test]
fn each_error_has_its_own_cause() {
    for (status, code, fault) in [
        (403, "SignatureDoesNotMatch", BucketFault::WrongCredentials),
        (403, "AccessDenied", BucketFault::Forbidden),
        (403, "RequestTimeTooSkewed", BucketFault::ClockSkew),
        (404, "NoSuchBucket", BucketFault::NoBucket),
        (301, "PermanentRedirect", BucketFault::WrongRegion),
        (400, "RequestTimeout", BucketFault::Unavailable),
    ] {
        let (bucket, _) = scripted(vec![error(status, code); 3]);
        let text = bucket.list("").unwrap_err().to_string();
        assert_eq!(BucketFault::of(&text), Some(fault), "{text}");
    }
    let plain = open("http://127.0.0.1:1", "false");
    assert!(matches!(plain, Err(BackupError::PlainHttp)));
}
