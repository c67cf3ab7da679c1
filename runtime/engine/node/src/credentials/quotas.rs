//! The [quotas](tidings_types::quota) that credentials hold at this node, and the refusals that operators see.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tidings_types::name::CredentialName;
use tidings_types::quota::{Quota, QuotaExceeded, Usage};
use tokio::time::Instant;

/// For how long a refusal is reported.
const REFUSAL_SHOWN_FOR: Duration = Duration::from_secs(300);
/// The bytes of audit records that a credential may cause at once. A paced redrive has records for each of its steps.
pub const AUDIT_BYTES_MAX: u32 = 64 << 20;
/// The time in which the allowance of a credential regains one byte, which makes about 1 MiB in a day.
const AUDIT_TIME_PER_BYTE: Duration = Duration::from_millis(80);

/// The parts of a node's resources that credentials hold. It is cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Quotas {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Debug, Default)]
struct Inner {
    /// The units that each account holds, if it holds any.
    n_held: BTreeMap<Account, usize>,
    n_held_by_all: BTreeMap<Quota, usize>,
    /// The latest refusal and its time.
    refusals: BTreeMap<Account, (QuotaExceeded, Instant)>,
    /// When each credential has its whole allowance of audit records again.
    audit_restored_at: BTreeMap<CredentialName, Instant>,
}

/// One credential's quota of one resource.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Account {
    credential: CredentialName,
    quota: Quota,
}

/// A part of a credential's quota. It is free again when this is dropped.
#[derive(Debug)]
pub struct Reservation {
    quotas: Quotas,
    account: Account,
    capacity: usize,
    n_held: usize,
}

impl Quotas {
    /// An empty reservation of a resource, of which this node has `capacity` units.
    pub fn reservation(
        &self,
        credential: &CredentialName,
        quota: Quota,
        capacity: usize,
    ) -> Reservation {
        Reservation {
            quotas: self.clone(),
            account: Account { credential: credential.clone(), quota },
            capacity,
            n_held: 0,
        }
    }

    /// Makes a refusal a problem of this node for five minutes.
    pub fn note_refusal(&self, credential: CredentialName, exceeded: QuotaExceeded) {
        let account = Account { credential, quota: exceeded.quota };
        self.lock().refusals.insert(account, (exceeded, Instant::now()));
    }

    /// Counts audit records. Nobody can delete them, so the allowance returns only with time.
    ///
    /// # Errors
    /// If the credential has too little allowance left. Nothing is counted, and the refusal is noted for operators.
    pub fn count_audit(
        &self,
        credential: &CredentialName,
        n_bytes: u32,
    ) -> Result<(), QuotaExceeded> {
        let Inner { audit_restored_at, refusals, .. } = &mut *self.lock();
        let now = Instant::now();
        audit_restored_at.retain(|_, at| now < *at);
        let before = audit_restored_at.get(credential).copied().unwrap_or(now);
        let restored_at = before + AUDIT_TIME_PER_BYTE * n_bytes;
        if restored_at > now + AUDIT_TIME_PER_BYTE * AUDIT_BYTES_MAX {
            let exceeded =
                QuotaExceeded { quota: Quota::AuditBytes, limit: AUDIT_BYTES_MAX.into() };
            let account = Account { credential: credential.clone(), quota: exceeded.quota };
            refusals.insert(account, (exceeded, now));
            return Err(exceeded);
        }
        audit_restored_at.insert(credential.clone(), restored_at);
        Ok(())
    }

    /// The recent refusals of the credentials that still exist.
    pub(crate) fn refusals(
        &self,
        exists: impl Fn(&CredentialName) -> bool,
    ) -> Vec<(CredentialName, QuotaExceeded)> {
        let refusals = &mut self.lock().refusals;
        refusals.retain(|account, (_, at)| {
            at.elapsed() < REFUSAL_SHOWN_FOR && exists(&account.credential)
        });
        refusals
            .iter()
            .map(|(account, (exceeded, _))| (account.credential.clone(), *exceeded))
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

impl Reservation {
    /// Takes `n_added` further units.
    ///
    /// # Errors
    /// If all reservations of the credential together would exceed its quota. The refusal is noted for operators.
    pub fn grow(&mut self, n_added: usize) -> Result<(), QuotaExceeded> {
        let Inner { n_held, n_held_by_all, refusals, .. } = &mut *self.quotas.lock();
        let quota = self.account.quota;
        let n_own = n_held.get(&self.account).copied().unwrap_or_default();
        let n_all = n_held_by_all.entry(quota).or_default();
        let usage = Usage { n_own, n_others: *n_all - n_own };
        quota.check(self.capacity, usage, n_added).inspect_err(|&exceeded| {
            refusals.insert(self.account.clone(), (exceeded, Instant::now()));
        })?;
        n_held.insert(self.account.clone(), n_own + n_added);
        *n_all += n_added;
        self.n_held += n_added;
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let Inner { n_held, n_held_by_all, .. } = &mut *self.quotas.lock();
        n_held_by_all.entry(self.account.quota).and_modify(|n_all| *n_all -= self.n_held);
        if let Some((account, n_own)) = n_held.remove_entry(&self.account)
            && self.n_held < n_own
        {
            n_held.insert(account, n_own - self.n_held);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[test]
    fn a_credential_holds_a_quarter_of_the_connections_until_they_close() {
        let quotas = Quotas::default();
        let [noise, quiet] = ["noise", "quiet"].map(|name| CredentialName::new(name).unwrap());
        let connect = |credential: &CredentialName| {
            let mut reservation = quotas.reservation(credential, Quota::Connections, 12);
            reservation.grow(1).map(|()| reservation)
        };
        let open: Vec<_> = (0..14).filter_map(|_| connect(&noise).ok()).collect();
        assert_eq!(open.len(), 3);
        let exceeded = QuotaExceeded { quota: Quota::Connections, limit: 3 };
        assert_eq!(connect(&noise).unwrap_err(), exceeded);
        connect(&quiet).unwrap();
        drop(open);
        connect(&noise).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn the_allowance_of_audit_records_returns_slowly_and_cannot_be_saved_up() {
        let quotas = Quotas::default();
        let bob = CredentialName::new("bob").unwrap();
        let day = Duration::from_secs(24 * 3_600);
        for (waited, n_bytes) in
            [(day, AUDIT_BYTES_MAX), (day, 1_080_000), (day * 200, AUDIT_BYTES_MAX)]
        {
            advance(waited).await;
            quotas.count_audit(&bob, n_bytes + 1).unwrap_err();
            quotas.count_audit(&bob, n_bytes).unwrap();
        }
        assert_eq!(quotas.refusals(|_| true).len(), 1);
    }
}
