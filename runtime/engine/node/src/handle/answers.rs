//! The first pages of answers, which a lease brings with its events.

use std::sync::Arc;
use std::time::Duration;

use tidings_node_core::asks::read_answers;
use tidings_types::ask::{AnswersPage, AnswersQuery};
use tidings_types::codec::encoded_bytes;
use tidings_types::name::GroupName;
use tokio::time::timeout;

use crate::handle::NodeHandle;

/// How long a lease waits for a node that is behind. Its other events wait too, and its client can read the pages itself.
const CATCH_UP_WAIT_MAX: Duration = Duration::from_millis(100);

impl NodeHandle {
    /// Reads a page for each query, until the pages exceed `bytes_max`. A page is `None` if this node cannot read it now.
    pub async fn read_answer_pages(
        &self,
        group: &GroupName,
        queries: Vec<AnswersQuery>,
        bytes_max: usize,
    ) -> Vec<Option<AnswersPage>> {
        let queries = Arc::new(queries);
        let pages = self.read_stored_pages(group, Arc::clone(&queries), bytes_max).await;
        // The leader can deliver an event before this node has applied it.
        if pages.iter().any(Option::is_none)
            && matches!(timeout(CATCH_UP_WAIT_MAX, self.catch_up()).await, Ok(Ok(())))
        {
            return self.read_stored_pages(group, queries, bytes_max).await;
        }
        pages
    }

    async fn read_stored_pages(
        &self,
        group: &GroupName,
        queries: Arc<Vec<AnswersQuery>>,
        bytes_max: usize,
    ) -> Vec<Option<AnswersPage>> {
        let Some(group) = self.catalog().groups.id_of(group) else { return Vec::new() };
        let store = self.store();
        let read = move || {
            let mut pages = Vec::new();
            let mut n_bytes = 0;
            for query in queries.iter() {
                // The client gets the error when it reads the page itself.
                let page = read_answers(&store, group, query).ok().flatten();
                n_bytes += encoded_bytes(&page);
                pages.push(page);
                if n_bytes > bytes_max {
                    break;
                }
            }
            pages
        };
        self.parts.storage.run_blocking(read).await.unwrap_or_default()
    }
}
