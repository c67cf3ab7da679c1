//! Output of commands: results on standard output in the chosen format, messages on standard error.
//!
//! Any text may quote users' data, so all of it is escaped here, where it leaves the process.

use std::io::{self, IsTerminal, Write};

use clap::ValueEnum;
use comfy_table::Table;
use indicatif::HumanCount;
use serde::Serialize;
use tidings::api::{controls_terminal, printable, printable_lines};

pub use tidings::api::{CommandLine, shell_option, shell_quote, show_event_command};

use crate::error::CliError;

/// Output format
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable text
    #[default]
    Table,
    /// One JSON value on one line
    Json,
    /// One JSON value per line
    Jsonl,
    /// No output
    None,
}

/// Writes results and messages of a command.
#[derive(Clone, Debug)]
pub struct Output {
    format: Format,
    is_quiet: bool,
    /// Flags to add to suggested commands, so that they reach the same node.
    node_flags: Vec<(&'static str, String)>,
}

impl Output {
    pub const fn new(format: Format, is_quiet: bool) -> Self {
        Self { format, is_quiet, node_flags: Vec::new() }
    }

    /// Adds a flag to suggested commands, once.
    #[must_use]
    pub fn with_node_flag(mut self, name: &'static str, value: &str) -> Self {
        self.node_flags.retain(|(earlier, _)| *earlier != name);
        self.node_flags.push((name, shell_option(name, value)));
        self
    }

    /// Whether to show progress bars and hints.
    pub fn is_for_people(&self) -> bool {
        self.format == Format::Table && !self.is_quiet
    }

    /// Prints a list.
    pub fn list<T: Serialize>(
        &self,
        items: &[T],
        header: &[&str],
        cells: impl Fn(&T) -> Vec<String>,
    ) -> Result<(), CliError> {
        match self.format {
            Format::None => Ok(()),
            Format::Json => line(&json(items)),
            Format::Jsonl => items.iter().try_for_each(|item| line(&json(item))),
            Format::Table => line(&table(header, items.iter().map(cells))),
        }
    }

    /// Prints one value; `text` formats it for people.
    pub fn one<T: Serialize>(
        &self,
        item: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), CliError> {
        match self.format {
            Format::None => Ok(()),
            Format::Json | Format::Jsonl => line(&json(item)),
            Format::Table => line(&printable_lines(&text(item))),
        }
    }

    /// Clears the screen for the next result of a command that watches.
    pub fn clear_screen(&self) -> Result<(), CliError> {
        if self.format == Format::Table {
            write!(io::stdout(), "\x1b[H\x1b[2J")?;
        }
        Ok(())
    }

    /// Prints one of many values as a line of JSON, whatever the format.
    pub fn json_line<T: Serialize>(&self, item: &T) -> Result<(), CliError> {
        if self.format == Format::None { Ok(()) } else { line(&json(item)) }
    }

    /// Prints text that has no JSON form.
    pub fn text(&self, text: &str) -> Result<(), CliError> {
        if self.format == Format::None { Ok(()) } else { line(&printable_lines(text.trim_end())) }
    }

    /// Prints a message for people: a result, a place to look, or the next command.
    pub fn hint(&self, talk: &str) {
        if self.is_for_people() {
            message(talk);
        }
    }

    /// Prints a warning to standard error, in every format, unless `--quiet` is given.
    pub fn warn(&self, text: &str) {
        if !self.is_quiet {
            message(&format!("warning: {text}"));
        }
    }

    /// Suggests commands that talk to the same node.
    pub fn next(&self, commands: &[&str]) {
        // No shell can pass a zero byte.
        let typable = commands.iter().filter(|command| !command.contains(r"\000"));
        let commands: Vec<_> = typable.map(|command| self.with_flags(command)).collect();
        if !commands.is_empty() {
            self.hint(&format!("next:  {}", commands.join("     ")));
        }
    }

    /// Suggests commands that do not talk to a node.
    pub fn next_here(&self, commands: &[&str]) {
        self.hint(&format!("next:  {}", commands.join("     ")));
    }

    /// The command, with the flags that make it talk to the same node.
    pub fn with_flags(&self, command: &str) -> String {
        let flags: String = self.node_flags.iter().map(|(_, flag)| format!(" {flag}")).collect();
        match command.strip_prefix("tidings") {
            // After `--`, they would be operands.
            Some(rest) if rest.contains(" -- ") => format!("tidings{flags}{rest}"),
            _ => format!("{command}{flags}"),
        }
    }
}

/// Prints a message to standard error. If that is closed, the result and the exit code are unaffected.
pub fn message(text: &str) {
    let _ = writeln!(io::stderr().lock(), "{}", printable_lines(text));
}

/// A table without borders: easy to read, and to split with other tools. Cells can hold the data of
/// users, so their control characters are escaped.
pub fn table(header: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(comfy_table::presets::NOTHING).set_header(header.iter().copied());
    table.add_rows(rows.map(|row| row.iter().map(|cell| printable(cell)).collect::<Vec<_>>()));
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    let lines: Vec<_> = table.lines().map(|line| line.trim_end().to_owned()).collect();
    lines.join("\n")
}

/// Formats a number with thousands separators.
pub fn count(number: u64) -> String {
    HumanCount(number).to_string()
}

/// A count with its noun, whose plural ends in s.
pub fn count_noun(number: u64, thing: &str) -> String {
    let plural = if number == 1 { "" } else { "s" };
    format!("{} {thing}{plural}", count(number))
}

/// The words for a removal that was done, or for a dry run.
pub const fn removed(dry_run: bool) -> &'static str {
    if dry_run { "would be removed" } else { "removed" }
}

/// JSON on one line. A payload may have line breaks between its tokens, where spaces mean the same.
fn json<T: Serialize + ?Sized>(item: &T) -> String {
    let json = serde_json::to_string(item).expect("our own types have only string keys");
    let json = json.replace(['\n', '\r'], " ");
    if io::stdout().is_terminal() { printable_json(&json) } else { json }
}

/// The same JSON value, without the control characters that JSON allows in strings.
fn printable_json(json: &str) -> String {
    let mut shown = String::with_capacity(json.len());
    for character in json.chars() {
        if controls_terminal(character) && character != '\t' {
            shown += &format!(r"\u{:04x}", u32::from(character));
        } else {
            shown.push(character);
        }
    }
    shown
}

fn line(text: &str) -> Result<(), CliError> {
    let mut stdout = io::stdout().lock();
    writeln!(stdout, "{text}")?;
    Ok(stdout.flush()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_can_be_cut_with_other_tools() {
        let rows = [["users", "7"], ["orders.eu", "12"]].map(|row| row.map(str::to_owned).to_vec());
        let table = table(&["TOPIC", "EVENTS"], rows.into_iter());
        assert_eq!(table, "TOPIC      EVENTS\nusers      7\norders.eu  12");
    }

    /// `dead export` and `-o jsonl` promise one value per line, also for a payload with line breaks.
    #[test]
    fn json_is_one_line() {
        let payload = "{\r\n\"a\": \"b\\nc\"\n}".to_owned();
        let payload = serde_json::value::RawValue::from_string(payload).unwrap();
        assert_eq!(json(&[payload]), r#"[{  "a": "b\nc" }]"#);
    }

    /// Each flag is added once, and the flag of the command that runs the node wins.
    #[test]
    fn suggested_commands_reach_the_same_node() {
        let output = Output::new(Format::Table, false);
        assert_eq!(output.with_flags("tidings status"), "tidings status");
        let output = output
            .with_node_flag("--server", "http://x:1")
            .with_node_flag("--config", "my file")
            .with_node_flag("--server", "http://x:2");
        let command = output.with_flags("tidings status");
        assert_eq!(command, "tidings status --config 'my file' --server http://x:2");
        let command = output.with_flags("tidings event show -- -1");
        assert_eq!(command, "tidings --config 'my file' --server http://x:2 event show -- -1");
    }

    #[test]
    fn one_thing_is_not_many() {
        assert_eq!(
            [0, 1, 2_000].map(|n| count_noun(n, "event")),
            ["0 events", "1 event", "2,000 events"]
        );
    }

    #[test]
    fn json_for_a_terminal_keeps_its_value() {
        let value = "a\u{9b}2J\u{202e}";
        let shown = printable_json(&serde_json::to_string(value).unwrap());
        assert_eq!(shown, r#""a\u009b2J\u202e""#);
        assert_eq!(serde_json::from_str::<String>(&shown).unwrap(), value);
    }
}
