//! The later erasures and revocations of `backup restore` and `node recover`: where they are found, and what they have removed.

use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};
use tidings::api::time_text;
use tidings_backup::{BackupDirectory, Retracted};
use tidings_command::error::CliError;
use tidings_command::output::{Output, count, count_noun};

use crate::command::backup_location::{Access, KeyFlag};
use crate::command::backup_text::known_until_text;

/// Opens the directories of `--exports`, except for the directory that the command has locked already.
pub(crate) fn open_others(
    dirs: &[PathBuf],
    own: &Path,
    key: &KeyFlag,
) -> Result<Vec<BackupDirectory>, CliError> {
    let resolve = |dir: &Path| dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    let mut seen = vec![resolve(own)];
    let mut opened = Vec::new();
    for dir in dirs {
        let resolved = resolve(dir);
        if !seen.contains(&resolved) {
            opened.push(key.backups(dir, Access::Read)?);
            seen.push(resolved);
        }
    }
    Ok(opened)
}

pub(crate) fn to_json(retracted: &Retracted) -> Value {
    let erased: Map<_, _> =
        retracted.erased.iter().map(|(kind, &count)| (kind.to_string(), count.into())).collect();
    let unusable: Vec<_> = retracted.unusable.iter().map(ToString::to_string).collect();
    let credentials = &retracted.credentials;
    let rotated: Map<_, _> = credentials
        .rotated
        .iter()
        .map(|(name, &at_ms)| (name.to_string(), json!(time_text(at_ms))))
        .collect();
    let expiries: Map<_, _> = credentials
        .expiries
        .iter()
        .map(|(name, expiry)| (name.to_string(), json!(expiry.map(|it| time_text(it.at_ms)))))
        .collect();
    json!({
        "erasures": retracted.n_erasures,
        "erased": erased,
        "credentials": {
            "revoked": credentials.revoked,
            "rotated": rotated,
            "narrowed": credentials.narrowed,
            "expiries": expiries,
        },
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
    let revoked: Vec<_> = credentials.revoked.iter().map(ToString::to_string).collect();
    let narrowed = credentials.narrowed.iter().map(ToString::to_string).collect();
    let rotated = credentials
        .rotated
        .iter()
        .map(|(name, &at_ms)| format!("{name} (of {})", time_text(at_ms)));
    let expiries = credentials.expiries.iter().map(|(name, expiry)| match expiry {
        Some(expiry) => format!("{name} ({})", time_text(expiry.at_ms)),
        None => format!("{name} (never)"),
    });
    for (what, names) in [
        ("Revoked later, and left out", revoked),
        ("Narrowed later, and restored with the narrower permissions", narrowed),
        ("Rotated later, and restored with the later secret", rotated.collect()),
        ("Expiry changed later, and restored with that expiry", expiries.collect()),
    ] {
        if !names.is_empty() {
            lines.push(format!("{what}: {}.", names.join(", ")));
        }
    }
    if !credentials.rotated.is_empty() || !credentials.expiries.is_empty() {
        lines.push(
            "If an intruder may have changed such a secret or expiry, revoke that credential."
                .to_owned(),
        );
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
