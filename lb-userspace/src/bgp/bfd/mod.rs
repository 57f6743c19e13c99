//! Notices within a fraction of a second that a router is gone, and lets it notice the same of this
//! node: BFD in asynchronous mode (RFC 5880), over one hop (RFC 5881) or several (RFC 5883).
//!
//! One thread has all sessions: what else the agent does delays no packet.

mod session;

use std::{
    collections::{BTreeMap, hash_map::RandomState},
    hash::BuildHasher,
    io::{self, IoSliceMut},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::{AsFd, AsRawFd},
    sync::{Arc, Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use lb_model::Detection;
use nix::{
    cmsg_space,
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::socket::{
        ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, setsockopt,
        sockopt::{Ipv4RecvTtl, Ipv6RecvHopLimit},
    },
};
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};
use tokio::sync::watch;

use self::session::{LEN, Packet, Session};

/// Where packets come over one hop, and over several.
const PORTS: [u16; 2] = [3784, 4784];
/// What has passed no router has it still (RFC 5881 section 5).
const TTL: u8 = 255;
/// So often at least the thread looks whom to speak to.
const LOOK: Duration = Duration::from_millis(100);
/// For so long a session goes on without anyone who wants to know of it: whoever comes next takes it over,
/// and the other side sees no failure.
const LINGER: Duration = Duration::from_secs(3);

type Wanted = Arc<Mutex<Table>>;

/// Whom the thread speaks to.
#[derive(Default)]
struct Table {
    by_address: BTreeMap<Peer, Entry>,
    /// Whether there is a thread.
    running: bool,
    /// How many there ever were.
    count: u64,
}

#[derive(Clone)]
struct Entry {
    /// Tells it from earlier ones with the same address.
    number: u64,
    terms: Detection,
    local: IpAddr,
    hops: Hops,
    up: watch::Sender<bool>,
    record: Record,
}

impl Entry {
    /// By which socket its packets come.
    fn way(&self, peer: &Peer) -> Way {
        (self.hops, peer.ip.is_ipv6(), peer.device.clone())
    }
}

/// How far away the other side may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hops {
    /// On the same link.
    One = 0,
    /// Behind routers.
    Several = 1,
}

/// Another side.
#[derive(Clone, Debug, Hash, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    /// The VRF or the interface that it is reached by; none: that of the route.
    pub device: Option<String>,
    /// Its address.
    pub ip: IpAddr,
}

/// How it stands with another side, and what came of it since somebody first wanted to know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DetectionStatus {
    /// Whether it is there.
    pub up: bool,
    /// Packets that came.
    pub packets_received: u64,
    /// Packets that were sent.
    pub packets_sent: u64,
    /// How often it came.
    pub times_up: u64,
    /// How often it went.
    pub times_down: u64,
}

/// What the thread writes down for whoever wants to know.
pub type Record = Arc<Mutex<DetectionStatus>>;

/// Speaks to other sides while there is anyone who wants to know of them.
#[derive(Clone, Default)]
pub struct Detector {
    wanted: Wanted,
}

/// Tells whether another side is there. Nobody speaks to it any more once this is dropped.
pub struct Watch {
    wanted: Wanted,
    peer: Peer,
    number: u64,
    up: watch::Receiver<bool>,
    was_there: bool,
}

impl std::fmt::Debug for Detector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Detector")
    }
}

impl Detector {
    /// Speaks to another side from a local address, and keeps a record of it.
    ///
    /// # Errors
    /// Where there can be no thread.
    pub fn watch(
        &self,
        peer: Peer,
        local: IpAddr,
        hops: Hops,
        terms: Detection,
        record: &Record,
    ) -> io::Result<Watch> {
        let (up, receiver) = watch::channel(false);
        let (number, running) = {
            let mut wanted = lock(&self.wanted);
            wanted.count += 1;
            let number = wanted.count;
            let entry = Entry {
                number,
                terms,
                local,
                hops,
                up,
                record: Arc::clone(record),
            };
            wanted.by_address.insert(peer.clone(), entry);
            (number, std::mem::replace(&mut wanted.running, true))
        };
        if !running {
            let wanted = Arc::clone(&self.wanted);
            thread::Builder::new()
                .name("bfd".to_owned())
                .spawn(move || run(&wanted))?;
        }
        Ok(Watch {
            wanted: Arc::clone(&self.wanted),
            peer,
            number,
            up: receiver,
            was_there: false,
        })
    }
}

impl Watch {
    /// Until the other side, which was there, is gone.
    pub async fn lost(&mut self) {
        // It may be asked anew at any time, also between the two.
        if !self.was_there {
            self.was_there = self.up.wait_for(|up| *up).await.is_ok();
        }
        if !self.was_there || self.up.wait_for(|up| !up).await.is_err() {
            // Nobody looks any more: nothing is known.
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut wanted = lock(&self.wanted);
        let own = |it: &Entry| it.number == self.number;
        if wanted.by_address.get(&self.peer).is_some_and(own) {
            wanted.by_address.remove(&self.peer);
        }
    }
}

fn lock(wanted: &Wanted) -> std::sync::MutexGuard<'_, Table> {
    wanted.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A kind of packets that come to one socket: over how many hops, whether by IPv6, and by which device.
type Way = (Hops, bool, Option<String>);

/// A session with the socket that it speaks by.
struct Speaking {
    session: Session,
    socket: Socket,
    entry: Entry,
    /// Since when nobody wants to know of it.
    idle: Option<Instant>,
}

/// Speaks to all that are wanted, until there is nobody.
fn run(wanted: &Wanted) {
    crate::thread_priority::raise();
    let mut speaking: BTreeMap<Peer, Speaking> = BTreeMap::new();
    let mut ears: BTreeMap<Way, Socket> = BTreeMap::new();
    loop {
        {
            let mut wanted = lock(wanted);
            speaking.retain(|peer, it| {
                let stays = it.follows(wanted.by_address.get(peer));
                if !stays {
                    it.say(&it.session.farewell());
                    it.note(false);
                }
                stays
            });
            // A device may be another one of the same name by then.
            ears.retain(|way, _| speaking.iter().any(|(peer, it)| *way == it.entry.way(peer)));
            if wanted.by_address.is_empty() && speaking.is_empty() {
                wanted.running = false;
                return;
            }
            for (peer, entry) in &wanted.by_address {
                if speaking.contains_key(peer) {
                    continue;
                }
                match begin(peer, entry, &mut ears) {
                    Ok(it) => {
                        speaking.insert(peer.clone(), it);
                    }
                    // It is tried again, and has been told once the log is read.
                    Err(error) => tracing::debug!("BFD with {}: {error}", peer.ip),
                }
            }
        }
        let now = Instant::now();
        for (peer, it) in &mut speaking {
            let luck = RandomState::new().hash_one(peer) as u32;
            if let Some(packet) = it.session.tick(now, luck) {
                it.say(&packet);
            }
            it.tell();
        }
        let due = speaking.values().map(|it| it.session.due());
        let due = due
            .min()
            .map_or(LOOK, |it| it.saturating_duration_since(now));
        hear(&ears, due.min(LOOK), &mut speaking);
    }
}

fn begin(peer: &Peer, entry: &Entry, ears: &mut BTreeMap<Way, Socket>) -> io::Result<Speaking> {
    let way = entry.way(peer);
    let is_first = ears.is_empty();
    if let std::collections::btree_map::Entry::Vacant(vacant) = ears.entry(way) {
        let ear = ear(vacant.key(), is_first)?;
        vacant.insert(ear);
    }
    let port = PORTS[entry.hops as usize];
    let socket = socket(peer.ip.is_ipv6(), peer.device.as_deref())?;
    // From the upper ports, as RFC 5881 has it.
    let mut ports = 49_152..=65_535;
    let bound = ports.find(|port| {
        let from = SocketAddr::new(entry.local, *port);
        socket.bind(&from.into()).is_ok()
    });
    bound.ok_or(io::ErrorKind::AddrInUse)?;
    match peer.ip.is_ipv4() {
        true => socket.set_ttl_v4(TTL.into()),
        false => socket.set_unicast_hops_v6(TTL.into()),
    }?;
    socket.connect(&SocketAddr::new(peer.ip, port).into())?;
    let mine = RandomState::new().hash_one(peer) as u32 | 1;
    Ok(Speaking {
        session: Session::new(entry.terms, mine, Instant::now()),
        socket,
        entry: entry.clone(),
        idle: None,
    })
}

/// A socket that hears all other sides of a kind, and how far their packets have come.
fn ear((hops, ipv6, device): &Way, is_first: bool) -> io::Result<Socket> {
    let port = PORTS[*hops as usize];
    let any: IpAddr = match ipv6 {
        false => Ipv4Addr::UNSPECIFIED.into(),
        true => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = socket(*ipv6, device.as_deref())?;
    // Sockets of several devices share the port, but not with another program that speaks BFD.
    socket.set_reuse_address(!is_first)?;
    if *ipv6 {
        socket.set_only_v6(true)?;
        setsockopt(&socket, Ipv6RecvHopLimit, &true)?;
    } else {
        setsockopt(&socket, Ipv4RecvTtl, &true)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&SocketAddr::new(any, port).into())?;
    socket.set_reuse_address(true)?;
    Ok(socket)
}

/// A socket of a device.
fn socket(ipv6: bool, device: Option<&str>) -> io::Result<Socket> {
    let domain = match ipv6 {
        false => Domain::IPV4,
        true => Domain::IPV6,
    };
    let socket = Socket::new(domain, Type::DGRAM, None)?;
    if let Some(device) = device {
        socket.bind_device(Some(device.as_bytes()))?;
    }
    Ok(socket)
}

/// Waits for packets for so long at most, and gives them to their sessions.
fn hear(ears: &BTreeMap<Way, Socket>, long: Duration, speaking: &mut BTreeMap<Peer, Speaking>) {
    let mut fds: Vec<PollFd<'_>> = ears
        .values()
        .map(|it| PollFd::new(it.as_fd(), PollFlags::POLLIN))
        .collect();
    // Rounded up: sooner there is nothing to do.
    let millis = PollTimeout::try_from(long + Duration::from_millis(1));
    if poll(&mut fds, millis.unwrap_or(PollTimeout::ZERO)).is_err() {
        return;
    }
    for ((hops, _, device), ear) in ears {
        while let Some((ip, ttl, packet)) = receive(ear) {
            let device = device.clone();
            let peer = Peer { device, ip };
            let Some(it) = speaking.get_mut(&peer) else {
                continue;
            };
            let least = match hops {
                Hops::One => TTL,
                Hops::Several => it.entry.terms.minimum_ttl,
            };
            if it.entry.hops != *hops || ttl < least {
                continue;
            }
            it.record().packets_received += 1;
            if let Some(answer) = it.session.receive(&packet, Instant::now()) {
                it.say(&answer);
            }
            it.tell();
        }
    }
}

/// The next packet, with where it is from and how far it has come.
fn receive(ear: &Socket) -> Option<(IpAddr, u8, Packet)> {
    loop {
        // Longer than any that is understood.
        let mut bytes = [0; 2 * LEN];
        let mut parts = [IoSliceMut::new(&mut bytes)];
        let mut control = cmsg_space!(i32, i32);
        let (fd, flags) = (ear.as_raw_fd(), MsgFlags::empty());
        let message = recvmsg::<SockaddrStorage>(fd, &mut parts, Some(&mut control), flags);
        let message = message.ok()?;
        let ttl = message.cmsgs().ok()?.find_map(|it| match it {
            ControlMessageOwned::Ipv4Ttl(ttl) | ControlMessageOwned::Ipv6HopLimit(ttl) => Some(ttl),
            _ => None,
        });
        let from = message.address.and_then(|it| {
            let v4 = it.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
            v4.or_else(|| it.as_sockaddr_in6().map(|it| IpAddr::V6(it.ip())))
        });
        let len = message.bytes;
        if let (Some(packet), Some(from), Some(ttl)) = (Packet::read(bytes.get(..len)?), from, ttl)
        {
            return Some((from, u8::try_from(ttl).unwrap_or(0), packet));
        }
    }
}

impl Speaking {
    /// Whether it goes on, for whoever wants to know of it now.
    fn follows(&mut self, entry: Option<&Entry>) -> bool {
        let Some(entry) = entry else {
            return self.idle.get_or_insert_with(Instant::now).elapsed() < LINGER;
        };
        let same = |it: &Entry| (it.terms, it.local, it.hops);
        if same(entry) != same(&self.entry) {
            return false;
        }
        (self.entry, self.idle) = (entry.clone(), None);
        true
    }

    fn say(&self, packet: &Packet) {
        // What cannot be sent is as good as lost.
        if self.socket.send(&packet.bytes()).is_ok() {
            self.record().packets_sent += 1;
        }
    }

    fn record(&self) -> std::sync::MutexGuard<'_, DetectionStatus> {
        let record = self.entry.record.lock();
        record.unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes down whether the other side is there.
    fn note(&self, up: bool) {
        let mut record = self.record();
        if record.up != up {
            record.up = up;
            record.times_up += u64::from(up);
            record.times_down += u64::from(!up);
        }
    }

    /// Has whoever waits know how it stands.
    fn tell(&self) {
        self.note(self.session.is_up());
        if self.session.is_off() {
            return;
        }
        let up = self.session.is_up();
        self.entry.up.send_if_modified(|before| {
            let differs = *before != up;
            *before = up;
            differs
        });
    }
}
