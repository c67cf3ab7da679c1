//! Lists dead letters page by page. The work for a page does not grow with the number of dead letters.

use std::time::Duration;

use tidings_api::DeadLetterInfo;
use tidings_state_machine::GroupView;
use tidings_types::layout::dead_letter::DeadLetterKey;
use tidings_types::layout::journal::Journal;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::EventPosition;

use crate::dead_letters::handle::DeadLetters;
use crate::dead_letters::rows::Scope;
use crate::dead_letters::selection::DeadLetterFilter;
use crate::error::FindError;
use crate::steps::LISTED_BYTES_MAX;

/// The target size of a page. A page ends with the dead letter that passes this size.
const PAGE_BYTES: u64 = 4 << 20;
/// Chunks that are read after a full page, only to count further matches.
const COUNTED_CHUNKS_MAX: usize = 10;
/// Time limit of the search for matches.
const SEARCH_MAX: Duration = Duration::from_secs(2);

/// Consecutive dead letters that match a filter, by group, topic and position.
#[derive(Clone, Debug, Default)]
pub struct DeadLetterPage {
    pub dead_letters: Vec<DeadLetterInfo>,
    /// Number of further matches that were counted.
    pub n_more: usize,
    /// Not all dead letters were read, so there may be more matches than `n_more`.
    pub has_uncounted: bool,
    /// The topic and position after which the next page begins, if there may be another page. It can be
    /// past the last match, and refers to the last group that was read.
    pub next: Option<(String, EventPosition)>,
}

/// A page that is being filled.
struct Search {
    filter: DeadLetterFilter,
    n_max: usize,
    deadline: Duration,
    n_counted_chunks_left: usize,
    n_bytes: u64,
    page: DeadLetterPage,
    /// The last row that the next page need not read.
    passed: Option<DeadLetterKey>,
}

impl Search {
    const fn is_full(&self) -> bool {
        self.page.dead_letters.len() >= self.n_max || self.n_bytes >= PAGE_BYTES
    }
}

impl DeadLetters<'_> {
    /// All dead letters of one group, or of all groups, at once. Operators use [`Self::search`].
    ///
    /// # Errors
    /// As [`Self::search`].
    pub async fn list(self, group: Option<&GroupName>) -> Result<Vec<DeadLetterInfo>, FindError> {
        let mut found = Vec::new();
        for group in self.groups_with_dead_letters(group).await? {
            let scope = self.scope_of(group.id, None).await?;
            let mut after = None;
            loop {
                let chunk = self.read_chunk(group.id, &scope, after).await?;
                for row in chunk.rows {
                    let info = self.dead_letter_info(group.id, &group.name, row, LISTED_BYTES_MAX);
                    found.extend(info.await?);
                }
                after = chunk.next;
                if after.is_none() {
                    break;
                }
            }
        }
        Ok(found)
    }

    /// Matching dead letters of one group or of all, at most `n_max`, starting after `behind`.
    ///
    /// # Errors
    /// If the group does not exist, the store cannot be read, or the node does not reply.
    pub async fn search(
        self,
        group: Option<&GroupName>,
        filter: DeadLetterFilter,
        behind: Option<(TopicName, EventPosition)>,
        n_max: usize,
    ) -> Result<DeadLetterPage, FindError> {
        let groups = self.groups_with_dead_letters(group).await?;
        // The state machine has counted all dead letters.
        let is_counted = behind.is_none() && filter == DeadLetterFilter::default();
        let mut search = Search {
            filter,
            n_max,
            deadline: self.node.now() + SEARCH_MAX,
            n_counted_chunks_left: if is_counted { 0 } else { COUNTED_CHUNKS_MAX },
            n_bytes: 0,
            page: DeadLetterPage::default(),
            passed: None,
        };
        for group in &groups {
            let scope = self.scope_of(group.id, search.filter.topic.clone()).await?;
            let after = match behind.clone() {
                Some(behind) => self.with_topic_ids(group.id, vec![behind]).await?.pop_first(),
                None => None,
            };
            let after = after.map(|(topic, position)| DeadLetterKey::last_at(topic, position));
            self.search_group(&mut search, group, &scope, after).await?;
            if search.page.has_uncounted {
                break;
            }
        }
        let Search { mut page, passed, .. } = search;
        let passed = passed.filter(|_| page.n_more > 0 || page.has_uncounted);
        page.next = passed.map(|key| (self.reader.topic_text(key.topic), key.position));
        if is_counted && page.has_uncounted {
            let n_all: usize = groups.iter().map(|group| group.n_dead).sum();
            page.n_more = page.n_more.max(n_all.saturating_sub(page.dead_letters.len()));
            page.has_uncounted = false;
        }
        Ok(page)
    }

    async fn search_group(
        self,
        search: &mut Search,
        group: &GroupView,
        scope: &Scope,
        mut after: Option<DeadLetterKey>,
    ) -> Result<(), FindError> {
        loop {
            let has_counted_enough = search.is_full() && search.n_counted_chunks_left == 0;
            let is_late = search.passed.is_some() && self.node.now() >= search.deadline;
            if has_counted_enough || is_late {
                search.page.has_uncounted = true;
                return Ok(());
            }
            search.n_counted_chunks_left -= usize::from(search.is_full());
            let chunk = self.read_chunk(group.id, scope, after).await?;
            for row in chunk.rows {
                let is_match = search.filter.matches(&row);
                if search.is_full() {
                    search.page.n_more += usize::from(is_match);
                    continue;
                }
                search.passed = Some(row.key());
                if is_match {
                    let result_bytes = row.journal.as_deref().map_or(0, Journal::result_bytes);
                    search.n_bytes += row.n_bytes() + result_bytes.min(LISTED_BYTES_MAX) as u64;
                    let info = self.dead_letter_info(group.id, &group.name, row, LISTED_BYTES_MAX);
                    search.page.dead_letters.extend(info.await?);
                }
            }
            after = chunk.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    async fn groups_with_dead_letters(
        self,
        only: Option<&GroupName>,
    ) -> Result<Vec<GroupView>, FindError> {
        let mut groups = match only {
            Some(name) => vec![self.admin.groups().find(name).await?],
            None => self.admin.groups().views().await?,
        };
        groups.retain(|group| group.n_dead > 0);
        Ok(groups)
    }
}
