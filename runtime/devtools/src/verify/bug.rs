//! The names of planted bugs on the command line. Only with the feature `bugs`.

use tidings_types::bugs::Bug;

/// Parses the name of a planted bug.
pub(super) fn parse(name: &str) -> Result<Bug, String> {
    Bug::named(name).ok_or_else(|| {
        let names: Vec<_> = Bug::ALL.into_iter().map(Bug::name).collect();
        format!("unknown bug; known are {}", names.join(", "))
    })
}
