//! The node under test with a datapath that `compile` fills, and the checks of single packets.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    panic::resume_unwind,
    path::Path,
    sync::PoisonError,
    thread::{self, sleep},
    time::Duration,
};

use aya::maps::HashMap;
use lb_common::{
    Algorithm, Direct, Hook, Protocol, Tuple, Verdict, config::DEFAULT_SNAT_PORTS, maglev,
};
use lb_model::{Condition, Desired, Endpoint, Frontend, Service, ServiceName, Snat, Surroundings};
use lb_node::{
    compile::compile,
    datapath::{Applied, DatapathError, GoneFlows, Options, Swept},
};
use naru_tests::ip;
use nix::sched::{CloneFlags, unshare};

pub(crate) use crate::common::{node::interface, program::Act};
use crate::{
    SEEN,
    common::{node, program::difference},
    fixtures::{SIDES, V4, V6},
    frames::{CLIENT_MAC, Frame, NODE_MAC, Packet, REMOTE_MAC, addr, endpoints},
    pool::{self, Lease},
};

/// Makes the interfaces that the module's page shows.
pub(crate) fn build_network() {
    node::build();
    ip("route add 10.244.2.0/24 via 192.168.56.102");
    // The network of nuc04.
    ip("route add 10.20.0.0/24 via 192.168.56.2");
    ip("route add fd00:20::/64 via fd00::2");
}

/// Runs a case that changes the network, which all others share, in one that is like it.
pub(crate) fn in_own_network(case: impl FnOnce() + Send) {
    thread::scope(|scope| {
        let alone = scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            build_network();
            case();
        });
        alone.join().unwrap_or_else(|panic| resume_unwind(panic));
    });
}

/// A service whose backends take turns. Those with an exclamation mark only keep what they have,
/// and those with a question mark do not answer.
pub(crate) fn service(frontends: &[&str], backends: &[&str]) -> Service {
    let endpoint = |text: &&str| {
        let endpoint = Endpoint {
            weight: 1,
            condition: match text.as_bytes().last() {
                Some(b'!') => Condition::Draining,
                Some(b'?') => Condition::Unhealthy,
                _ => Condition::Ready,
            },
            node: None,
            name: None,
            hints: None,
        };
        let addr: SocketAddr = text.trim_end_matches(['!', '?']).parse().unwrap();
        (addr, endpoint)
    };
    Service {
        frontends: frontends.iter().map(|text| frontend(text)).collect(),
        algorithm: Algorithm::RoundRobin,
        maglev_slots: maglev::DEFAULT_SLOTS,
        endpoints: backends.iter().map(endpoint).collect(),
        ..Service::default()
    }
}

pub(crate) fn frontend(text: &str) -> Frontend {
    let (addr, protocol) = match text.split_once('/') {
        Some((addr, "udp")) => (addr, Protocol::Udp),
        Some((addr, "sctp")) => (addr, Protocol::Sctp),
        _ => (text, Protocol::Tcp),
    };
    Frontend {
        addr: addr.parse().unwrap(),
        protocol,
    }
}

/// The action of a hook for a verdict. The program takes it from `Verdict::fate`; this table does
/// not, so that a wrong entry there fails a case.
fn action(hook: Hook, verdict: Verdict) -> Act {
    use Verdict::*;
    match verdict {
        NotOurs | NotIp | Unparsed | Truncated | BadHeader | BadLength | OtherHost | HostPort
        | TtlExpired | LeftToTc | ClaimExpired => Act::Pass,
        ForwardLocal | ReplyLocal | ErrorLocal => Act::Pass,
        // It is on its way out already.
        ErrorReply if hook == Hook::TcEgress => Act::Pass,
        ForwardNat | ForwardDsr | Returned | ReplyNat | ErrorNat | ErrorDsr | ErrorReply
        | RefusedReset | RefusedUnreachable | EchoReply | ArpAnswered | NdpAnswered | TooBig => {
            match hook {
                Hook::Xdp => Act::SentBack,
                _ => Act::SentOn,
            }
        }
        _ => Act::Drop,
    }
}

/// A loaded datapath whose maps hold nothing of other cases.
pub(crate) struct World {
    pub(crate) datapath: Lease,
    desired: Desired,
    surroundings: Surroundings,
    pub(crate) ingress: u32,
}

impl World {
    pub(crate) fn new(services: &[Service]) -> Self {
        Self::small(services, pool::MANY)
    }

    /// One in which connections go on with backends that are gone.
    pub(crate) fn leaving(services: &[Service]) -> Self {
        Self::over(pool::take(GoneFlows::Leave, pool::MANY), services)
    }

    /// One with room for so many flows.
    pub(crate) fn small(services: &[Service], max_flows: u32) -> Self {
        Self::over(pool::take(GoneFlows::Reset, max_flows), services)
    }

    /// On a node where `nat` flows that leave by the uplink come from this IPv4 source.
    pub(crate) fn with_snat(services: &[Service], source: Snat) -> Self {
        let mut world = Self::new(&[]);
        world.snat_from(source);
        world.change(services);
        world
    }

    /// Has those that begin from the next change on come from this one.
    pub(crate) fn snat_from(&mut self, source: Snat) {
        let uplink = self.surroundings.devices.get_mut(&self.ingress).unwrap();
        uplink.snat_v4 = Some(source);
    }

    /// On a node that others may take VIPs over from.
    pub(crate) fn shared(services: &[Service]) -> Self {
        let mut world = Self::new(&[]);
        world.surroundings.shared = true;
        world.change(services);
        world
    }

    /// One whose services have been there for longer than the drain window.
    #[must_use]
    pub(crate) fn settled(mut self) -> Self {
        self.window_passes();
        self
    }

    /// Lets the drain window of all changes so far pass.
    pub(crate) fn window_passes(&mut self) {
        // Changes are noted by tenths of seconds.
        sleep(Duration::from_millis(200));
        self.datapath.settle().unwrap();
    }

    fn over(datapath: Lease, services: &[Service]) -> Self {
        let mut surroundings = node::surroundings(&DEFAULT_SNAT_PORTS);
        surroundings.sockets = true;
        surroundings.node_port_addresses = SIDES.map(|side| addr(side.own).ip()).into();
        let ways = [("10.20.0.104", V4.own), ("fd00:20::104", V6.own)];
        let ways = ways.map(|(peer, own)| (addr(peer).ip(), addr(own).ip()));
        surroundings.tunnels = [("nuc04".to_owned(), ways.into())].into();
        let mut world = Self {
            datapath,
            desired: Desired::default(),
            surroundings,
            ingress: interface("uplink"),
        };
        world.change(services);
        world
    }

    /// Replaces the services. Returns what was written.
    pub(crate) fn change(&mut self, services: &[Service]) -> Applied {
        self.try_change(services).unwrap()
    }

    /// The same, where it may fail.
    pub(crate) fn try_change(&mut self, services: &[Service]) -> Result<Applied, DatapathError> {
        let named = |(n, service): (usize, &Service)| {
            (ServiceName(format!("test/{n}:port")), service.clone())
        };
        self.desired.services = services.iter().enumerate().map(named).collect();
        let image = compile(&self.desired, &self.surroundings, &self.datapath.in_use()).unwrap();
        self.datapath.apply(&image)
    }

    /// Opens the datapath anew over its pinned maps, as an agent does that restarts.
    pub(crate) fn reopen(self) -> Self {
        self.reopen_after(|_, _| {})
    }

    /// The same after something has happened to its pinned maps, or to its options.
    pub(crate) fn reopen_after(self, happens: impl FnOnce(&Path, &mut Options)) -> Self {
        Self {
            datapath: self.datapath.reopen_after(happens),
            ..self
        }
    }

    /// Sends a packet, and checks verdict, action and the frame that comes out.
    #[track_caller]
    pub(crate) fn expect(
        &mut self,
        hook: Hook,
        frame: &dyn Frame,
        verdict: Verdict,
        out: &dyn Frame,
    ) {
        let (out, seen) = (out.bytes(), self.send(hook, frame, verdict));
        assert!(seen == out, "{}", difference(&out, &seen));
    }

    /// Sends a packet that must come out unchanged.
    #[track_caller]
    pub(crate) fn untouched(&mut self, hook: Hook, frame: &dyn Frame, verdict: Verdict) {
        self.expect(hook, frame, verdict, frame);
    }

    /// The same by XDP. Prints what the packet is, so that a failure says which.
    #[track_caller]
    pub(crate) fn leaves(&mut self, what: &str, frame: &dyn Frame, verdict: Verdict) {
        println!("{what}");
        self.untouched(Hook::Xdp, frame, verdict);
    }

    /// Sends a client's packet through XDP, which must only change its destination to this pod.
    #[track_caller]
    pub(crate) fn delivers(&mut self, packet: &Packet, pod: &str) {
        self.expect(
            Hook::Xdp,
            packet,
            Verdict::ForwardLocal,
            &packet.clone().to(pod),
        );
    }

    /// Sends a pod's reply through TC, which must only change its source to this frontend.
    #[track_caller]
    pub(crate) fn restores(&mut self, reply: &Packet, vip: &str) {
        self.expect(
            Hook::TcEgress,
            reply,
            Verdict::ReplyLocal,
            &reply.clone().from(vip),
        );
    }

    /// Sends a client's packet through XDP, which must change its destination to a pod, and its port
    /// to one that clients hardly use. Returns the pod, and the source that it sees.
    #[track_caller]
    pub(crate) fn delivers_from_another_port(&mut self, packet: &Packet) -> (String, String) {
        let seen = self.send(Hook::Xdp, packet, Verdict::ForwardLocal);
        let (source, pod) = endpoints(&seen);
        let out = packet.clone().from(&source).to(&pod).bytes();
        assert!(seen == out, "{}", difference(&out, &seen));
        let [from, to] = [&endpoints(&packet.bytes()).0, &source].map(|it| {
            let addr: SocketAddr = it.parse().unwrap();
            (addr.ip(), addr.port())
        });
        assert!(from.0 == to.0 && from.1 != to.1, "{from:?} {to:?}");
        assert!((1024..32_768).contains(&to.1), "{to:?}");
        (pod, source)
    }

    /// Sends a pod's reply through TC, which must reach this client from this frontend.
    #[track_caller]
    pub(crate) fn restores_to(&mut self, reply: &Packet, vip: &str, client: &str) {
        let out = reply.clone().from(vip).to(client);
        self.expect(Hook::TcEgress, reply, Verdict::ReplyLocal, &out);
    }

    /// Sends a client's packet, which must go to this backend on another node by `nat`. Returns the
    /// source that the backend sees; its port is the program's choice.
    #[track_caller]
    pub(crate) fn goes_by_nat(&mut self, hook: Hook, packet: &Packet, backend: &str) -> String {
        let seen = self.send(hook, packet, Verdict::ForwardNat);
        let (source, _) = endpoints(&seen);
        let out = packet.clone().from(&source).to(backend);
        let out = match hook {
            Hook::Xdp => out.sent_on(REMOTE_MAC),
            // The kernel writes link addresses, and tags if it sends by a VLAN.
            _ => out.tagged(&[]).ttl(63),
        };
        assert!(seen == out.bytes(), "{}", difference(&out.bytes(), &seen));
        source
    }

    /// Sends the reply of such a backend, which must reach the client from this frontend.
    #[track_caller]
    pub(crate) fn answers(&mut self, reply: Packet, vip: &str, client: &str) {
        let reply = reply.link(REMOTE_MAC, NODE_MAC);
        let out = reply.clone().from(vip).to(client).sent_on(CLIENT_MAC);
        self.expect(Hook::Xdp, &reply, Verdict::ReplyNat, &out);
    }

    /// Sends a packet, checks verdict and action, and returns the frame that comes out.
    #[track_caller]
    pub(crate) fn send(&mut self, hook: Hook, frame: &dyn Frame, verdict: Verdict) -> Vec<u8> {
        self.send_as(hook, frame, verdict, action(hook, verdict))
    }

    /// The same, with an action that [`action`] does not expect: a redirect by XDP.
    #[track_caller]
    pub(crate) fn send_as(
        &mut self,
        hook: Hook,
        frame: &dyn Frame,
        verdict: Verdict,
        act: Act,
    ) -> Vec<u8> {
        let frame = frame.bytes();
        let before = self.verdicts();
        if hook == Hook::Xdp {
            let flows = self.datapath.flows(usize::MAX).unwrap().0.len();
            let explained = self.datapath.explain_frame(&frame, self.ingress).unwrap();
            assert_eq!(explained.verdict, verdict, "the dry run");
            assert_eq!(self.verdicts(), before, "the dry run counts");
            let after = self.datapath.flows(usize::MAX).unwrap().0.len();
            // Some may have run out meanwhile.
            assert!(after <= flows, "the dry run records");
        }
        let out = self.datapath.test_run(hook, &frame, self.ingress).unwrap();
        let mut counted = self.verdicts();
        counted.retain(|key, count| before.get(key) != Some(count));
        let counted: Vec<_> = counted.into_keys().collect();
        assert_eq!(counted, [(hook, verdict)], "verdicts counted");
        assert_eq!(Act::of(hook, out.action), act, "action for {verdict}");
        let mut seen = SEEN.lock().unwrap_or_else(PoisonError::into_inner);
        seen.insert(verdict);
        out.bytes
    }

    /// Sends a packet through XDP and returns what comes out, without any check: this is fast.
    pub(crate) fn run(&mut self, frame: &dyn Frame) -> Vec<u8> {
        let out = self
            .datapath
            .test_run(Hook::Xdp, &frame.bytes(), self.ingress);
        out.unwrap().bytes
    }

    /// Sends a client's packet through XDP and returns the backend that counts it. A packet for a
    /// pod of this node must also go there.
    #[track_caller]
    pub(crate) fn served(&mut self, packet: &Packet) -> String {
        let explained = self.datapath.explain_frame(&packet.bytes(), self.ingress);
        let verdict = explained.unwrap().verdict;
        let before = self.packets_by_backend();
        let (_, to) = self.forwarded(packet, verdict);
        let mut after = self.packets_by_backend();
        after.retain(|id, (_, count)| before[id].1 != *count);
        let counted: Vec<_> = after.into_values().map(|(addr, _)| addr).collect();
        assert_eq!(counted.len(), 1, "backends that count it: {counted:?}");
        if verdict != Verdict::ForwardDsr {
            assert_eq!(counted[0], to, "counted for another");
        }
        counted[0].clone()
    }

    /// The same, where the backend is known.
    #[track_caller]
    pub(crate) fn serves(&mut self, packet: &Packet, backend: &str) {
        assert_eq!(self.served(packet), backend);
    }

    fn packets_by_backend(&mut self) -> BTreeMap<u32, (String, u64)> {
        let backends = self.datapath.in_use().backends;
        let counts = backends.iter().map(|it| {
            let addr = SocketAddr::new(it.addr.to_ip(), it.port.get());
            let stats = self.datapath.backend_stats(it.id.index()).unwrap();
            (it.id.0, (addr.to_string(), stats.packets_in))
        });
        counts.collect()
    }

    /// The backend that the dry run names for a client's packet.
    #[track_caller]
    pub(crate) fn would_serve(&mut self, packet: &Packet) -> String {
        let explained = self.datapath.explain_frame(&packet.bytes(), self.ingress);
        let backend = explained.unwrap().backend.unwrap();
        SocketAddr::new(backend.addr.to_ip(), backend.port.get()).to_string()
    }

    /// The state of a client's flow, as `naru flows` shows it.
    #[track_caller]
    pub(crate) fn state(&self, client: &str) -> &'static str {
        let (flows, _) = self.datapath.flows(100).unwrap();
        let mut flows = flows.into_iter();
        let of = flows.find(|it| client == format!("{}:{}", it.tuple.src, it.tuple.src_port));
        of.expect("a flow").flow.state.name(true)
    }

    /// The VIPs were on that node until now. `None`: that node is lost.
    pub(crate) fn take_over_from(&mut self, from: Option<&str>) {
        let vips = SIDES.map(|side| addr(side.vip).ip());
        let former = |node: &str| vips.map(|vip| (vip, node.parse().unwrap()));
        let formers = from.into_iter().flat_map(former).collect();
        self.datapath.set_formers(&formers, &vips.into()).unwrap();
    }

    /// Sweeps the records once, as the agent does.
    pub(crate) fn sweep(&mut self) -> Swept {
        self.datapath.sweeper().unwrap().sweep().unwrap()
    }

    /// How many flows have a record, and how many replies.
    pub(crate) fn recorded(&self) -> (usize, usize) {
        let records = self.datapath.records();
        (records.iter().count(), records.replies().count())
    }

    /// How many connections are known that came by no frontend.
    pub(crate) fn direct(&self) -> usize {
        let table: HashMap<_, Tuple, Direct> = self.datapath.map("DIRECT");
        table.keys().count()
    }

    /// Has them been silent for so many ticks more.
    pub(crate) fn direct_were_silent(&self, ticks: u32) {
        let mut table: HashMap<_, Tuple, Direct> = self.datapath.map("DIRECT");
        let entries: Vec<_> = table.iter().map(Result::unwrap).collect();
        for (reply, mut direct) in entries {
            direct.expires = direct.expires.wrapping_sub(ticks);
            table.insert(reply, direct, 0).unwrap();
        }
    }

    pub(crate) fn verdicts(&self) -> BTreeMap<(Hook, Verdict), u64> {
        let counts = self.datapath.verdicts().unwrap().into_iter();
        counts
            .map(|(hook, verdict, count)| ((hook, verdict), count.packets))
            .collect()
    }

    /// Sends a client's packet through XDP; returns the pod of this node that it goes to.
    #[track_caller]
    pub(crate) fn pod(&mut self, packet: &Packet) -> String {
        self.forwarded(packet, Verdict::ForwardLocal).1
    }

    /// Sends a client's packet through XDP; returns source and destination of what comes out.
    #[track_caller]
    pub(crate) fn forwarded(&mut self, packet: &Packet, verdict: Verdict) -> (String, String) {
        endpoints(&self.send(Hook::Xdp, packet, verdict))
    }
}
