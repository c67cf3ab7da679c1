//! Reads the entries of a key, for its handlers and for queries: `POST /v1/services/{service}/state/entries`.

use tidings_actors::cluster::{EntryQuery, EntryReading, EntrySelection};
use tidings_api::routes::ReadEntries;
use tidings_api::{
    EntriesRequest, EntryInfo, EntryPage, StateValueInfo, parse_revision, revision_text,
};
use tidings_types::layout::entries::ExpectedRevision;
use tidings_types::limits::STORE_PAGE_ITEMS_MAX;
use tidings_types::name::GroupName;

use crate::api::{Api, ApiResult, Call, ok_cleared};
use crate::consumer::{within, wrong};
use crate::limits::{ENTRIES_REQUEST_BYTES_MAX, PAGE_KEYS_DEFAULT};
use crate::params::group;
use crate::problem::Problem;

pub(crate) async fn read(api: Api, call: Call<ReadEntries>) -> ApiResult<EntryPage> {
    let name = group(call.path.service)?;
    let clearance = call.request.identity().clear_group(&name)?;
    let (body, _memory) = api.hold_json(call.request, ENTRIES_REQUEST_BYTES_MAX).await?;
    let EntryReading { entries, has_more, n_entries, revision, state } =
        api.handle().read_entries(query(name, body)?).await?;
    let page = EntryPage {
        entries: entries.into_iter().map(|(name, entry)| EntryInfo::new(name, &entry)).collect(),
        more: has_more,
        count: n_entries,
        revision: revision.map(revision_text),
        state: state.map(|(version, json)| StateValueInfo {
            version,
            value: serde_json::from_str(&json).ok(),
        }),
    };
    ok_cleared(clearance, &page)
}

fn query(group: GroupName, body: EntriesRequest) -> Result<EntryQuery, Problem> {
    let EntriesRequest {
        key,
        map,
        names,
        from,
        to,
        prefix,
        reverse,
        limit,
        revision,
        changes,
        with_state,
    } = body;
    let has_range =
        from.is_some() || to.is_some() || prefix.is_some() || reverse || limit.is_some();
    let selection = match names {
        Some(_) if has_range => {
            return Err(wrong("names replaces from, to, prefix, reverse and limit; omit them"));
        }
        Some(names) => EntrySelection::Names(names),
        None => {
            let limit = limit.unwrap_or(PAGE_KEYS_DEFAULT);
            within("limit", limit as u64, 0..=STORE_PAGE_ITEMS_MAX as u64)?;
            let to = to.into_iter().chain(prefix.as_deref().and_then(end_of_prefix)).min();
            EntrySelection::Range { from: from.max(prefix), to, is_reversed: reverse, limit }
        }
    };
    let parse = |text: String| {
        parse_revision(&text)
            .ok_or_else(|| wrong("revision is not the revision of a lease or a page"))
    };
    let delivered = revision.map(parse).transpose()?;
    let expected = delivered.map(|delivered| ExpectedRevision { delivered, n_changes: changes });
    Ok(EntryQuery { group, key: key.into(), map, selection, expected, with_state })
}

/// The first name after all names that start with the prefix, if there is one. Characters sort like their bytes.
fn end_of_prefix(prefix: &str) -> Option<String> {
    let mut end = prefix.to_owned();
    while let Some(last) = end.pop() {
        if let Some(next) = (last..=char::MAX).nth(1) {
            end.push(next);
            return Some(end);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_at_the_next_character_that_exists() {
        for (prefix, end) in [
            ("ab", Some("ac")),
            ("a\u{d7ff}", Some("a\u{e000}")),
            ("a\u{10ffff}", Some("b")),
            ("\u{10ffff}", None),
            ("", None),
        ] {
            assert_eq!(end_of_prefix(prefix).as_deref(), end, "{prefix:?}");
        }
    }
}
