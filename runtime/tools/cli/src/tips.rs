//! Tips for a command line that has a known word in the wrong place. clap only looks for misspelled words.

use clap::Command;
use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use tidings::api::{shell_option, shell_quote};

/// Adds to a usage error what to type instead. `words` is the command line without the name of the program.
pub(crate) fn with_tips(mut error: clap::Error, root: &Command, words: &[String]) -> clap::Error {
    let tips = tips(&error, root, words);
    if !tips.is_empty() {
        error.remove(ContextKind::SuggestedSubcommand);
        let tips = tips.into_iter().map(StyledStr::from).collect();
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips));
    }
    error
}

fn tips(error: &clap::Error, root: &Command, words: &[String]) -> Vec<String> {
    let context = match error.kind() {
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        _ => return Vec::new(),
    };
    let Some(ContextValue::String(wrong)) = error.get(context) else { return Vec::new() };
    let mut command = root;
    let mut path = root.get_name().to_owned();
    for word in words.iter().take_while(|word| *word != wrong) {
        if let Some(subcommand) = command.find_subcommand(word) {
            command = subcommand;
            path = format!("{path} {}", command.get_name());
        }
    }
    if let Some(flag) = wrong.strip_prefix("--") {
        return flag_tips(command, &path, flag);
    }
    if wrong.starts_with('-') {
        return value_tip(wrong, words).into_iter().collect();
    }
    // Brokers call a service a group.
    if wrong == "group" && path == "tidings" {
        return vec!["try `tidings service`".to_owned()];
    }
    let is_meant = |it: &Command| it.get_name() == wrong.as_str();
    let places = paths_below(command, &path, &is_meant);
    if !places.is_empty() {
        return places.iter().map(|place| format!("try `{place}`")).collect();
    }
    let is_misspelled = error.get(ContextKind::SuggestedSubcommand).is_some();
    let show = command.find_subcommand("show");
    let can_be_shown = show.is_some_and(|show| show.get_positionals().next().is_some());
    if can_be_shown && !is_misspelled && words.last() == Some(wrong) {
        return vec![format!("try `{path} show {wrong}`, or `{path} --help` for other commands")];
    }
    Vec::new()
}

/// clap takes a key or an ID such as `-Nabc` for short flags, and names only the first.
fn value_tip(flag: &str, words: &[String]) -> Option<String> {
    let is_meant = |word: &str| word.len() > flag.len() && word.starts_with(flag);
    let (before, value) =
        words.iter().zip(words.iter().skip(1)).find(|(_, word)| is_meant(word))?;
    Some(if before.starts_with("--") && !before.contains('=') {
        format!("if it is the option's value, write `{}`", shell_option(before, value))
    } else {
        format!("if it is a value, put all options first, and write `-- {}`", shell_quote(value))
    })
}

fn flag_tips(command: &Command, path: &str, flag: &str) -> Vec<String> {
    let has_flag =
        |it: &Command, flag: &str| it.get_arguments().any(|arg| arg.get_long() == Some(flag));
    if flag.ends_with("-every") && path.starts_with("tidings verify") {
        let kind = if command.has_subcommands() { " cluster" } else { "" };
        return vec![format!("name a fault and its interval: `{path}{kind} --fault kill:5s`")];
    }
    if !command.has_subcommands() || path == "tidings" {
        return Vec::new();
    }
    let places = paths_below(command, path, &|it: &Command| has_flag(it, flag));
    places.iter().map(|place| format!("try `{place} --{flag}`")).collect()
}

/// The full names of the visible commands that are meant, at any depth below a command.
fn paths_below(command: &Command, path: &str, is_meant: &dyn Fn(&Command) -> bool) -> Vec<String> {
    let mut paths = Vec::new();
    for subcommand in command.get_subcommands().filter(|it| !it.is_hide_set()) {
        let path = format!("{path} {}", subcommand.get_name());
        if is_meant(subcommand) {
            paths.push(path);
        } else {
            paths.extend(paths_below(subcommand, &path, is_meant));
        }
    }
    paths
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::definition;

    fn assert_tip(line: &str, tip: &str) {
        let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        let parsed = definition().no_binary_name(true).try_get_matches_from(&words);
        let error = with_tips(parsed.unwrap_err(), &definition(), &words).to_string();
        assert!(error.contains(tip), "{line}: {error}");
    }

    #[test]
    fn a_command_without_its_noun_or_verb_is_completed() {
        assert_tip("kill n1", "`tidings chaos kill`");
        assert_tip("pause mail", "`tidings service pause`");
        assert_tip("group", "`tidings service`");
        assert_tip("restore", "`tidings backup restore`");
        assert_tip("event 12", "`tidings event show 12`");
    }

    #[test]
    fn a_value_that_looks_like_a_flag_is_shown_whole() {
        assert_tip("event show --key -Nabc", "`--key=-Nabc`");
        assert_tip("state get carts -Nabc", "`-- -Nabc`");
    }

    #[test]
    fn a_misspelled_command_keeps_the_tip_of_clap() {
        assert_tip("event shwo", "'show'");
    }

    #[cfg(feature = "devtools")]
    #[test]
    fn a_flag_of_verify_is_shown_in_its_place() {
        assert_tip("verify --fault kill:2s", "`tidings verify cluster --fault`");
        assert_tip("verify --kill-every 2s", "`tidings verify cluster --fault kill:5s`");
        assert_tip("verify bank --kill-every 2s", "`tidings verify bank --fault kill:5s`");
    }
}
