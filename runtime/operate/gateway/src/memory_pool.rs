//! Memory that the requests of all clients share, and for which they wait in turn.
//!
//! Each [`Owner`] has one account for small amounts and one for large ones. An account waits only behind its own
//! requests, and leaves a third of what it could take to the others. So neither a greedy owner nor large requests can
//! keep the rest waiting.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tidings_api::error_codes;
use tidings_types::name::CredentialName;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, timeout_at};

use crate::problem::Problem;

/// The largest amount that counts as small.
const SMALL_BYTES_MAX: usize = 512 << 10;
/// Large amounts leave this fraction of the pool to small ones.
const SMALL_FRACTION: usize = 8;

/// Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct MemoryPool(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// What the memory is for, in the words of an error.
    purpose: &'static str,
    capacity: usize,
    usage: Mutex<Usage>,
    freed: Notify,
}

#[derive(Debug, Default)]
struct Usage {
    n_bytes: usize,
    /// The accounts that hold memory or wait for it.
    accounts: BTreeMap<Account, Balance>,
}

/// Whose requests wait for each other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Owner {
    Credential(CredentialName),
    Operators,
    /// The operators that read one path. Nothing else tells their programs apart.
    ReadersOf(String),
}

impl From<Option<&CredentialName>> for Owner {
    fn from(credential: Option<&CredentialName>) -> Self {
        credential.cloned().map_or(Self::Operators, Self::Credential)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Account {
    owner: Owner,
    is_large: bool,
}

#[derive(Debug)]
struct Balance {
    n_bytes: usize,
    n_waiting: usize,
    /// The amount that the first waiting request needs.
    n_awaited_bytes: usize,
    /// Only the request with its permit looks for capacity, so the account's requests are served in order.
    turn: Arc<Semaphore>,
}

/// A part of a pool, or a place in its queue. Dropping it gives that up.
#[derive(Debug)]
pub(crate) struct PoolMemory {
    pool: MemoryPool,
    account: Account,
    n_bytes: usize,
    is_waiting: bool,
}

impl MemoryPool {
    pub(crate) fn new(purpose: &'static str, capacity: usize) -> Self {
        Self(Arc::new(Shared { purpose, capacity, usage: Mutex::default(), freed: Notify::new() }))
    }

    /// The largest amount that a caller could take now without overtaking its other requests.
    pub(crate) fn available(&self, credential: Option<&CredentialName>) -> usize {
        let account = Account { owner: credential.into(), is_large: true };
        let usage = self.0.usage.lock();
        let has_queue = usage.accounts.get(&account).is_some_and(|balance| balance.n_waiting > 0);
        if has_queue { 0 } else { usage.room(&account, self.0.capacity) }
    }

    /// Takes memory if that needs no wait.
    pub(crate) fn try_take(&self, owner: impl Into<Owner>, n_bytes: usize) -> Option<PoolMemory> {
        let (account, n_bytes) = self.request(owner.into(), n_bytes);
        let mut usage = self.0.usage.lock();
        let has_queue = usage.accounts.get(&account).is_some_and(|balance| balance.n_waiting > 0);
        if has_queue || usage.room(&account, self.0.capacity) < n_bytes {
            return None;
        }
        usage.add(&account, n_bytes);
        Some(PoolMemory { pool: self.clone(), account, n_bytes, is_waiting: false })
    }

    /// Counts memory that is in use already, and cannot be refused.
    pub(crate) fn count(&self, credential: Option<&CredentialName>, n_bytes: usize) -> PoolMemory {
        let (account, n_bytes) = self.request(credential.into(), n_bytes);
        self.0.usage.lock().add(&account, n_bytes);
        PoolMemory { pool: self.clone(), account, n_bytes, is_waiting: false }
    }

    /// Takes memory. It is cancel safe.
    ///
    /// # Errors
    /// With status 429, if there is none by the deadline.
    pub(crate) async fn take(
        &self,
        owner: impl Into<Owner>,
        n_bytes: usize,
        deadline: Instant,
    ) -> Result<PoolMemory, Problem> {
        let owner: Owner = owner.into();
        if let Some(memory) = self.try_take(owner.clone(), n_bytes) {
            return Ok(memory);
        }
        let (account, n_bytes) = self.request(owner, n_bytes);
        // Boxed, because few requests wait, and the futures of the others should stay small.
        let waiting = Box::pin(timeout_at(deadline, self.wait(account, n_bytes)));
        waiting.await.map_err(|_| self.exhausted())
    }

    pub(crate) fn exhausted(&self) -> Problem {
        let Shared { purpose, capacity, .. } = &*self.0;
        let detail = format!("{purpose} already use the caller's part of {capacity} bytes");
        Problem::new(error_codes::TOO_MANY_REQUESTS, detail)
    }

    async fn wait(&self, account: Account, n_bytes: usize) -> PoolMemory {
        let Shared { capacity, usage, freed, .. } = &*self.0;
        let turn = {
            let mut usage = usage.lock();
            let balance = usage.add(&account, 0);
            balance.n_waiting += 1;
            Arc::clone(&balance.turn)
        };
        let place = PoolMemory { pool: self.clone(), account, n_bytes: 0, is_waiting: true };
        let _turn = turn.acquire().await;
        loop {
            let freed = pin!(freed.notified());
            {
                let mut usage = usage.lock();
                if usage.room(&place.account, *capacity) >= n_bytes {
                    usage.add(&place.account, n_bytes);
                    let account = place.account.clone();
                    return PoolMemory { pool: self.clone(), account, n_bytes, is_waiting: false };
                }
                usage.add(&place.account, 0).n_awaited_bytes = n_bytes;
            }
            freed.await;
        }
    }

    /// An amount beyond half of the pool counts as that half, so that it can be served at all.
    fn request(&self, owner: Owner, n_bytes: usize) -> (Account, usize) {
        let account = Account { owner, is_large: n_bytes > SMALL_BYTES_MAX };
        (account, n_bytes.min(self.0.capacity / 2))
    }
}

impl Usage {
    fn room(&self, account: &Account, capacity: usize) -> usize {
        let own = self.accounts.get(account).map_or(0, |balance| balance.n_bytes);
        let kept = if account.is_large { capacity / SMALL_FRACTION } else { 0 };
        let free = capacity.saturating_sub(self.n_bytes + kept);
        let share = capacity.saturating_sub(self.n_bytes - own) / 3 * 2;
        if own == 0 {
            return free;
        }
        // Otherwise an account that holds nothing could wait forever for an amount that others keep taking in pieces.
        let starving =
            self.accounts.values().filter(|other| other.n_bytes == 0 && other.n_waiting > 0);
        let awaited = starving.map(|other| other.n_awaited_bytes).max();
        let awaited = awaited.map_or(0, |n_bytes| n_bytes + capacity / SMALL_FRACTION - kept);
        free.saturating_sub(awaited).min(share.saturating_sub(own))
    }

    fn add(&mut self, account: &Account, n_bytes: usize) -> &mut Balance {
        self.n_bytes += n_bytes;
        let new = || Balance {
            n_bytes: 0,
            n_waiting: 0,
            n_awaited_bytes: 0,
            turn: Arc::new(Semaphore::new(1)),
        };
        let balance = self.accounts.entry(account.clone()).or_insert_with(new);
        balance.n_bytes += n_bytes;
        balance
    }
}

/// Frees a response's memory once the server has written its last byte.
struct CountedBytes {
    bytes: Bytes,
    _memory: PoolMemory,
}

impl AsRef<[u8]> for CountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl PoolMemory {
    /// The same bytes, which hold this memory until the server has written the last of them.
    pub(crate) fn held_by(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(CountedBytes { bytes, _memory: self })
    }

    pub(crate) const fn n_bytes(&self) -> usize {
        self.n_bytes
    }
}

impl Drop for PoolMemory {
    fn drop(&mut self) {
        let mut usage = self.pool.0.usage.lock();
        usage.n_bytes -= self.n_bytes;
        let Some(balance) = usage.accounts.get_mut(&self.account) else { return };
        balance.n_bytes -= self.n_bytes;
        balance.n_waiting -= usize::from(self.is_waiting);
        if balance.n_bytes == 0 && balance.n_waiting == 0 {
            usage.accounts.remove(&self.account);
        }
        drop(usage);
        self.pool.0.freed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use super::*;

    const MIB: usize = 1 << 20;

    fn soon() -> Instant {
        Instant::now() + crate::limits::MEMORY_WAIT
    }

    fn credential(name: &str) -> CredentialName {
        CredentialName::new(name).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_greedy_credential_leaves_room_for_others_and_for_small_requests() {
        let pool = MemoryPool::new("pages", 48 * MIB);
        let [greedy, other] = ["greedy", "other"].map(credential);
        let held: Vec<_> = from_fn(|| pool.try_take(Some(&greedy), MIB)).collect();
        assert_eq!(held.len(), 32);
        assert_eq!(pool.take(Some(&greedy), MIB, soon()).await.unwrap_err().status(), 429);
        assert!(pool.try_take(Some(&other), 10 * MIB).is_some());
        assert!(pool.try_take(Some(&greedy), 1_000).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_small_amounts_makes_room_for_a_large_one() {
        let pool = MemoryPool::new("pages", 32 * MIB);
        let greedy = credential("greedy");
        let take_small = || pool.try_take(Some(&greedy), SMALL_BYTES_MAX);
        let mut held: Vec<_> = from_fn(take_small).collect();
        let (waited, ()) = tokio::join!(biased; pool.take(None, 10 * MIB, soon()), async {
            for _ in 0..20 {
                held.pop();
                held.extend(take_small());
                tokio::task::yield_now().await;
            }
        });
        assert!(waited.is_ok());
    }

    #[test]
    fn the_readers_of_one_path_leave_room_for_those_of_another() {
        let pool = MemoryPool::new("pages", 48 * MIB);
        let read = |path: &str| pool.try_take(Owner::ReadersOf(path.to_owned()), 10 * MIB);
        let held: Vec<_> = from_fn(|| read("/large")).collect();
        assert_eq!(held.len(), 3);
        assert!(read("/small").is_some());
    }

    #[test]
    fn any_number_of_credentials_stays_within_the_pool() {
        let pool = MemoryPool::new("pages", 48 * MIB);
        let names = (0..1_000).map(|number| credential(&format!("c{number}")));
        let held: Vec<_> = names.filter_map(|name| pool.try_take(Some(&name), MIB)).collect();
        assert_eq!(held.len(), 42);
        assert!(pool.try_take(None, SMALL_BYTES_MAX).is_some());
        drop(held);
        let usage = pool.0.usage.lock();
        assert_eq!((usage.n_bytes, usage.accounts.len()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn no_request_overtakes_a_waiting_one_of_its_account() {
        let pool = MemoryPool::new("pages", 48 * MIB);
        let held = pool.try_take(None, 24 * MIB);
        let (waited, ()) = tokio::join!(biased; pool.take(None, 20 * MIB, soon()), async {
            assert!(pool.try_take(None, MIB).is_none());
            drop(held);
        });
        assert_eq!(waited.unwrap().n_bytes(), 20 * MIB);
    }
}
