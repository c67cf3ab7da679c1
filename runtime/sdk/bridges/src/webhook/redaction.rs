//! Removes credentials from the answers of a receiver, whose error pages often repeat the path or a header.

const EXCERPT_CHARS_MAX: usize = 200;
/// The shortest word that is hidden wherever it appears. A shorter word is hidden only where it stands alone, because
/// it is a part of many other words.
const DISTINCTIVE_BYTES_MIN: usize = 4;
const HIDDEN: &str = "***";

/// The words of all credentials. Unlike whole values, words survive the escapes of JSON, HTML and URLs.
pub(super) struct Redaction {
    words: Vec<String>,
}

impl Redaction {
    pub(super) fn new(credentials: &[String]) -> Self {
        let words = credentials.iter().flat_map(|text| text.split(is_separator));
        Self { words: words.filter(|word| !word.is_empty()).map(str::to_owned).collect() }
    }

    /// The start of a body, on one line and without credentials.
    pub(super) fn excerpt(&self, body: &str, is_complete: bool) -> String {
        let text = body.replace(char::is_control, " ");
        // The first half of a credential would not be recognised.
        let text = if is_complete { &text } else { text.trim_end_matches(char::is_alphanumeric) };
        let tokens: Vec<_> = text.split_whitespace().map(|token| self.hide(token)).collect();
        tokens.join(" ").chars().take(EXCERPT_CHARS_MAX).collect()
    }

    fn hide(&self, token: &str) -> String {
        // A receiver can also quote the secret with which it has checked the signature.
        if token.contains("whsec_") {
            return HIDDEN.to_owned();
        }
        let hide = |piece: &str| match piece.trim_end_matches(is_separator) {
            word if self.is_secret(word) => piece.replacen(word, HIDDEN, 1),
            _ => piece.to_owned(),
        };
        token.split_inclusive(is_separator).map(hide).collect()
    }

    fn is_secret(&self, word: &str) -> bool {
        self.words.iter().any(|secret| {
            word == secret
                || (secret.len() >= DISTINCTIVE_BYTES_MIN && word.contains(secret.as_str()))
        })
    }
}

fn is_separator(character: char) -> bool {
    !character.is_alphanumeric()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_excerpt_is_one_short_line_without_credentials() {
        let redaction = Redaction::new(&["/in/sesame".to_owned()]);
        for (body, expected) in [
            ("Cannot POST /in/sesame\n", "Cannot POST /***/***"),
            (r#"{"invalid":"\/in\/sesame"}"#, r#"{"invalid":"\/***\/***"}"#),
            ("next=%2Fsesame", "next=%***"),
            ("expected whsec_AB+CD/EF=", "expected ***"),
            ("two\r\n\u{1b}lines", "two lines"),
        ] {
            assert_eq!(redaction.excerpt(body, true), expected);
        }
        assert_eq!(redaction.excerpt("no route /in/sesa", false), "no route /***/");
        assert_eq!(redaction.excerpt(&"a".repeat(1_000), true).len(), EXCERPT_CHARS_MAX);
    }
}
