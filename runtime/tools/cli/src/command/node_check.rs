//! `tidings node check`: reads the log and the store of a stopped node without changing it.

use std::path::PathBuf;
use std::sync::Arc;

use serde::Serialize;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{count, count_noun, shell_quote, table};
use tidings_config::error::ConfigError;
use tidings_log::RealDisk;
use tidings_log::check::{Diagnosis, LogReport, SegmentReport, check};
use tidings_replica::check_directory;

/// Check whether a node can start with this data directory; the node must be stopped
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The node's data directory; defaults to the configured one
    #[arg(value_name = "DIR")]
    dir: Option<PathBuf>,
}

#[derive(Serialize)]
struct Checked {
    data_dir: String,
    diagnosis: &'static str,
    detail: String,
    segments: Vec<Segment>,
    frames: u64,
    last_index: u64,
    end: u64,
    checkpoint: Option<u64>,
    tail_cut: Option<Cut>,
}

/// The last time that a start cut off the end of the log.
#[derive(Serialize)]
struct Cut {
    start: u64,
    after_index: u64,
    is_pending: bool,
}

#[derive(Serialize)]
struct Segment {
    number: u64,
    first: u64,
    frames: u64,
    corrupted_at: Option<u64>,
}

/// Runs the command.
pub(crate) fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let dir = match args.dir {
        Some(dir) => dir,
        None => context.load()?.config.node.data_dir,
    };
    let refused = |what| CliError::Node {
        exit: ConfigError::EXIT,
        code: "T0108",
        what,
        help: "nothing was changed".to_owned(),
    };
    let disk = RealDisk::open_read_only(&dir).map_err(|error| refused(error.to_string()))?;
    let mut report = check(&disk);
    if matches!(report.diagnosis, Diagnosis::Sound | Diagnosis::Torn { .. })
        && let Err(why) = check_with_state(disk)
    {
        report.diagnosis = Diagnosis::Refused { why };
    }
    let output = &context.output;
    output.one(&checked(dir.display().to_string(), &report), show)?;
    match report.diagnosis {
        Diagnosis::Empty | Diagnosis::Sound | Diagnosis::Torn { .. } => {
            let dir = shell_quote(&dir.to_string_lossy());
            output.next_here(&[&format!("tidings serve --data {dir}")]);
            Ok(())
        }
        Diagnosis::Refused { why } => Err(refused(why)),
    }
}

/// Checks a directory together with its state. The error is the reason.
fn check_with_state(disk: RealDisk) -> Result<(), String> {
    let stopped = tidings_log::open_read_only(Arc::new(disk)).map_err(|error| error.to_string())?;
    check_directory(stopped).map_err(|error| error.to_string())
}

fn checked(data_dir: String, report: &LogReport) -> Checked {
    let diagnosis = match report.diagnosis {
        Diagnosis::Empty => "empty",
        Diagnosis::Sound => "sound",
        Diagnosis::Torn { .. } => "torn",
        Diagnosis::Refused { .. } => "refused",
    };
    Checked {
        data_dir,
        diagnosis,
        detail: report.diagnosis.to_string(),
        segments: report.segments.iter().map(segment).collect(),
        frames: report.segments.iter().map(|segment| segment.n_frames).sum(),
        last_index: report.last_index.get(),
        end: report.end.get(),
        checkpoint: report.checkpoint.map(|index| index.get()),
        tail_cut: report.tail_cut.map(|cut| Cut {
            start: cut.incarnation.get(),
            after_index: cut.last.get(),
            is_pending: cut.is_pending,
        }),
    }
}

fn segment(report: &SegmentReport) -> Segment {
    let SegmentReport { number, first, n_frames, bad } = report;
    let corrupted_at = bad.map(|position| position.get());
    Segment { number: *number, first: first.get(), frames: *n_frames, corrupted_at }
}

fn show(checked: &Checked) -> String {
    let Checked { data_dir, detail, frames, last_index, end, checkpoint, .. } = checked;
    let rows = checked.segments.iter().map(|segment| {
        let bad = segment.corrupted_at.map_or("-".to_owned(), |position| position.to_string());
        vec![segment.number.to_string(), segment.first.to_string(), count(segment.frames), bad]
    });
    let segments = table(&["SEGMENT", "FIRST-POSITION", "FRAMES", "CORRUPTED-AT"], rows);
    let checkpoint = checkpoint.map_or("none".to_owned(), |index| format!("at index {index}"));
    let cut = checked.tail_cut.as_ref().map_or_else(String::new, |cut| {
        let pending = if cut.is_pending { "; the node has not caught up since" } else { "" };
        format!("\n  start {} cut off the log after index {}{pending}", cut.start, cut.after_index)
    });
    format!(
        "{segments}\n\n{data_dir}: {detail}\n  {}, last index {last_index}, end at position \
         {end}, checkpoint {checkpoint}{cut}",
        count_noun(*frames, "frame")
    )
}
