//! Output of commands: results on standard output in the chosen format, messages on standard error.

use std::io::{self, Write};

use clap::ValueEnum;
use comfy_table::Table;
use indicatif::HumanCount;
use serde::Serialize;
use tidings::api::printable;

pub use tidings::api::shell_quote;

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
        self.node_flags.push((name, shell_quote(value)));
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
            Format::Table => line(&text(item)),
        }
    }

    /// Prints one of many values as a line of JSON, whatever the format.
    pub fn json_line<T: Serialize>(&self, item: &T) -> Result<(), CliError> {
        if self.format == Format::None { Ok(()) } else { line(&json(item)) }
    }

    /// Prints text that has no JSON form.
    pub fn text(&self, text: &str) -> Result<(), CliError> {
        if self.format == Format::None { Ok(()) } else { line(text.trim_end()) }
    }

    /// Prints a message for people: a result, a place to look, or the next command.
    pub fn hint(&self, talk: &str) {
        if self.is_for_people() {
            // A closed standard error does not affect the result.
            let _ = writeln!(io::stderr().lock(), "{talk}");
        }
    }

    /// Prints a warning to standard error, in every format, unless `--quiet` is given.
    pub fn warn(&self, text: &str) {
        if !self.is_quiet {
            // A closed standard error does not affect the result.
            let _ = writeln!(io::stderr().lock(), "warning: {text}");
        }
    }

    /// Suggests commands that talk to the same node.
    pub fn next(&self, commands: &[&str]) {
        let commands: Vec<_> = commands.iter().map(|command| self.with_flags(command)).collect();
        self.hint(&format!("next:  {}", commands.join("     ")));
    }

    /// Suggests commands that do not talk to a node.
    pub fn next_here(&self, commands: &[&str]) {
        self.hint(&format!("next:  {}", commands.join("     ")));
    }

    /// The command, with the flags that make it talk to the same node.
    pub fn with_flags(&self, command: &str) -> String {
        let flags = self.node_flags.iter().map(|(name, value)| format!(" {name} {value}"));
        command.to_owned() + &flags.collect::<String>()
    }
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
    json.replace(['\n', '\r'], " ")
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
    }

    #[test]
    fn one_thing_is_not_many() {
        assert_eq!(
            [0, 1, 2_000].map(|n| count_noun(n, "event")),
            ["0 events", "1 event", "2,000 events"]
        );
    }

    /// Suggested commands are pasted into a shell, which must read each word unchanged.
    #[test]
    fn words_survive_a_shell() {
        for plain in ["http://127.0.0.1:7270", ".tidings/demo", "a@3"] {
            assert_eq!(shell_quote(plain), plain);
        }
        assert_eq!(
            ["", "a b", "~x", "$x;y", "it's"].map(shell_quote),
            ["''", "'a b'", "'~x'", "'$x;y'", r"'it'\''s'"]
        );
    }
}
