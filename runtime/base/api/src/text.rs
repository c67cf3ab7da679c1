//! Formats times, and makes the data of users safe to show in terminals.

use std::time::Duration;

use jiff::civil::date;

/// Formats a wall or cluster time as RFC 3339.
pub fn time_text(ms: u64) -> String {
    // Not a `Timestamp`, whose range ends a day before the range of RFC 3339.
    let time = date(1970, 1, 1).at(0, 0, 0, 0).saturating_add(Duration::from_millis(ms));
    format!("{time:.3}Z")
}

/// Escapes control characters, and characters that change the direction of text, as Rust does:
/// `\n`, `\u{1b}`. A terminal would obey them. All other characters stay as they are.
pub fn printable(text: &str) -> String {
    escape_except(text, &[])
}

/// As [`printable`], but keeps line feeds and tabs.
pub fn printable_lines(text: &str) -> String {
    escape_except(text, &['\n', '\t'])
}

fn escape_except(text: &str, kept: &[char]) -> String {
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        if controls_terminal(character) && !kept.contains(&character) {
            shown.extend(character.escape_default());
        } else {
            shown.push(character);
        }
    }
    shown
}

/// Whether a terminal would obey this character, instead of showing it.
pub fn controls_terminal(character: char) -> bool {
    let changes_layout = matches!(
        character,
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
    );
    character.is_control() || changes_layout
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A key must not move the cursor or start a line of its own.
    #[test]
    fn keys_cannot_control_the_terminal() {
        assert_eq!(printable("a\u{1b}[2J\r\nb\u{202e}"), r"a\u{1b}[2J\r\nb\u{202e}");
        assert_eq!(printable("Zoë's 顧客 \\"), "Zoë's 顧客 \\");
    }
}
