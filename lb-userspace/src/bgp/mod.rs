//! Speaks BGP (RFC 4271) to routers: each learns which addresses this node serves, and nothing that a
//! router says of its own routes counts. A session has a task; what it is to tell comes by a channel.
//!
//! Messages are `netgauze-bgp-pkt`'s. The speaker of the same project hears routes but has no way to
//! tell any from outside, so the few states of an active session are here.

pub mod bfd;
mod counters;
mod message;
mod neighbour;
mod session;
mod tcp_md5;

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use ipnet::IpNet;
use lb_model::{RouteAttributes, Router};
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, task::JoinHandle, time::timeout};

use self::bfd::{DetectionStatus, Detector};
pub use self::counters::MessageCounts;

/// How long sessions may take to end.
const FAREWELL: Duration = Duration::from_secs(1);

/// What a router is to be told.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Orders {
    /// The networks, and what is told beside each.
    pub routes: BTreeMap<IpNet, RouteAttributes>,
    /// What this node calls itself, unless the router's configuration says it.
    pub id: Option<Ipv4Addr>,
    /// Where this node is reached in the router's VRF, by the index of the interface; none where this
    /// node has no such VRF.
    pub addresses: Option<Vec<(u32, IpAddr)>>,
}

/// How a session stands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionStatus {
    /// The router's name.
    pub name: String,
    /// Where it listens, or the interface that it is found by.
    pub address: String,
    /// The VRF that it is reached by; none: the main one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vrf: Option<String>,
    /// Whether routes are exchanged.
    pub established: bool,
    /// For how many seconds it has been so.
    pub since: u64,
    /// How many routes it has from this node.
    pub routes: usize,
    /// Why the last session ended, or none could begin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// What both sides have sent.
    #[serde(default)]
    pub messages: MessageCounts,
    /// How it stands with BFD; none where it is not wanted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bfd: Option<DetectionStatus>,
}

/// The sessions of this node.
#[derive(Debug, Default)]
pub struct Speaker {
    detector: Detector,
    sessions: BTreeMap<String, Session>,
}

#[derive(Debug)]
struct Session {
    router: Router,
    orders: watch::Sender<Orders>,
    state: Arc<Mutex<State>>,
    task: JoinHandle<()>,
}

/// What a session's task tells of it.
#[derive(Debug)]
struct State {
    established: bool,
    since: Instant,
    routes: usize,
    error: Option<String>,
    messages: MessageCounts,
    bfd: bfd::Record,
}

impl Speaker {
    /// Speaks to these routers from now on, and tells each what it is to know.
    pub fn follow(&mut self, wanted: BTreeMap<String, (Router, Orders)>) {
        let is_wanted = |name: &String, it: &mut Session| {
            wanted
                .get(name)
                .is_some_and(|(router, _)| *router == it.router)
        };
        let mut ended: BTreeMap<String, Session> = BTreeMap::new();
        for (name, session) in std::mem::take(&mut self.sessions) {
            let mut session = session;
            match is_wanted(&name, &mut session) {
                true => self.sessions.insert(name, session),
                false => ended.insert(name, session),
            };
        }
        for (name, (router, orders)) in wanted {
            if let Some(session) = self.sessions.get(&name) {
                session.orders.send_if_modified(|before| {
                    let differs = *before != orders;
                    if differs {
                        *before = orders;
                    }
                    differs
                });
                continue;
            }
            // Two sessions at a time would be refused.
            let before = ended.remove(&name).map(Session::end);
            self.sessions
                .insert(name, Session::begin(router, orders, before, &self.detector));
        }
        for session in ended.into_values() {
            // One that keeps routes over a restart is to forget these.
            session.orders.send_modify(|it| it.routes.clear());
        }
    }

    /// Whether there is a session with a router, or one is tried.
    pub fn speaks_to(&self, name: &str) -> bool {
        self.sessions.contains_key(name)
    }

    /// How they stand.
    pub fn status(&self) -> Vec<SessionStatus> {
        let all = self.sessions.iter();
        let status = all.map(|(name, session)| {
            let state = lock(&session.state);
            SessionStatus {
                name: name.clone(),
                address: session.router.place(),
                vrf: session.router.vrf.clone(),
                established: state.established,
                since: state.since.elapsed().as_secs(),
                routes: state.routes,
                error: state.error.clone(),
                messages: state.messages,
                bfd: session.router.detection.map(|_| {
                    let record = state.bfd.lock();
                    *record.unwrap_or_else(PoisonError::into_inner)
                }),
            }
        });
        status.collect()
    }

    /// Ends all sessions: routers that keep routes over a restart hear nothing of it.
    pub async fn stop(&mut self) {
        let sessions = std::mem::take(&mut self.sessions).into_values();
        let ending: Vec<_> = sessions.map(Session::end).collect();
        for task in ending {
            // One that hangs ends with the process.
            let _ = timeout(FAREWELL, task).await;
        }
    }
}

impl Session {
    fn begin(
        router: Router,
        orders: Orders,
        before: Option<JoinHandle<()>>,
        detector: &Detector,
    ) -> Self {
        let (sender, receiver) = watch::channel(orders);
        let state = Arc::new(Mutex::new(State {
            established: false,
            since: Instant::now(),
            routes: 0,
            error: None,
            messages: MessageCounts::default(),
            bfd: bfd::Record::default(),
        }));
        let (to, told, detector) = (router.clone(), Arc::clone(&state), detector.clone());
        let task = tokio::spawn(async move {
            if let Some(before) = before {
                let _ = timeout(FAREWELL, before).await;
            }
            session::run(&to, receiver, &told, &detector).await;
        });
        Self {
            router,
            orders: sender,
            state,
            task,
        }
    }

    /// Lets the task end: without a sender there are no more orders.
    fn end(self) -> JoinHandle<()> {
        self.task
    }
}

fn lock(state: &Mutex<State>) -> std::sync::MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}
