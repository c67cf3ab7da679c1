//! Ends an interrupted demo, verification or benchmark as inconclusive, whatever it was doing.

use std::io::{self, Write};
use std::thread;
use std::time::Duration;

use serde_json::json;
use tidings::signals::ShutdownSignal;
use tidings_command::error::CliError;
use tidings_command::output::Output;
use tidings_launcher::process_tree::kill_descendants;

/// Why an interrupted run is inconclusive.
pub(crate) const REASON: &str = "the run was interrupted by a signal";

/// The error of an interrupted run.
pub(crate) fn error() -> CliError {
    CliError::inconclusive(REASON, "run it again, and let it finish")
}

/// Prints the verdict of a run that was interrupted before it had a report, and returns its error.
pub(crate) fn without_report(output: &Output) -> CliError {
    let report = json!({"verdict": "inconclusive", "inconclusive": [REASON]});
    // Ctrl-C also ends the reader of a pipe. The exit code still tells.
    let _ = output.one(&report, |_| format!("\nINCONCLUSIVE: {REASON}."));
    error()
}

/// Listens for the signal after which the caller ends its run. After a second signal, or after `timeout`, the process
/// calls `kill_children` and exits without a report.
pub(crate) fn listen(
    output: &Output,
    timeout: Duration,
    kill_children: impl FnOnce() + Send + 'static,
) -> io::Result<ShutdownSignal> {
    let output = output.clone();
    ShutdownSignal::listen_with(timeout, move |_| abandon(&output, kill_children))
}

/// Makes the first signal end this process and its children, for a run whose partial result means nothing.
pub(crate) fn exit_at_first_signal(output: &Output) -> io::Result<()> {
    let mut signal = listen(output, Duration::MAX, kill_descendants)?;
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    let output = output.clone();
    thread::Builder::new().spawn(move || {
        runtime.block_on(signal.wait());
        std::process::exit(abandon(&output, kill_descendants));
    })?;
    Ok(())
}

/// Prepares the exit while the run's threads are still working, and returns the exit code.
fn abandon(output: &Output, kill_children: impl FnOnce()) -> i32 {
    // The locks are never released, so the run cannot report the death of its children as a failure.
    std::mem::forget((io::stdout().lock(), io::stderr().lock()));
    kill_children();
    let error = without_report(output);
    let _ = writeln!(io::stderr(), "{}", error.render());
    error.exit().into()
}
