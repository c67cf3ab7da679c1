//! `tidings config`: shows each setting, its value and its origin.

use clap::Subcommand;
use serde::Serialize;
use tidings_command::context::{Context, NodeFlags};
use tidings_command::error::CliError;
use tidings_config::file::REFERENCE;
use tidings_config::load;
use tidings_config::load::Row;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show each setting with its value and origin
    Show {
        #[command(flatten)]
        flags: NodeFlags,
    },
    /// Print a configuration file that documents every setting and its default
    Reference,
}

#[derive(Serialize)]
struct Setting {
    key: String,
    value: String,
    default: String,
    origin: String,
}

pub(crate) fn run(context: &Context, command: Command) -> Result<(), CliError> {
    let output = &context.output;
    match command {
        Command::Show { flags } => {
            let loaded = load(context.node_options(&flags))?;
            let settings: Vec<_> = loaded.rows().into_iter().map(setting).collect();
            output.list(&settings, &["KEY", "VALUE", "FROM"], |setting| {
                vec![setting.key.clone(), setting.value.clone(), setting.origin.clone()]
            })?;
            output.next_here(&["tidings config reference", "tidings serve"]);
        }
        Command::Reference => {
            output.text(REFERENCE)?;
            output.next_here(&[
                "tidings config reference > tidings.toml",
                "tidings serve --config FILE",
            ]);
        }
    }
    Ok(())
}

fn setting(row: Row) -> Setting {
    let Row { key, value, default, origin } = row;
    Setting { key, value, default, origin: origin.to_string() }
}
