//! The records and schemas that `tests/fixtures/generate.sh` has written with real libraries.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use tidings_registry::Decoded;

/// What one producer has written, and what its registry has answered.
pub(crate) struct Fixture {
    pub(crate) json: Value,
}

impl Fixture {
    /// Reads a file, which must come from this peer.
    pub(crate) fn of(file: &str, peer: &str) -> Self {
        let path = format!("{}/tests/fixtures/{file}", env!("CARGO_MANIFEST_DIR"));
        let json: Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
        assert_eq!(json["peer"], peer);
        Self { json }
    }

    pub(crate) fn payload(&self, record: &str) -> Vec<u8> {
        self.bytes(record, "payload").expect("the fixture has the record")
    }

    pub(crate) fn bytes(&self, record: &str, part: &str) -> Option<Vec<u8>> {
        let text = self.json["records"][record][part].as_str()?;
        Some(STANDARD.decode(text).unwrap())
    }
}

pub(crate) fn json_of(decoded: &Decoded) -> Value {
    serde_json::from_slice(&decoded.json).expect("the result is JSON")
}
