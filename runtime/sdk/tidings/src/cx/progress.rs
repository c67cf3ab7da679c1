//! The progress that a long handler reports to operators.

use tidings_actors::delivery::progress::ProgressReporter;

use crate::cx::Cx;

impl Cx {
    /// Reports progress to operators: `done` out of `total` units of work.
    ///
    /// `tidings service work`, `tidings event show` and the dashboard show it within about a second. It is cheap and is
    /// not stored, so a retry starts without it. It does not extend the handler's timeout.
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// # async fn render(_: u64) {}
    /// # async fn example(cx: &mut Cx) {
    /// cx.progress_message("rendering pages");
    /// for page in 0..200 {
    ///     render(page).await;
    ///     cx.progress(page + 1, 200);
    /// }
    /// # }
    /// ```
    pub fn progress(&self, done: u64, total: u64) {
        self.progress_reporter().set_progress(done, total);
    }

    /// Tells operators what this call is doing, alongside the numbers from [`progress`](Self::progress).
    ///
    /// The text is truncated to 256 bytes. Only roles that may read the service's errors can see it.
    pub fn progress_message(&self, text: impl Into<String>) {
        self.progress_reporter().set_message(text.into());
    }

    pub(crate) fn progress_reporter(&self) -> ProgressReporter {
        self.context.progress.reporter(&self.metadata.delivery)
    }
}
