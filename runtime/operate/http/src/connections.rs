//! Limits connections, so that neither they nor a lack of file descriptors keep probes out.
//!
//! Connections use at most half of the process's open files. A new connection is a *guest*. With its
//! first request it gets a *permit*, which it needs to be served and to stay open. There are fewer
//! permits than connections, so there is always capacity for guests:
//!
//! - If no permit is free, the connection that has been idle longest is closed and passes its own on.
//! - A guest that gets no permit may still ask a probe. Any other request is refused.
//! - If there is no capacity for another connection, the guest that has waited longest is closed.
//!
//! A connection counts towards the quota of the credential of its last request, and ends with that credential.
//! Without one it counts towards the quota of its address. After a refusal it is a guest again.
//!
//! A connection that was upgraded to a socket keeps its permit and its credential. It is idle while it has no open
//! request.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tidings_link::instances::Secret;
use tidings_resources::descriptors::{self, HTTP, Refill};
use tidings_resources::shortage::Resource;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::limits::{
    ADDRESS_QUOTA, CAPACITY_WAIT, CONNECTIONS_MAX, FILES_PER_CONNECTION, GUEST_GRACE, GUEST_QUOTA,
    GUESTS_KEPT_MAX, IDLE_GRACE, REVOKED_GRACE,
};

/// All open connections. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Connections {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    n_max: usize,
    n_permits_max: usize,
    table: Mutex<Table>,
    has_closed: Notify,
}

#[derive(Debug, Default)]
struct Table {
    next_id: u64,
    /// The guests, by id.
    guests: BTreeMap<u64, Arc<Client>>,
    /// Connections with a permit, by id.
    permitted: BTreeMap<u64, Arc<Client>>,
    /// The ids of the connections that have a permit and no credential.
    by_address: HashMap<IpAddr, BTreeSet<u64>>,
}

#[derive(Debug)]
struct Client {
    id: u64,
    address: IpAddr,
    /// The state of the connection. Each client has its own lock, so that requests on different connections share no
    /// lock.
    state: Mutex<State>,
    must_close: Notify,
}

#[derive(Clone, Copy, Debug)]
struct State {
    has_permit: bool,
    /// Since when the connection waits for a request; `None` while it serves a request.
    idle_since: Option<Instant>,
    is_evicted: bool,
    is_upgraded: bool,
}

/// One open connection. It must be dropped right after its socket.
#[derive(Debug)]
pub struct Connection {
    client: Arc<Client>,
    shared: Arc<Shared>,
    holder: watch::Sender<Option<Holder>>,
    peer: SocketAddr,
    local: SocketAddr,
    account: OnceLock<Option<u32>>,
    _refill: Refill,
}

/// The credential of the last request of a connection that had one.
#[derive(Debug)]
struct Holder {
    secret: Secret,
    /// The connection as a part of the quota of that credential.
    _reservation: Box<dyn fmt::Debug + Send + Sync>,
}

impl Connections {
    /// Raises the process's limit of open files, and derives the limit from it.
    pub(crate) fn of_process() -> Self {
        descriptors::raise_limit();
        Self::new((descriptors::limit() / FILES_PER_CONNECTION).clamp(2, CONNECTIONS_MAX))
    }

    fn new(n_max: usize) -> Self {
        let n_permits_max = n_max - (n_max / GUEST_QUOTA).clamp(1, GUESTS_KEPT_MAX);
        let table = Mutex::default();
        let has_closed = Notify::new();
        Self { shared: Arc::new(Shared { n_max, n_permits_max, table, has_closed }) }
    }

    /// Waits until there may be another connection. Clients wait in the kernel's accept queue meanwhile.
    pub(crate) async fn wait_for_capacity(&self) {
        while self.n_open() >= self.shared.n_max {
            Resource::HttpConnections.note_shortage();
            self.evict_guest().await;
        }
    }

    /// Closes the guest that has waited longest, if one has had its time. Returns when any connection
    /// has closed, or after [`CAPACITY_WAIT`].
    pub(crate) async fn evict_guest(&self) {
        let has_closed = self.shared.has_closed.notified();
        evict(self.shared.table.lock().guests.values(), GUEST_GRACE);
        // After a timeout the caller looks again.
        let _ = timeout(CAPACITY_WAIT, has_closed).await;
    }

    /// Adds an accepted connection as a guest.
    pub(crate) fn add(&self, peer: SocketAddr, local: SocketAddr) -> Connection {
        let address = peer.ip();
        let mut table = self.shared.table.lock();
        table.next_id += 1;
        let state = State {
            has_permit: false,
            idle_since: Some(Instant::now()),
            is_evicted: false,
            is_upgraded: false,
        };
        let id = table.next_id;
        let state = Mutex::new(state);
        let client = Arc::new(Client { id, address, state, must_close: Notify::new() });
        table.guests.insert(id, Arc::clone(&client));
        Connection {
            client,
            shared: Arc::clone(&self.shared),
            holder: watch::Sender::default(),
            peer,
            local,
            account: OnceLock::new(),
            _refill: HTTP.refill_on_drop(),
        }
    }

    fn n_open(&self) -> usize {
        let table = self.shared.table.lock();
        table.guests.len() + table.permitted.len()
    }
}

/// Tells the client that has been idle longest, and at least for `grace`, to close.
fn evict<'a>(
    clients: impl Iterator<Item = &'a Arc<Client>>,
    grace: Duration,
) -> Option<Arc<Client>> {
    let now = Instant::now();
    let idle_since =
        |state: &State| state.idle_since.filter(|at| now >= *at + grace && !state.is_evicted);
    let idle = clients.filter_map(|client| Some((idle_since(&client.state.lock())?, client)));
    let (_, client) = idle.min_by_key(|(since, _)| *since)?;
    let mut state = client.state.lock();
    // A request may have begun since.
    idle_since(&state)?;
    state.is_evicted = true;
    client.must_close.notify_one();
    Some(Arc::clone(client))
}

impl Connection {
    /// A request begins. Returns whether the connection has a permit.
    ///
    /// Never returns on an evicted connection, so that no request is cut off half done.
    pub(crate) async fn begin_request(&self) -> bool {
        let state = {
            let mut state = self.client.state.lock();
            state.idle_since = None;
            *state
        };
        if state.is_evicted {
            std::future::pending::<()>().await;
        }
        state.has_permit || self.take_permit()
    }

    /// The account of this machine that has opened the connection. `find` gets the client's address and the server's,
    /// and is called once per connection.
    pub fn local_account(
        &self,
        find: impl FnOnce(SocketAddr, SocketAddr) -> Option<u32>,
    ) -> Option<u32> {
        *self.account.get_or_init(|| find(self.peer, self.local))
    }

    /// Notes that the connection has left HTTP for another protocol.
    pub(crate) fn set_upgraded(&self) {
        self.client.state.lock().is_upgraded = true;
    }

    /// A request begins on an upgraded connection that was idle. Returns `false` if the connection is evicted, and the
    /// request must not begin.
    #[must_use]
    pub fn resume(&self) -> bool {
        let mut state = self.client.state.lock();
        state.idle_since = None;
        !state.is_evicted
    }

    /// The last response is complete, and the connection waits for its client again.
    pub fn end_request(&self) {
        self.client.state.lock().idle_since = Some(Instant::now());
    }

    /// Resolves when the connection must close to make room for another connection.
    pub async fn evicted(&self) {
        self.client.must_close.notified().await;
    }

    /// Counts the connection towards the quota of a valid credential. Its address may be a proxy for many.
    ///
    /// `reserve` gets the number of all permits, and takes one from the quota. Its result is kept as long as the
    /// connection counts.
    ///
    /// # Errors
    /// The error of `reserve`.
    pub fn assign_to<R: fmt::Debug + Send + Sync + 'static, E>(
        &self,
        secret: &Secret,
        reserve: impl FnOnce(usize) -> Result<R, E>,
    ) -> Result<(), E> {
        if self.holder.borrow().as_ref().is_some_and(|holder| holder.secret == *secret) {
            return Ok(());
        }
        self.holder.send_replace(None);
        let reservation = Box::new(reserve(self.shared.n_permits_max)?);
        self.holder
            .send_replace(Some(Holder { secret: secret.clone(), _reservation: reservation }));
        self.shared.table.lock().forget_address(&self.client);
        Ok(())
    }

    /// Makes the connection a guest again, so that refused clients take no capacity from others. An upgraded connection
    /// keeps its permit, because its other requests go on.
    pub fn give_up_permit(&self) {
        if self.client.state.lock().is_upgraded {
            return;
        }
        self.holder.send_replace(None);
        let mut table = self.shared.table.lock();
        table.remove(&self.client);
        table.guests.insert(self.client.id, Arc::clone(&self.client));
        self.client.state.lock().has_permit = false;
    }

    /// Resolves when the connection must close, because it is idle and its credential is revoked.
    /// `until_revoked` waits for the end of a credential.
    pub(crate) async fn revoked<F: Future>(&self, until_revoked: impl Fn(Secret) -> F) {
        let mut holders = self.holder.subscribe();
        loop {
            let secret = holders.borrow_and_update().as_ref().map(|holder| holder.secret.clone());
            let ended = async {
                until_revoked(secret?).await;
                // A running request gets its response first.
                while evict([&self.client].into_iter(), REVOKED_GRACE).is_none() {
                    sleep(REVOKED_GRACE).await;
                }
                Some(())
            };
            tokio::select! {
                Some(()) = ended => return,
                _ = holders.changed() => {}
            }
        }
    }

    fn take_permit(&self) -> bool {
        let address = self.client.address;
        let n_max = self.shared.n_permits_max;
        let (n_spares, reserve_size) = HTTP.level();
        let mut table = self.shared.table.lock();
        // Loopback has no quota of its own, because a proxy there serves many clients.
        let n_of_address = table.by_address.get(&address).map_or(0, BTreeSet::len);
        let has_share = !address.is_loopback() && n_of_address >= (n_max / ADDRESS_QUOTA).max(1);
        let is_full = has_share || table.permitted.len() >= n_max;
        // Without free descriptors, half of the reserve remains for guests.
        let lacks_descriptors = n_spares + table.guests.len() <= reserve_size / 2;
        if is_full {
            Resource::HttpConnections.note_shortage();
        }
        if is_full || lacks_descriptors {
            let of_address = table.by_address.get(&address).filter(|_| has_share);
            let others = table
                .permitted
                .values()
                .filter(|it| of_address.is_none_or(|ids| ids.contains(&it.id)));
            let Some(evicted) = evict(others, IDLE_GRACE) else { return false };
            // The connection counts as open until it has closed.
            table.remove(&evicted);
            table.guests.insert(evicted.id, evicted);
        }
        table.remove(&self.client);
        table.permitted.insert(self.client.id, Arc::clone(&self.client));
        table.by_address.entry(address).or_default().insert(self.client.id);
        self.client.state.lock().has_permit = true;
        true
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.shared.table.lock().remove(&self.client);
        self.shared.has_closed.notify_waiters();
    }
}

impl Table {
    fn remove(&mut self, client: &Client) {
        self.guests.remove(&client.id);
        self.permitted.remove(&client.id);
        self.forget_address(client);
    }

    fn forget_address(&mut self, client: &Client) {
        if let Some(ids) = self.by_address.get_mut(&client.address) {
            ids.remove(&client.id);
            if ids.is_empty() {
                self.by_address.remove(&client.address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::name::CredentialName;
    use tokio::sync::Semaphore;

    use super::*;

    const NEAR: [u8; 4] = [127, 0, 0, 1];
    const FAR: [u8; 4] = [10, 0, 0, 1];

    fn add(connections: &Connections, address: [u8; 4]) -> Connection {
        connections.add((address, 50_000).into(), (NEAR, 7_270).into())
    }

    /// New connections in their first request, which must get permits.
    async fn busy(connections: &Connections, address: [u8; 4], n: usize) -> Vec<Connection> {
        let added: Vec<_> = (0..n).map(|_| add(connections, address)).collect();
        for connection in &added {
            assert!(connection.begin_request().await);
        }
        added
    }

    fn is_evicted(connection: &Connection) -> bool {
        connection.client.state.lock().is_evicted
    }

    /// An address gets its quota and no more; released permits can be taken again.
    #[tokio::test(start_paused = true)]
    async fn addresses_have_their_quota() {
        let connections = Connections::new(16);
        let mut far = busy(&connections, FAR, 3).await;
        assert!(!add(&connections, FAR).begin_request().await);
        far.pop();
        far.extend(busy(&connections, FAR, 1).await);
        let near = busy(&connections, NEAR, 9).await;
        assert!(!add(&connections, NEAR).begin_request().await, "four remain for guests");
        drop((far, near));
        assert_eq!(connections.n_open(), 0);
        let table = connections.shared.table.lock();
        assert!(table.by_address.is_empty(), "addresses must not pile up");
    }

    /// All clients come through one proxy. One credential opens as many requests as the node has connections.
    #[tokio::test(start_paused = true)]
    async fn a_credential_has_its_quota_also_behind_a_proxy() {
        let [noise, quiet] =
            ["noise", "quiet"].map(|it| Secret::generate(CredentialName::new(it).unwrap()));
        for proxy in [NEAR, FAR] {
            let connections = Connections::new(16);
            let [of_noise, of_quiet] = [3, 3].map(|n_permits| Arc::new(Semaphore::new(n_permits)));
            let mut open = Vec::new();
            let mut accepted = Vec::new();
            for (secret, quota) in
                [(&noise, &of_noise); 14].into_iter().chain([(&quiet, &of_quiet)])
            {
                let connection = busy(&connections, proxy, 1).await.remove(0);
                match connection.assign_to(secret, |_| Arc::clone(quota).try_acquire_owned()) {
                    Ok(()) => accepted.push(secret.name().as_str()),
                    Err(_) => connection.give_up_permit(),
                }
                open.push(connection);
            }
            assert_eq!(accepted, ["noise", "noise", "noise", "quiet"]);
            open.clear();
            assert_eq!(of_noise.available_permits(), 3);
        }
    }

    /// No running request may be cut off, and an evicted connection must not begin another request.
    #[tokio::test(start_paused = true)]
    async fn only_a_connection_that_has_been_idle_for_a_while_passes_its_permit_on() {
        let connections = Connections::new(4);
        let first = busy(&connections, NEAR, 3).await;
        first[1].end_request();
        assert!(!add(&connections, NEAR).begin_request().await);
        sleep(IDLE_GRACE).await;
        let _next = busy(&connections, NEAR, 1).await;
        assert_eq!(first.iter().map(is_evicted).collect::<Vec<_>>(), [false, true, false]);
        assert!(timeout(IDLE_GRACE, first[1].begin_request()).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn an_upgraded_connection_keeps_its_permit_until_it_is_idle_and_another_needs_it() {
        let connections = Connections::new(2);
        let socket = busy(&connections, NEAR, 1).await.remove(0);
        socket.set_upgraded();
        socket.give_up_permit();
        socket.end_request();
        assert!(socket.resume());
        sleep(IDLE_GRACE).await;
        assert!(!add(&connections, NEAR).begin_request().await);

        socket.end_request();
        sleep(IDLE_GRACE).await;
        let _next = busy(&connections, NEAR, 1).await;
        assert!(!socket.resume());
    }

    #[tokio::test(start_paused = true)]
    async fn the_oldest_guest_makes_room_after_its_time() {
        let connections = Connections::new(4);
        let began = Instant::now();
        let permitted = busy(&connections, NEAR, 2).await;
        let older = add(&connections, NEAR);
        let newer = add(&connections, NEAR);
        tokio::join!(connections.wait_for_capacity(), async move { older.evicted().await });
        assert!(began.elapsed() >= GUEST_GRACE);
        assert!(!is_evicted(&newer) && !permitted.iter().any(is_evicted));
    }
}
