//! The layout of `tidings --help`, which lists the commands in sections by task.

use clap::Command;

/// The heading and the commands of each section. Their descriptions come from their definitions.
const SECTIONS: [(&str, &[&str]); 7] = [
    ("Get started", &["demo", "new", "serve", "status"]),
    ("Publish and read events", &["publish", "tail", "consume", "event", "schedule"]),
    ("Manage topics", &["topic", "schema", "bridge", "erase"]),
    ("Manage services", &["service", "workflow", "dead", "state"]),
    ("Operate a cluster", &["node", "cell", "credential", "config", "backup", "migrate"]),
    ("Run a cluster on this machine", &["up", "down", "ps", "logs", "scale", "restart"]),
    ("Run chaos tests and benchmarks", &["chaos", "verify", "bench"]),
];

/// The title of the last section, which has every command that no other section names.
const OTHER: &str = "Other commands";

/// Replaces the list of commands in the help, because clap has only one heading for all of them.
pub(crate) fn with_sections(root: Command) -> Command {
    let header = *root.get_styles().get_header();
    let sections = sections(&root);
    root.before_help(sections).help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{{before-help}}\
         {header}Global options:{header:#}\n{{options}}{{after-help}}"
    ))
}

fn sections(root: &Command) -> String {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let visible = || root.get_subcommands().filter(|command| !command.is_hide_set());
    let width = visible().map(|command| command.get_name().len()).max().unwrap_or_default();
    let line = |command: &Command| {
        let name = command.get_name();
        let about = command.get_about().unwrap_or_default();
        let line = format!("\n  {literal}{name:width$}{literal:#}  {about}");
        command.get_visible_aliases().fold(line, |line, alias| format!("{line} [alias: {alias}]"))
    };
    let section = |(heading, names): (&str, &[&str])| {
        // A build without development tools lacks some commands.
        let commands = names.iter().filter_map(|name| root.find_subcommand(name));
        format!("{header}{heading}:{header:#}{}", commands.map(line).collect::<String>())
    };
    let is_other = |name: &&str| !SECTIONS.iter().any(|(_, names)| names.contains(name));
    let others: Vec<_> = visible().map(Command::get_name).filter(is_other).collect();
    let all = SECTIONS.into_iter().chain([(OTHER, others.as_slice())]);
    all.map(section).collect::<Vec<_>>().join("\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::definition;

    #[test]
    fn each_visible_command_is_listed_once_with_its_description() {
        let help = definition().render_long_help().to_string();
        for command in definition().get_subcommands() {
            let start = format!("  {} ", command.get_name());
            let about = command.get_about().unwrap();
            let lines: Vec<_> = help.lines().filter(|line| line.starts_with(&start)).collect();
            assert_eq!(lines.len(), usize::from(!command.is_hide_set()), "{start} in\n{help}");
            assert!(lines.iter().all(|line| line.contains(&about.to_string())), "{lines:?}");
        }
    }

    /// A new or renamed command lands in the last section, until somebody chooses its place.
    #[test]
    fn only_completions_belong_to_no_task() {
        let sections = sections(&definition());
        let others: Vec<_> = sections.split_once(OTHER).unwrap().1.lines().skip(1).collect();
        let is_sorted = matches!(others[..], [line] if line.contains("completions"));
        assert!(is_sorted, "add the new command to SECTIONS: {others:?}");
    }
}
