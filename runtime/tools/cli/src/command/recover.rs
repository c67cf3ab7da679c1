//! `tidings node recover`: makes a new cluster from the data directory of one surviving node.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use serde_json::json;
use tidings::api::time_text;
use tidings_backup::Survivor;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{count, shell_quote, table};
use tidings_log::RealDisk;

use crate::command::backup_location::KeyFlag;
use crate::command::backup_text::{failure, summary_text};
use crate::command::{new_directory, retracted};

/// Create a new cluster from one surviving data directory, after permanently losing most nodes
///
/// The survivor must be stopped, and its directory is not modified. Acknowledged events held only by the lost nodes are
/// lost. If a majority can come back, start those nodes instead: that loses nothing.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Data directory of the surviving node
    #[arg(value_name = "OLD")]
    survivor: PathBuf,
    /// The new data directory, which must be empty
    #[arg(long, value_name = "NEW", required_unless_present = "dry_run")]
    data: Option<PathBuf>,
    /// Only show what the survivor contains, to compare it with other survivors
    #[arg(long)]
    dry_run: bool,
    /// Directory of exports or backups with erasures and revocations that the survivor missed; can be repeated
    #[arg(long, value_name = "DIR")]
    exports: Vec<PathBuf>,
    #[command(flatten)]
    key: KeyFlag,
}

pub(crate) fn run(
    context: &Context,
    Args { survivor: dir, data, dry_run, exports, key }: Args,
) -> Result<(), CliError> {
    let opened = RealDisk::open_read_only(&dir)
        .map_err(Into::into)
        .and_then(|disk| Survivor::open(Arc::new(disk)));
    let survivor = opened.map_err(|error| failure(&dir, &error))?;
    let data = data.filter(|_| !dry_run);
    if data.as_ref().is_some_and(|data| new_directory::is_within(data, &dir)) {
        let what =
            "the new directory is inside the survivor's directory, which must stay unchanged"
                .to_owned();
        return Err(CliError::Usage { what, help: "choose another --data" });
    }
    let others = retracted::open_others(&exports, &dir, &key)?;
    let recover = |data| {
        new_directory::create(context, data, None, |new, progress| {
            survivor
                .recover(&others, new, progress)
                .map_err(|error| new_directory::failure(&dir, data, &error))
        })
    };
    let (cluster, retracted) = data.as_deref().map(recover).transpose()?.unzip();
    let cluster = cluster.map(|cluster| cluster.to_string());
    let ends: BTreeMap<_, _> =
        survivor.topics().map(|topic| (topic.name.to_string(), topic.end.get())).collect();
    let result = json!({
        "survivor": survivor.identity.node.to_string(), "old_cluster": survivor.identity.cluster.to_string(),
        "term": survivor.term.get(), "index": survivor.index.get(),
        "uncommitted_entries": survivor.n_uncommitted, "newest_event": survivor.newest_stored_ms.map(time_text),
        "is_torn": survivor.is_torn, "halt_reason": survivor.halt_reason,
        "content": survivor.summary(), "ends": ends, "cluster": cluster,
        "retracted": retracted.as_ref().map(retracted::to_json),
    });
    let done = data.as_ref().zip(cluster.zip(retracted.as_ref().map(retracted::describe))).map(
        |(data, (id, applied))| {
            format!("\n\nrecovered in {}, as the new cluster {id}\n{applied}", data.display())
        },
    );
    context
        .output
        .one(&result, |_| describe(&survivor, &ends) + done.as_deref().unwrap_or_default())?;
    if let Some(retracted) = &retracted {
        retracted::warn_of_unusable(&context.output, retracted);
    }
    match data {
        Some(data) => new_directory::explain(context, &data, &survivor.summary()),
        None => {
            context.output.hint("if there are several survivors, choose the one with the highest term, and then the highest entry");
            let old = shell_quote(&dir.display().to_string());
            context.output.next_here(&[&format!("tidings node recover {old} --data NEW")]);
        }
    }
    Ok(())
}

fn describe(survivor: &Survivor, ends: &BTreeMap<String, u64>) -> String {
    let Survivor { identity, term, index, n_uncommitted, .. } = survivor;
    let mut lines = vec![format!(
        "{} of cluster {} ends with entry {index} of term {term}: {}",
        identity.node,
        identity.cluster,
        summary_text(&survivor.summary())
    )];
    lines.extend(
        survivor.halt_reason.iter().map(|why| format!("It has halted, or was removed: {why}")),
    );
    if *n_uncommitted > 0 {
        lines.push(format!(
            "Entries not known to be committed: {}. They are kept; their publishers may have received an error.",
            count(*n_uncommitted)
        ));
    }
    if survivor.is_torn {
        lines.push(
            "An unfinished or corrupted write follows that entry, and is left out.".to_owned(),
        );
    }
    let since =
        survivor.newest_stored_ms.map(|ms| format!(" after {}", time_text(ms))).unwrap_or_default();
    lines.push(format!(
        "Everything that the other nodes committed without it is lost: events, acknowledgements and changes{since}."
    ));
    let rows = ends.iter().map(|(topic, end)| vec![topic.clone(), end.to_string()]);
    format!("{}\n\n{}", lines.join("\n"), table(&["TOPIC", "MAY BE LOST FROM OFFSET"], rows))
}
