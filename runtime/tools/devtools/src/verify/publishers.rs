//! The file that describes the events that are published to the user's services.
//!
//! ```toml
//! load = "python3 load.py"   # this, or a [[publish]], or both
//! check = "python3 check.py" # optional
//!
//! [[publish]]
//! topic = "users"
//! type = "user.signed_up.v1"
//! rate = 100      # events per second
//! keys = 50       # different keys
//! key = "{uuid}"
//! data = '{"user_id":"{uuid}","email":"user-{n}@example.org"}'
//!
//! [service.welcome]   # optional
//! dead_letters = 10 # at most so many; by default none
//! idle = true       # none of its handlers has to run
//! ```
//!
//! `{n}` is the number of the event, `{key}` the number of its key, and `{uuid}` a UUID for each
//! key.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Deserialize;
use serde::de::IgnoredAny;
use tidings_checker::program::Allowance;
use tidings_command::error::CliError;
use tidings_config::text_file;

use crate::harness::workload::Stream;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PublishFile {
    /// A command line that runs in the directory of the file.
    pub(super) check: Option<String>,
    /// A command line that runs there during the faults.
    pub(super) load: Option<String>,
    #[serde(default)]
    pub(super) publish: Vec<Stream>,
    #[serde(default, rename = "service")]
    pub(super) group: BTreeMap<String, Allowance>,
}

pub(super) fn read(path: &Path) -> Result<PublishFile, CliError> {
    let failed = |reason: String| CliError::File { path: path.to_owned(), reason };
    let text = text_file::read(path).map_err(|error| failed(error.to_string()))?;
    let mut file: PublishFile = toml::from_str(&text).map_err(|error| failed(error.to_string()))?;
    if file.load.is_none() && file.publish.iter().all(|stream| stream.rate == 0) {
        return Err(failed("it needs a `load`, or a [[publish]] with a rate".to_owned()));
    }
    for stream in &mut file.publish {
        serde_json::from_str::<IgnoredAny>(&stream.sample_data())
            .map_err(|error| failed(format!("`data` of {} is not JSON: {error}", stream.kind)))?;
        // Each event of a batch is one line.
        stream.data = stream.data.trim().replace(['\r', '\n'], " ");
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn publishers_are_read_from_a_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "[[publish]]\ntopic = \"users\"\ntype = \"user.signed_up.v1\"\ndata = \"{}\"";
        fs::write(file.path(), text).unwrap();
        let streams = read(file.path()).unwrap().publish;
        assert_eq!((streams.len(), streams[0].rate, streams[0].key.as_str()), (1, 100, "{key}"));
        fs::write(file.path(), "load = './checkouts'").unwrap();
        assert!(read(file.path()).unwrap().publish.is_empty());
        let not_json = text.replace("{}", "{");
        let misspelled = format!("{text}\n[service.a]\nidel = true");
        for bad in ["publish = []", &not_json, &misspelled] {
            fs::write(file.path(), bad).unwrap();
            assert!(read(file.path()).is_err(), "{bad}");
        }
    }
}
