//! Builds suggested commands, so that a shell and then `tidings` read users' keys and IDs unchanged.

use std::fmt::{self, Write};

use crate::text::printable;

/// A command with arguments that may be any text.
#[derive(Clone, Debug)]
pub struct CommandLine {
    head: String,
    operands: String,
    options: String,
    has_flaglike_operand: bool,
}

impl CommandLine {
    /// Starts with words that need no quoting, such as `tidings state get`.
    pub fn new(head: impl Into<String>) -> Self {
        Self {
            head: head.into(),
            operands: String::new(),
            options: String::new(),
            has_flaglike_operand: false,
        }
    }

    #[must_use]
    pub fn operand(mut self, text: &str) -> Self {
        self.has_flaglike_operand |= text.starts_with('-');
        self.operands += &format!(" {}", shell_quote(text));
        self
    }

    #[must_use]
    pub fn option(mut self, name: &str, value: &str) -> Self {
        self.options += &format!(" {}", shell_option(name, value));
        self
    }

    /// Adds an option without a value.
    #[must_use]
    pub fn flag(mut self, name: &str) -> Self {
        self.options += &format!(" {name}");
        self
    }
}

impl fmt::Display for CommandLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { head, operands, options, has_flaglike_operand } = self;
        if *has_flaglike_operand {
            write!(f, "{head}{options} --{operands}")
        } else {
            write!(f, "{head}{operands}{options}")
        }
    }
}

/// The command that shows the event with this ID.
pub fn show_event_command(id: &str) -> String {
    CommandLine::new("tidings event show").operand(id).to_string()
}

/// An option and its value, which are joined by `=` if the value looks like a flag.
pub fn shell_option(name: &str, value: &str) -> String {
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    format!("{name}{separator}{}", shell_quote(value))
}

/// Quotes one word of a command line if a shell would change it. The result is printable.
pub fn shell_quote(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~/:@%+=,".contains(&byte);
    // A shell expands a leading ~, and zsh also a leading =.
    if !text.is_empty() && !text.starts_with(['~', '=']) && text.bytes().all(is_plain) {
        return text.to_owned();
    }
    if printable(text) == text {
        return format!("'{}'", text.replace('\'', r"'\''"));
    }
    let mut quoted = "$'".to_owned();
    for byte in text.bytes() {
        if is_plain(byte) || byte == b' ' {
            quoted.push(char::from(byte));
        } else {
            let _ = write!(quoted, r"\{byte:03o}");
        }
    }
    quoted + "'"
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_shell_reads_each_word_unchanged() {
        let words =
            ["", "a b", "~x", "$x;y", "it's", "a!b", "Zoë", "a\u{1b}[2J\r\n", "\u{202e}'\\1"];
        for word in words {
            let script = format!("printf %s {}", shell_quote(word));
            assert_eq!(printable(&script), script);
            let output = Command::new("bash").args(["-c", &script]).output().unwrap();
            assert_eq!(String::from_utf8(output.stdout).unwrap(), word, "{script}");
        }
    }

    #[test]
    fn no_argument_passes_for_a_flag() {
        let show = |key, id| {
            CommandLine::new("show").operand("claims").operand(key).option("--id", id).to_string()
        };
        assert_eq!(show("ann", "c1"), "show claims ann --id c1");
        assert_eq!(show("-100", "-Nabc"), "show --id=-Nabc -- claims -100");
    }
}
