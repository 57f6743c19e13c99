//! Bounds the number and the memory of HTTP connections. A new connection is not refused: it
//! replaces an old one, so that idle clients cannot lock out the others.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

/// Time that a new connection has to send its request before it may be evicted from a full connection
/// table. In a burst, further clients wait in the listen queue for this time instead of evicting those
/// that have just connected.
const MIN_AGE_BEFORE_EVICTION: Duration = Duration::from_millis(50);
/// Maximum total size of the responses that clients may not have read yet.
const MAX_RESPONSE_BYTES: usize = 256 << 20;

/// A bounded table of open HTTP connections, which several listeners can share. When it is full, a new
/// connection evicts an old one.
pub(super) struct ConnectionTable {
    capacity: usize,
    connections: Mutex<Connections>,
}

/// A guard for one HTTP connection's entry in the table of open connections. Dropping it removes the
/// entry.
pub(super) struct Connection {
    table: Arc<ConnectionTable>,
    id: u64,
    evicted: Arc<Notify>,
}

#[derive(Default)]
struct Connections {
    last_id: u64,
    by_id: BTreeMap<u64, Entry>,
    count_by_client: BTreeMap<IpAddr, usize>,
    total_response_bytes: usize,
}

struct Entry {
    client: IpAddr,
    accepted_at: Instant,
    /// The time since which the server has been waiting for the client to send a request or to read a
    /// response. `None` while the server computes a response.
    idle_since: Option<Instant>,
    /// The size of the last response.
    response_bytes: usize,
    evicted: Arc<Notify>,
}

// === impl ConnectionTable ===

impl ConnectionTable {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            connections: Mutex::default(),
        }
    }

    /// Adds a connection from `client`. Evicts another one if the table is full.
    pub(super) async fn admit(self: &Arc<Self>, client: IpAddr) -> Connection {
        loop {
            if let Some(connection) = self.try_add_connection(client) {
                return connection;
            }
            sleep(MIN_AGE_BEFORE_EVICTION / 5).await;
        }
    }

    /// Closes one connection, preferably an idle one, to free its file descriptor. Does nothing if the
    /// chosen connection is younger than [`MIN_AGE_BEFORE_EVICTION`].
    pub(super) fn evict_one_connection(&self) {
        self.lock_connections().evict_one_connection();
    }

    fn try_add_connection(self: &Arc<Self>, client: IpAddr) -> Option<Connection> {
        let mut connections = self.lock_connections();
        if connections.by_id.len() >= self.capacity && !connections.evict_one_connection() {
            return None;
        }
        connections.last_id += 1;
        let (id, evicted, now) = (connections.last_id, Arc::default(), Instant::now());
        let entry = Entry {
            client,
            accepted_at: now,
            idle_since: Some(now),
            response_bytes: 0,
            evicted: Arc::clone(&evicted),
        };
        connections.by_id.insert(id, entry);
        *connections.count_by_client.entry(client).or_default() += 1;
        let table = Arc::clone(self);
        Some(Connection { table, id, evicted })
    }

    fn lock_connections(&self) -> MutexGuard<'_, Connections> {
        let connections = self.connections.lock();
        connections.unwrap_or_else(PoisonError::into_inner)
    }
}

// === impl Connection ===

impl Connection {
    /// Waits until the connection must be closed to make room for another one.
    pub(super) async fn wait_for_eviction(&self) {
        self.evicted.notified().await;
    }

    /// Records that the server is computing a response.
    pub(super) fn record_request(&self) {
        if let Some(entry) = self.table.lock_connections().by_id.get_mut(&self.id) {
            entry.idle_since = None;
        }
    }

    /// Records that the server waits for the client to read a response of `bytes`. While the responses
    /// of all connections together exceed [`MAX_RESPONSE_BYTES`], evicts other connections, largest
    /// response first.
    pub(super) fn record_response(&self, bytes: usize) {
        let connections = &mut *self.table.lock_connections();
        let Some(entry) = connections.by_id.get_mut(&self.id) else {
            return;
        };
        entry.idle_since = Some(Instant::now());
        connections.total_response_bytes -= std::mem::replace(&mut entry.response_bytes, bytes);
        connections.total_response_bytes += bytes;
        while connections.total_response_bytes > MAX_RESPONSE_BYTES.max(bytes) {
            let others = connections.by_id.iter().filter(|(id, _)| **id != self.id);
            match others.max_by_key(|(id, entry)| (entry.response_bytes, Reverse(**id))) {
                Some((&largest, _)) => connections.remove(largest),
                None => return,
            }
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.table.lock_connections().remove(self.id);
    }
}

// === impl Connections ===

impl Connections {
    /// Evicts one connection. It prefers idle connections, then those of the client with the most
    /// connections, then the one that has been idle longest. Returns false, and evicts nothing, if the
    /// chosen connection is younger than [`MIN_AGE_BEFORE_EVICTION`].
    fn evict_one_connection(&mut self) -> bool {
        let candidate = self.by_id.iter().max_by_key(|(id, entry)| {
            let of_same_client = self.count_by_client.get(&entry.client);
            let age = Reverse((entry.idle_since, **id));
            (entry.idle_since.is_some(), of_same_client, age)
        });
        let candidate =
            candidate.filter(|(_, entry)| entry.accepted_at.elapsed() >= MIN_AGE_BEFORE_EVICTION);
        let Some((&id, _)) = candidate else {
            return false;
        };
        self.remove(id);
        true
    }

    /// Removes a connection, and tells its task to close it.
    fn remove(&mut self, id: u64) {
        let Some(entry) = self.by_id.remove(&id) else {
            return;
        };
        entry.evicted.notify_one();
        self.total_response_bytes -= entry.response_bytes;
        if let Some(count @ 2..) = self.count_by_client.remove(&entry.client) {
            self.count_by_client.insert(entry.client, count - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn client(host: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, host])
    }

    fn is_evicted(connection: &Connection) -> bool {
        connection.wait_for_eviction().now_or_never().is_some()
    }

    #[tokio::test]
    async fn a_new_connection_replaces_the_oldest_idle_one_of_the_client_with_the_most() {
        let table = Arc::new(ConnectionTable::new(4));
        let mut open = Vec::new();
        let start = Instant::now();
        for host in [1, 2, 2, 2] {
            open.push(table.admit(client(host)).await);
        }
        open[1].record_request();
        let _new = table.admit(client(3)).await;
        assert!(start.elapsed() >= MIN_AGE_BEFORE_EVICTION);
        let evicted: Vec<bool> = open.iter().map(is_evicted).collect();
        assert_eq!(evicted, [false, false, true, false]);
    }

    #[tokio::test]
    async fn unread_responses_are_dropped_when_they_take_too_much_memory() {
        let table = Arc::new(ConnectionTable::new(10));
        let mut open = Vec::new();
        for bytes in [100, MAX_RESPONSE_BYTES / 2, MAX_RESPONSE_BYTES / 2] {
            let connection = table.admit(client(1)).await;
            connection.record_response(bytes);
            open.push(connection);
        }
        let evicted: Vec<bool> = open.iter().map(is_evicted).collect();
        assert_eq!(evicted, [false, true, false]);
        open.clear();
        let connections = table.lock_connections();
        assert!(connections.total_response_bytes == 0 && connections.count_by_client.is_empty());
    }
}
