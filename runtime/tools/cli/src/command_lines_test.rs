//! The command lines in documents, hints and scripts must name commands and flags that exist.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Command;

use crate::command::definition;

/// The folders and texts at the top level of the repository that are searched.
const SEARCHED: &str = "runtime services cluster-config benches docs packaging README.md \
    ARCHITECTURE.md CHANGELOG.md CONTRIBUTING.md SECURITY.md";
/// What tools generate, and this file with its wrong examples.
const SKIPPED: [&str; 6] =
    ["target", "node_modules", "dist", "venv", "commands.md", "command_lines_test.rs"];
/// The words after `tidings` in texts that only look like command lines, such as the name in a certificate.
const NO_COMMANDS: [&str; 4] = ["cluster", "derive", "probes", "sets"];
const EXTENSIONS: [&str; 10] = ["rs", "md", "py", "ts", "mts", "js", "sh", "toml", "yaml", "yml"];

#[test]
fn command_lines_name_commands_and_flags_that_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let tidings = built();
    let mut n_lines = 0;
    let mut wrong = Vec::new();
    for file in SEARCHED.split(' ').flat_map(|top| files_at(root.join(top))) {
        let text = indent_shell_blocks(&fs::read_to_string(&file).unwrap());
        for line in text.lines().flat_map(command_lines) {
            n_lines += 1;
            let is_command =
                |word: &&str| !(NO_COMMANDS.contains(word) && line.trim().starts_with(*word));
            if let Some(word) = unknown_word(&tidings, line).filter(is_command) {
                wrong.push(format!("{}: `{word}` in `tidings {line}`", file.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "these words are unknown:\n{}", wrong.join("\n"));
    assert!(n_lines > 500, "only {n_lines} command lines were found");
}

#[test]
fn wrong_commands_and_flags_are_found() {
    let tidings = built();
    for (text, unknown) in [
        ("Type `tidings kill n1` now.", Some("kill")),
        (r"'Type this:\ntidings revive n1'", Some("revive")),
        ("    tidings service frobnicate mail   # a comment", Some("frobnicate")),
        ("\"tidings verify cluster --for 1m --deploy a=b\"", Some("--deploy")),
        ("`tidings consume mail --topic {topic} -o json -- sh --norc`", None),
        ("`tidings backup backups --keep=3 | tail --lines 1`", None),
    ] {
        let [line] = command_lines(text)[..] else { panic!("{text} has not one command line") };
        assert_eq!(unknown_word(&tidings, line), unknown, "{text}");
    }
}

#[test]
fn shell_blocks_are_examples_and_prose_is_not() {
    let text = indent_shell_blocks("```sh\ntidings kill n1\n```\ntidings stores events.");
    assert_eq!(text.lines().flat_map(command_lines).collect::<Vec<_>>(), ["kill n1"]);
}

/// Indents the lines of fenced shell blocks, so that they count as examples.
fn indent_shell_blocks(text: &str) -> String {
    let mut indented = String::new();
    let mut is_in_block = false;
    for line in text.lines() {
        if let Some(language) = line.strip_prefix("```") {
            is_in_block = language == "sh";
        } else if is_in_block {
            indented.push_str("  ");
        }
        indented.push_str(line);
        indented.push('\n');
    }
    indented
}

/// The definition in which each command also has the global flags.
fn built() -> Command {
    let mut tidings = definition();
    tidings.build();
    tidings
}

fn files_at(path: PathBuf) -> Vec<PathBuf> {
    let name = path.file_name().unwrap().to_string_lossy();
    if name.starts_with('.') || SKIPPED.contains(&&*name) {
        return Vec::new();
    }
    if path.is_dir() {
        return path
            .read_dir()
            .unwrap()
            .flat_map(|entry| files_at(entry.unwrap().path()))
            .collect();
    }
    let is_text = EXTENSIONS.iter().any(|extension| name.ends_with(&format!(".{extension}")));
    if is_text { vec![path] } else { Vec::new() }
}

/// What follows each `tidings` in a line of text that begins a quotation, follows a literal `\n`, or is
/// indented as an example.
fn command_lines(text: &str) -> Vec<&str> {
    let starts = text.match_indices("tidings ").filter_map(|(at, name)| {
        let before = &text[..at];
        let is_command =
            before.ends_with(['`', '"', '\'']) || before.ends_with("  ") || before.ends_with("\\n");
        is_command.then(|| &text[at + name.len()..])
    });
    starts.filter_map(|rest| rest.split(['`', '"', '\'', '|', '#', '\\', ';']).next()).collect()
}

/// The first word that looks like a command or a long flag, and is none. Values and placeholders are not judged.
fn unknown_word<'a>(tidings: &Command, line: &'a str) -> Option<&'a str> {
    let is_name = |word: &str| word.chars().all(|c| c.is_ascii_lowercase() || c == '-');
    let mut command = tidings;
    let mut is_at_command = true;
    for word in line.split_whitespace().take_while(|word| !["--", "tidings"].contains(word)) {
        if let Some(flag) = word.strip_prefix("--") {
            let name = flag.split('=').next().unwrap_or_default();
            if is_name(name) && !command.get_arguments().any(|it| it.get_long() == Some(name)) {
                return Some(word);
            }
        } else if is_at_command && command.has_subcommands() {
            if let Some(subcommand) = command.find_subcommand(word) {
                command = subcommand;
                continue;
            }
            if word.starts_with('-') || !is_name(word) {
                // A placeholder or a short flag hides which command is meant.
                return None;
            }
            if command.get_positionals().next().is_none() {
                return Some(word);
            }
        }
        is_at_command = false;
    }
    None
}
