//! `tidings service set`: changes the limits of a group.

use clap::ArgGroup;
use tidings::api::ServiceLimits;
use tidings::api::routes::ChangeService;
use tidings_client::NodeClient;
use tidings_command::error::CliError;
use tidings_command::output::Output;
use tidings_config::quantity::show_size;

use crate::command::group_text::state_limit;

#[derive(Debug, clap::Args)]
#[command(group = ArgGroup::new("limits").required(true).multiple(true))]
pub(crate) struct Args {
    /// Name of the service
    #[arg(value_name = "SERVICE")]
    group: String,
    /// State size limit; once it is reached, events that would grow the state wait. At least 1MiB, or `default` to
    /// apply only the disk quota
    #[arg(long, group = "limits", value_name = "SIZE")]
    state_bytes: Option<String>,
    /// Dead-letter size limit; once it is reached, events wait instead of being dead-lettered. At least 1MiB, or
    /// `default` for 4GiB
    #[arg(long, group = "limits", value_name = "SIZE")]
    dead_letter_bytes: Option<String>,
}

pub(crate) async fn run(client: &NodeClient, output: &Output, args: Args) -> Result<(), CliError> {
    let Args { group, state_bytes, dead_letter_bytes } = args;
    let limits = ServiceLimits { state_bytes, dead_letter_bytes };
    let group = client.call(ChangeService::request(&group, &limits)).await?;
    output.one(&group, |group| {
        let state =
            group.keyed_state.as_ref().map(|it| format!("state up to {}, and ", state_limit(it)));
        let state = state.unwrap_or_default();
        let dead_letters = show_size(group.dead_letter_bytes_max);
        format!("service {} keeps {state}dead letters up to {dead_letters}", group.name)
    })?;
    output.next(&[&format!("tidings service show {}", group.name)]);
    Ok(())
}
