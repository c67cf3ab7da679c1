//! The cause of a failed request to object storage.
//!
//! The client's errors have the response only as text. So this looks for S3's error codes, and then for the status.

/// What an operator has to change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketFault {
    /// No credentials are set, and the machine has no identity.
    NoCredentials,
    WrongCredentials,
    Forbidden,
    NoBucket,
    WrongRegion,
    /// The clock of this machine differs from the server's.
    ClockSkew,
    /// The server cannot be reached, is overloaded, or has broken off the transfer.
    Unavailable,
}

/// The first text that an error contains decides.
const SIGNS: [(&str, BucketFault); 18] = [
    ("/latest/api/token", BucketFault::NoCredentials),
    ("/latest/meta-data/", BucketFault::NoCredentials),
    ("<Code>InvalidAccessKeyId<", BucketFault::WrongCredentials),
    ("<Code>SignatureDoesNotMatch<", BucketFault::WrongCredentials),
    ("<Code>ExpiredToken<", BucketFault::WrongCredentials),
    ("<Code>InvalidToken<", BucketFault::WrongCredentials),
    ("<Code>NoSuchBucket<", BucketFault::NoBucket),
    ("<Code>AuthorizationHeaderMalformed<", BucketFault::WrongRegion),
    ("incorrectly configured region", BucketFault::WrongRegion),
    ("<Code>RequestTimeTooSkewed<", BucketFault::ClockSkew),
    ("<Code>RequestTimeout<", BucketFault::Unavailable),
    ("status code: 403", BucketFault::Forbidden),
    ("status code: 429", BucketFault::Unavailable),
    ("status code: 500", BucketFault::Unavailable),
    ("status code: 502", BucketFault::Unavailable),
    ("status code: 503", BucketFault::Unavailable),
    ("status code: 504", BucketFault::Unavailable),
    ("HTTP error:", BucketFault::Unavailable),
];

impl BucketFault {
    /// The fault that the text of an error shows, if it is a known one.
    pub fn of(error: &str) -> Option<Self> {
        SIGNS.into_iter().find(|(sign, _)| error.contains(sign)).map(|(_, fault)| fault)
    }
}
