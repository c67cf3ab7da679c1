//! Logging for the node and its services, on standard error.

pub(crate) mod call_span;

use std::io::{self, IsTerminal};

use tidings_config::config::LogFormat;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

pub use call_span::LazySpans;

const LEVELS: [&str; 6] = ["error", "warn", "info", "debug", "trace", "off"];

/// Sends the log lines of this process to standard error. `directives` are a level such as `info`, or
/// several directives such as `info,tidings_node=debug`.
///
/// [`Node::run`](crate::Node::run) calls this unless the program has set up its own logging.
///
/// # Errors
/// A text that names the invalid directive.
#[doc(hidden)]
pub fn start(directives: &str, format: LogFormat) -> Result<(), String> {
    let subscriber = tracing_subscriber::registry().with(filter(directives)?);
    #[cfg(feature = "otel")]
    let subscriber = subscriber.with(crate::otel::layer());
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(io::stderr)
        // Otherwise each line that cannot be written, for example on a full disk, is a panic.
        .log_internal_errors(false);
    // On a terminal the variable NO_COLOR decides.
    let lines = if io::stderr().is_terminal() { lines } else { lines.with_ansi(false) };
    // Fails only if the program has set up its own logging meanwhile.
    let _ = match format {
        LogFormat::Json => LazySpans::new(subscriber.with(lines.json())).try_init(),
        _ => LazySpans::new(subscriber.with(lines)).try_init(),
    };
    Ok(())
}

/// Parses the log filter. `Targets` takes a misspelled level for a module name and then logs
/// almost nothing, so that is reported as an error.
///
/// An `EnvFilter` could also filter by spans, but takes a lock whenever the span of a handler is entered or left.
fn filter(directives: &str) -> Result<Targets, String> {
    let is_level = |word: &str| LEVELS.iter().any(|level| word.eq_ignore_ascii_case(level));
    let directive = |word: &str| word.is_empty() || word.contains('=') || is_level(word);
    if let Some(bad) = directives.split(',').find(|word| !directive(word)) {
        let levels = LEVELS.join(", ");
        return Err(format!("{bad:?} is not one of {levels} or a directive such as module=level"));
    }
    // These libraries log every connection and name their actors in each line.
    let quiet = ["ractor=warn", "ractor_cluster=error", "async_nats=warn"]
        .into_iter()
        .filter(|quiet| !directives.contains(quiet.split_once('=').map_or(*quiet, |it| it.0)));
    // An empty directive would mean the level `error`.
    let given = directives.split(',').filter(|word| !word.is_empty());
    let directives = quiet.chain(given).collect::<Vec<_>>().join(",");
    directives.parse().map_err(|error| format!("{directives:?} is not a valid log filter: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A misspelled log level stops the node instead of silencing its log.
    #[test]
    fn words_that_are_no_level_are_refused() {
        for good in ["info", "OFF", "warn,tidings_node=debug", "a::b=trace", "info,"] {
            assert!(filter(good).is_ok(), "{good}");
        }
        for bad in ["bogus", "tidings_node", "info,bogus", "tidings_node=bogus", "info, debug"] {
            assert!(filter(bad).is_err(), "{bad}");
        }
        assert!(filter("info,").unwrap().would_enable("tidings", &tracing::Level::INFO));
    }
}
