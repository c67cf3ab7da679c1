//! Ask loader: reads the spilled asks that the state machine needs back, and proposes them as a command.

use std::time::Duration;

use tidings_types::layout::ask_page::PAGE_ROW_BYTES_MAX;
use tidings_types::limits::SECTION_BYTES_MAX;

use crate::jobs::job::{Job, JobContext, JobOutput};
use crate::task::Task;
use crate::task::ask_pages::PageRead;

/// The rows in one command.
const ROWS_MAX: usize = 8;
const _: () = assert!((ROWS_MAX + 1) * PAGE_ROW_BYTES_MAX <= SECTION_BYTES_MAX);

#[derive(Debug, Default)]
pub(crate) struct AskLoader;

impl Job for AskLoader {
    fn due(&self, cx: &JobContext<'_>) -> Option<Duration> {
        cx.state.asks().next_load_ms().map(|at_ms| cx.until(at_ms))
    }

    fn start(&mut self, cx: &JobContext<'_>, out: &mut JobOutput) {
        let rows = cx.state.asks().rows_to_load(cx.now.wall_ms, ROWS_MAX);
        if !rows.is_empty() {
            out.read = Some(Task::ReadAskPages(PageRead { rows }));
        }
    }
}
