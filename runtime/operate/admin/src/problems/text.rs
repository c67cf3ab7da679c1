//! Creates problems, and formats the keys and counts in their messages.

use tidings_api::{ProblemInfo, ProblemKind, Severity, printable};

/// A problem without details.
pub(crate) fn problem(
    severity: Severity,
    kind: ProblemKind,
    title: impl Into<String>,
) -> ProblemInfo {
    ProblemInfo { severity, kind, title: title.into(), ..ProblemInfo::default() }
}

/// A key or tenant in quotation marks, for the text of a problem. There, backticks mark commands.
pub(crate) fn quoted(text: &str) -> String {
    format!("\"{}\"", printable(text).replace('"', "\\\"").replace('`', "\\u{60}"))
}

/// A number with its noun.
pub(crate) fn count(n: u64, one: &str, many: &str) -> String {
    format!("{n} {}", if n == 1 { one } else { many })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_cannot_look_like_commands() {
        assert_eq!(quoted("a\" `b`"), r#""a\" \u{60}b\u{60}""#);
    }
}
