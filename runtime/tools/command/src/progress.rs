//! Progress bars on standard error, only on a terminal.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::output::Output;

/// A bar with this unit; hidden if standard error is not a terminal.
pub fn bar(output: &Output, n_steps: u64, unit: &str) -> ProgressBar {
    let form = format!("{{bar:30}} {{human_pos}}/{{human_len}} {unit}  {{per_sec}}  {{eta}}");
    start(output, ProgressBar::new(n_steps), &form)
}

/// A bar over a number of events, or a plain counter if the number is unknown.
pub fn events(output: &Output, n_events: Option<u64>) -> ProgressBar {
    match n_events {
        Some(n_events) => bar(output, n_events, "events"),
        None => start(output, ProgressBar::no_length(), "{human_pos} events  {per_sec}"),
    }
}

/// A bar over a number of bytes, or a plain counter if the number is unknown.
pub fn bytes(output: &Output, n_bytes: Option<u64>) -> ProgressBar {
    match n_bytes {
        Some(n_bytes) => {
            let form = "{bar:30} {bytes}/{total_bytes}  {bytes_per_sec}  {eta}";
            start(output, ProgressBar::new(n_bytes), form)
        }
        None => start(output, ProgressBar::no_length(), "{bytes}  {bytes_per_sec}"),
    }
}

fn start(output: &Output, bar: ProgressBar, form: &str) -> ProgressBar {
    if !output.is_for_people() {
        bar.set_draw_target(ProgressDrawTarget::hidden());
    }
    bar.set_style(ProgressStyle::with_template(form).expect("our own templates are well formed"));
    bar.enable_steady_tick(Duration::from_millis(200));
    bar
}
