//! The progress that a long handler reports to operators.

use tidings_actors::delivery::progress::ProgressReporter;

use crate::cx::Cx;

impl Cx {
    /// Tells operators that `done` of `total` units of this call's work are done.
    ///
    /// `tidings service work`, `tidings event show` and the dashboard show it within about a second. It is cheap and is
    /// not stored, so a retry starts without it. It does not extend the timeout of the handler.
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

    /// Tells operators what this call is doing, beside the numbers of [`progress`](Self::progress).
    ///
    /// The text is cut at 256 bytes. Only the roles that may read the errors of the service see it.
    pub fn progress_message(&self, text: impl Into<String>) {
        self.progress_reporter().set_message(text.into());
    }

    pub(crate) fn progress_reporter(&self) -> ProgressReporter {
        self.context.progress.reporter(&self.metadata.delivery)
    }
}
