//! The counts: a projection that counts each event once.

use std::collections::BTreeMap;
use std::path::PathBuf;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use tidings::batch::Item;
use tidings::prelude::{Batch, Event, Failure, Handled, Projection, Serialize};
use tidings::projection::Error;
use tidings::redb::{ReadableTable, TableDefinition};

use crate::event::{MailSent, UserSignedUp};

/// Count by name: `total`, `mails`, `day/2026-01-31` or `domain/example.org`.
const COUNTS: TableDefinition<'_, &str, u64> = TableDefinition::new("counts");

/// All counts, as shown by the API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Totals {
    /// Number of sign-ups.
    pub total: u64,
    /// Sign-ups per day, in UTC.
    pub by_day: BTreeMap<String, u64>,
    /// Sign-ups per mail domain.
    pub by_domain: BTreeMap<String, u64>,
    /// Number of mails sent.
    pub mails: u64,
}

/// Read model with all counts. Cheap to clone; all clones share the file.
#[derive(Clone, Debug)]
pub struct Counts {
    projection: Projection,
}

impl Counts {
    /// Uses this file, which is created if it does not exist.
    pub fn at(file: impl Into<PathBuf>) -> Self {
        Self { projection: Projection::at(file).table(COUNTS) }
    }

    /// Opens the file, so that a corrupted one is noticed before the first event.
    ///
    /// # Errors
    /// If the file cannot be used.
    pub fn open(&self) -> Result<(), Error> {
        self.projection.open()
    }

    /// Counts sign-ups: in total, by day and by mail domain.
    ///
    /// # Errors
    /// If the file cannot be written. Then nothing is counted.
    pub async fn add_sign_ups(&self, sign_ups: Batch<UserSignedUp>) -> Handled {
        self.add(sign_ups, sign_up_counters).await
    }

    /// Counts mails.
    ///
    /// # Errors
    /// If the file cannot be written. Then nothing is counted.
    pub async fn add_mails(&self, mails: Batch<MailSent>) -> Handled {
        self.add(mails, |_| Ok(vec!["mails".to_owned()])).await
    }

    /// For each event, increments the counts that `names` returns.
    async fn add<E: Event>(
        &self,
        batch: Batch<E>,
        names: fn(&Item<E>) -> Result<Vec<String>, Failure>,
    ) -> Handled {
        let write = self.projection.apply(batch, move |tables, items| {
            let mut counts = tables.open_table(COUNTS)?;
            for item in &items {
                for name in names(item)? {
                    let count = counts.get(name.as_str())?.map_or(0, |count| count.value());
                    counts.insert(name.as_str(), count + 1)?;
                }
            }
            Ok(())
        });
        write.await
    }

    /// Returns all counts. Blocks the thread.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn totals(&self) -> Result<Totals, Error> {
        self.projection.read(|tables| {
            let mut totals = Totals::default();
            for row in tables.open_table(COUNTS)?.iter()? {
                let (name, count) = row?;
                let name = name.value();
                let count = count.value();
                match name.split_once('/') {
                    Some(("day", day)) => drop(totals.by_day.insert(day.to_owned(), count)),
                    Some(("domain", domain)) => {
                        totals.by_domain.insert(domain.to_owned(), count);
                    }
                    _ if name == "total" => totals.total = count,
                    _ if name == "mails" => totals.mails = count,
                    _ => {}
                }
            }
            Ok(totals)
        })
    }
}

/// The counters that a sign-up increments.
fn sign_up_counters(item: &Item<UserSignedUp>) -> Handled<Vec<String>> {
    // The day of the sign-up, which may be long before it is counted.
    let time = Timestamp::try_from(item.time())?;
    let day = TimeZone::UTC.to_datetime(time).date();
    let domain = domain(&item.event.email);
    Ok(vec!["total".to_owned(), format!("day/{day}"), format!("domain/{domain}")])
}

/// The domain of a mail address, in lower case. Domains are case-insensitive. Addresses without a domain are counted as
/// `(none)`, so that the sum equals the total.
fn domain(email: &str) -> String {
    match email.rsplit_once('@') {
        Some((_, domain)) if !domain.is_empty() => domain.to_lowercase(),
        _ => "(none)".to_owned(),
    }
}
