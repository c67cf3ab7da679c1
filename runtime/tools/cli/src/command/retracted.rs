//! The later erasures and revocations of `restore` and `node recover`: where they are found, and what they have removed.

use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};
use tidings::api::time_text;
use tidings_backup::{BackupDirectory, Retracted};
use tidings_command::error::CliError;
use tidings_command::output::{Output, count, count_noun};
use tidings_log::RealDisk;

use crate::command::backup_text::{backups_in, known_until_text};

/// Opens the directories of `--exports`, except for the directory that the command has locked already.
pub(crate) fn open_others(dirs: &[PathBuf], own: &Path) -> Result<Vec<BackupDirectory>, CliError> {
    let resolve = |dir: &Path| dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    let mut seen = vec![resolve(own)];
    let mut opened = Vec::new();
    for dir in dirs {
        let resolved = resolve(dir);
        if !seen.contains(&resolved) {
            opened.push(backups_in(dir, RealDisk::open_read_only(dir))?);
            seen.push(resolved);
        }
    }
    Ok(opened)
}

pub(crate) fn to_json(retracted: &Retracted) -> Value {
    let erased: Map<_, _> =
        retracted.erased.iter().map(|(kind, &count)| (kind.to_string(), count.into())).collect();
    let unusable: Vec<_> = retracted.unusable.iter().map(ToString::to_string).collect();
    json!({
        "erasures": retracted.n_erasures,
        "erased": erased,
        "credentials": retracted.credentials,
        "erasures_known_until": time_text(retracted.known_until.erasures_ms),
        "revocations_known_until": time_text(retracted.known_until.revocations_ms),
        "unusable": unusable,
    })
}

pub(crate) fn describe(retracted: &Retracted) -> String {
    let Retracted { n_erasures, erased, credentials, known_until, .. } = retracted;
    let mut lines = Vec::new();
    if *n_erasures > 0 {
        let counts: Vec<_> = erased
            .iter()
            .map(|(kind, &n)| format!("{} {}", kind.as_str().replace('_', " "), count(n)))
            .collect();
        let removed = if counts.is_empty() { "nothing".to_owned() } else { counts.join(", ") };
        let erasures = count_noun(*n_erasures, "later erasure");
        lines.push(format!("Applied {erasures}, and removed: {removed}."));
    }
    for (what, names) in [
        ("Revoked later, and left out", &credentials.revoked),
        ("Rotated later, and restored with the later secret", &credentials.rotated),
        ("Narrowed later, and restored with the narrower permissions", &credentials.narrowed),
    ] {
        if !names.is_empty() {
            let names: Vec<_> = names.iter().map(ToString::to_string).collect();
            lines.push(format!("{what}: {}.", names.join(", ")));
        }
    }
    let known = known_until_text(
        &time_text(known_until.erasures_ms),
        &time_text(known_until.revocations_ms),
    );
    lines.push(format!("The new cluster {known}. Repeat those before you start your services."));
    lines.join("\n")
}

pub(crate) fn warn_of_unusable(output: &Output, retracted: &Retracted) {
    for error in &retracted.unusable {
        output.warn(&format!("{error}; its erasures and revocations may be missing"));
    }
}
