//! Bidirectional Forwarding Detection in asynchronous mode (RFC 5880), single-hop (RFC 5881) or
//! multihop (RFC 5883). It lets this node and a BGP peer detect each other's failure within a
//! fraction of a second.
//!
//! Each session runs in a dedicated thread, so other work in the agent cannot delay a BFD packet.
//!
//! A session differs from RFC 5880 and RFC 5881 on purpose:
//!
//! - It tries single-hop BFD with a router outside the node's subnets too, and obeys `passiveMode`
//!   in single-hop sessions.
//! - While the router is silent, it sends nothing as long as another program holds one of the two
//!   ports exclusively. On a shared port it first listens for 3 seconds.
//! - A changed BFDProfile restarts it, after one AdminDown packet.

mod driver;
mod packet;
mod session;
mod socket;

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, RandomState},
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use lb_model::{BfdConfig, BfdStatus};
use tokio::sync::watch;

use self::driver::{SessionDriver, SessionEventCounts, SessionSettings};
pub use self::{
    packet::ControlPacket,
    socket::{BfdHopMode, BfdPeer},
};

/// Maximum time between a thread's checks whether its session has been changed or dropped.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time for which a session keeps running after its last handle was dropped. A new handle can take
/// it over within that time, so the peer sees no failure.
const UNUSED_SESSION_LINGER: Duration = Duration::from_secs(3);
/// Time that a session gets to come up before the reason why it is down is logged.
const LOG_DELAY: Duration = Duration::from_secs(5);

/// Starts the BFD sessions, and lets BGP sessions between the same addresses share one.
#[derive(Clone, Debug, Default)]
pub struct BfdMonitor {
    registry: Arc<Mutex<SessionRegistry>>,
}

#[derive(Debug, Default)]
struct SessionRegistry {
    sessions: BTreeMap<BfdPeer, RegisteredSession>,
}

#[derive(Debug)]
struct RegisteredSession {
    discriminator: u32,
    settings: SessionSettings,
    /// The channel that tells each `SessionHandle` how often the BFD session has come up and has failed.
    transitions: watch::Sender<TransitionCounts>,
    status: BfdStatusReader,
}

/// Counts how often a BFD session has come up and has failed. A BGP session watches these counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct TransitionCounts {
    up_transitions: u64,
    failures: u64,
}

/// A shared, read-only handle to the status of one BFD session, which the session's thread updates.
#[derive(Clone, Debug, Default)]
pub struct BfdStatusReader(Arc<Mutex<BfdStatus>>);

/// A handle that reports the state changes of one BFD session. The session ends shortly after its
/// last handle is dropped.
pub struct SessionHandle {
    peer: BfdPeer,
    transitions: watch::Receiver<TransitionCounts>,
    ignored_failure_count: u64,
    status: BfdStatusReader,
}

impl BfdMonitor {
    /// Starts a BFD session with `peer`, or shares the one that already runs. `hop_modes` says whether
    /// the peer may use single-hop BFD, multihop BFD or either.
    ///
    /// # Errors
    /// Fails if the session's thread cannot be spawned.
    pub fn start_session(
        &self,
        peer: BfdPeer,
        hop_modes: &[BfdHopMode],
        profile: BfdConfig,
    ) -> io::Result<SessionHandle> {
        let hop_modes = hop_modes.to_vec();
        let settings = SessionSettings { profile, hop_modes };
        let mut registry = lock_ignoring_poison(&self.registry);
        let mut session = match registry.sessions.remove(&peer) {
            Some(running) => running,
            None => {
                let discriminator = registry.choose_discriminator();
                let driver = SessionDriver::new(peer.clone(), settings.clone(), discriminator);
                // The thread waits for the lock, so it finds the registration.
                let (monitor, thread_peer) = (self.clone(), peer.clone());
                thread::Builder::new()
                    .name("bfd".to_owned())
                    .spawn(move || monitor.run_session(&thread_peer, driver))?;
                RegisteredSession {
                    discriminator,
                    settings: settings.clone(),
                    transitions: watch::Sender::default(),
                    status: BfdStatusReader::default(),
                }
            }
        };
        session.settings = settings;
        let handle = SessionHandle {
            peer: peer.clone(),
            transitions: session.transitions.subscribe(),
            ignored_failure_count: 0,
            status: session.status.clone(),
        };
        registry.sessions.insert(peer, session);
        Ok(handle)
    }

    /// Runs a session until it has had no handle for [`UNUSED_SESSION_LINGER`].
    fn run_session(&self, peer: &BfdPeer, mut driver: SessionDriver) {
        lb_linux::thread_priority::raise_thread_priority();
        let (mut last_used_at, mut changed_at) = (Instant::now(), Instant::now());
        let mut logged_error = None;
        loop {
            let events = driver.handle_packets_and_timers();
            let mut registry = lock_ignoring_poison(&self.registry);
            let Some(session) = registry.sessions.get(peer) else {
                return;
            };
            let is_used = session.transitions.receiver_count() > 0;
            if is_used {
                last_used_at = Instant::now();
            } else if last_used_at.elapsed() >= UNUSED_SESSION_LINGER {
                driver.shut_down();
                registry.sessions.remove(peer);
                return;
            }
            let status = session.publish_status(&driver, &events, &mut changed_at);
            if session.settings != driver.settings {
                driver.shut_down();
                let settings = session.settings.clone();
                driver = SessionDriver::new(peer.clone(), settings, session.discriminator);
            }
            drop(registry);
            let is_reportable = status.up || is_used && changed_at.elapsed() >= LOG_DELAY;
            if is_reportable && status.error != logged_error {
                match &status.error {
                    Some(error) => tracing::warn!("BFD with {} is down: {error}", peer.ip),
                    None => tracing::info!("BFD with {} is up", peer.ip),
                }
                logged_error = status.error;
            }
            driver.wait_for_work(POLL_INTERVAL);
        }
    }
}

impl SessionRegistry {
    /// Returns a random discriminator that is neither zero nor in use (RFC 5880 section 6.8.1).
    fn choose_discriminator(&self) -> u32 {
        loop {
            let candidate = RandomState::new().hash_one(()) as u32;
            let mut sessions = self.sessions.values();
            if candidate != 0 && sessions.all(|session| session.discriminator != candidate) {
                return candidate;
            }
        }
    }
}

impl RegisteredSession {
    /// Updates the status, notifies the handles of a state change, and returns the status.
    fn publish_status(
        &self,
        driver: &SessionDriver,
        events: &SessionEventCounts,
        changed_at: &mut Instant,
    ) -> BfdStatus {
        let mut status = lock_ignoring_poison(&self.status.0);
        if status.up != driver.is_up() {
            (status.up, *changed_at) = (driver.is_up(), Instant::now());
            status.times_up += u64::from(driver.is_up());
            status.times_down += u64::from(!driver.is_up());
        }
        status.state_age_secs = changed_at.elapsed().as_secs();
        status.error = (!driver.is_up()).then(|| driver.explain_why_down());
        status.packets_received += events.packets_received;
        status.packets_sent += events.packets_sent;
        self.transitions.send_if_modified(|transitions| {
            let previous = *transitions;
            transitions.up_transitions = status.times_up;
            transitions.failures += events.failures;
            *transitions != previous
        });
        status.clone()
    }
}

impl BfdStatusReader {
    /// Returns the session's current status.
    pub fn read_status(&self) -> BfdStatus {
        lock_ignoring_poison(&self.0).clone()
    }
}

impl SessionHandle {
    /// Returns the addresses and the device of the session.
    pub fn monitored_peer(&self) -> &BfdPeer {
        &self.peer
    }

    /// Returns a reader of the session's status, which does not keep the session running.
    pub fn status_reader(&self) -> BfdStatusReader {
        self.status.clone()
    }

    /// Marks the session's failures so far as seen, so that [`Self::wait_for_failure`] returns only for
    /// a later one.
    pub fn ignore_past_failures(&mut self) {
        self.ignored_failure_count = self.transitions.borrow().failures;
    }

    /// Waits until the session fails after having been up. Cancel safe.
    pub async fn wait_for_failure(&mut self) {
        let ignored_failure_count = self.ignored_failure_count;
        self.wait_for(|transitions| transitions.failures > ignored_failure_count)
            .await;
    }

    /// Waits until the session next comes up.
    pub async fn wait_until_newly_up(&mut self) {
        let times_up = self.transitions.borrow().up_transitions;
        self.wait_for(|transitions| transitions.up_transitions > times_up)
            .await;
    }

    async fn wait_for(&mut self, condition: impl FnMut(&TransitionCounts) -> bool) {
        if self.transitions.wait_for(condition).await.is_err() {
            // The session has ended, so it has no more transitions.
            std::future::pending::<()>().await;
        }
    }
}

fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
