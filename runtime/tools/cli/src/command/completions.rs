//! `tidings completions`: prints the script with which a shell completes commands and flags.

use clap::Command;
use clap_complete::Shell;
use tidings_command::context::Context;
use tidings_command::error::CliError;

const INSTALLATION: &str = "\
To install the completions, add the line for your shell to its startup file, and start a new shell:
  bash  ~/.bashrc                   eval \"$(tidings completions bash)\"
  zsh   ~/.zshrc                    autoload -U compinit; compinit; eval \"$(tidings completions zsh)\"
  fish  ~/.config/fish/config.fish  tidings completions fish | source";

/// Print a shell completion script
#[derive(Debug, clap::Args)]
#[command(after_help = INSTALLATION, arg_required_else_help = true)]
pub(crate) struct Args {
    /// Shell to generate the script for
    shell: Shell,
}

pub(crate) fn run(context: &Context, args: &Args, root: Command) -> Result<(), CliError> {
    context.output.text(&script(args.shell, root))
}

fn script(shell: Shell, root: Command) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut without_hidden(root), "tidings", &mut script);
    String::from_utf8(script).expect("it is made of strings")
}

/// Returns the command without its hidden subcommands. The scripts would offer hidden commands too. clap cannot remove
/// a command, so its parent is made again.
fn without_hidden(command: Command) -> Command {
    let command = command.mut_subcommands(without_hidden);
    if !command.get_subcommands().any(Command::is_hide_set) {
        return command;
    }
    let keep = |text: &str| -> &'static str { text.to_owned().leak() };
    Command::new(keep(command.get_name()))
        .version(command.get_version().map(keep))
        .about(command.get_about().cloned().unwrap_or_default())
        .args(command.get_arguments())
        .subcommands(command.get_subcommands().filter(|it| !it.is_hide_set()))
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::*;
    use crate::command::definition;

    #[test]
    fn scripts_offer_commands_and_flags_but_no_hidden_command() {
        for &shell in Shell::value_variants() {
            let script = script(shell, definition());
            for word in ["safe-to-stop", "state-bytes", "token-file"] {
                assert!(script.contains(word), "{shell} does not offer {word}");
            }
            for word in ["detached", "verify-node", "A further node of a benchmark"] {
                assert!(!script.contains(word), "{shell} offers {word}");
            }
        }
    }
}
