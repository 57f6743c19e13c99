//! What is measured, each on a ground of its own.

use anyhow::{Context, Result, ensure};
use lb_common::{Algorithm, Family, Hook, Mode};

use super::{
    asked,
    frames::{Frames, To},
    generator::{ABORTED, Generator, NEXT, NEXT_FRAME, PASS, STUB_PASS, STUB_PASS_TC, STUB_TX, TX},
    net::{self, BACKENDS, CLIENTS, FAR_PODS, Net, POD_PORT, PODS, PORT, STRANGERS},
    netns::{Ground, feed},
    node::{Node, Spec},
    reached,
};
use crate::{args::Size, kind::Kind, kubeproxy, layout::Watch};

/// Which way packets go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Forward,
    Reply,
}

/// The number of the first of those flows that only begin: beyond all others.
const FIRST_FRESH: u32 = 1 << 24;
/// And one more than that of the last.
const END_FRESH: u32 = 1 << 30;

/// What a candidate is to have room for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Setting {
    pub(crate) family: Family,
    pub(crate) size: Size,
    /// Flows at most, whose packets are measured.
    pub(crate) most: u32,
    /// Flows besides, which only begin.
    pub(crate) fresh: u32,
}

/// Something to measure, and where.
pub(crate) struct Candidate {
    pub(crate) kind: Kind,
    family: Family,
    size: Size,
    ground: Ground,
    generator: Generator,
    node: Option<Node>,
    /// How many flows have begun.
    begun: u32,
    /// The next one of those that only begin.
    fresh: u32,
}

// === impl Candidate ===

impl Candidate {
    /// Makes the ground and sets the candidate up on it.
    pub(crate) fn new(kind: Kind, setting: Setting) -> Result<Self> {
        let Setting {
            family,
            size,
            most,
            fresh,
        } = setting;
        let pods = match kind {
            Kind::Naru(_, Mode::Local) => reached(size),
            _ => BACKENDS,
        };
        let ground = Ground::build(pods)?;
        let mut generator = Generator::load(most)?;
        for end in ground.ends {
            generator.attach(NEXT_FRAME, end)?;
        }
        let proxied = || kubeproxy::Service {
            vip: (net::vip(family), PORT).into(),
            pods: (2..2 + BACKENDS)
                .map(|n| (PODS.host(family, n), POD_PORT).into())
                .collect(),
            local: true,
        };
        match (kind, family) {
            (Kind::Nftables, _) => {
                feed("nft", &["-f", "-"], &kubeproxy::nftables(&[proxied()]))?;
            }
            (Kind::Iptables, Family::V4) => {
                feed("iptables-restore", &[], &kubeproxy::iptables(&proxied()))?;
            }
            (Kind::Iptables, Family::V6) => {
                feed("ip6tables-restore", &[], &kubeproxy::iptables(&proxied()))?;
            }
            _ => {}
        }
        let flows = most + fresh;
        // With room: one that is refused would not be compared.
        let room = (flows + flows / 8).max(1 << 17);
        let served = match kind {
            Kind::Naru(algorithm, mode) => Some((algorithm, mode, room)),
            Kind::Stranger => Some((Algorithm::Maglev, Mode::Local, 1 << 17)),
            _ => None,
        };
        let name = format!("{}-{size}", kind.name());
        let node = served.map(|(algorithm, mode, max_flows)| {
            let spec = Spec {
                algorithm,
                mode,
                family,
                size,
                max_flows,
            };
            Node::new(&ground, &name, spec)
        });
        let node = node.transpose()?;
        if node.is_none() {
            let stub = match kind {
                Kind::Tx => STUB_TX,
                _ => STUB_PASS,
            };
            generator.attach(stub, ground.uplink)?;
        }
        // What comes from the pods meets no program of Naru's before the stack.
        generator.attach(STUB_PASS, ground.pods)?;
        ground.leave_alone()?;
        Ok(Self {
            kind,
            family,
            size,
            ground,
            generator,
            node,
            begun: 0,
            fresh: FIRST_FRESH,
        })
    }

    /// Begins flows until there are so many, sees that each reaches a backend, and that its
    /// replies come from the service.
    pub(crate) fn begin(&mut self, flows: u32) -> Result<()> {
        if self.kind.is_tracked() {
            let path = "/proc/sys/net/netfilter/nf_conntrack_max";
            let text = std::fs::read_to_string(path).context(path)?;
            let max: u32 = text.trim().parse().context(path)?;
            ensure!(flows < max, "net.netfilter.nf_conntrack_max is {max}");
        }
        if self.node.is_some() && flows > self.begun {
            let opening = self.forward(64, true)?.in_turn(flows, self.begun);
            let count = flows - self.begun;
            self.live(Direction::Forward, &opening, count)?;
        }
        self.begun = self.begun.max(flows);
        self.generator.watch(Watch::EACH, flows, false)?;
        let following = self.forward(64, false)?.in_turn(flows, 0);
        self.live(Direction::Forward, &following, flows)?;
        if self.kind == Kind::Generator {
            return Ok(());
        }
        self.check_ends(flows)?;
        if self.kind.has_replies() {
            self.generator.watch(Watch::LAST, flows, true)?;
            let replies = self.replies(64)?.in_turn(flows, 0);
            self.live(Direction::Reply, &replies, flows)?;
            let from = u32::from_be(self.generator.last()?.source);
            ensure!(
                !self.kind.is_served() || self.is_vip(from),
                "{from:08x} is not the VIP"
            );
        }
        self.generator.watch(Watch::NOTHING, flows, false)
    }

    /// Sees that flows end at backends: a refusal, too, is a frame that arrives.
    fn check_ends(&self, flows: u32) -> Result<()> {
        let (family, reached) = (self.family, reached(self.size));
        let ends = self.generator.some(flows)?;
        let astray = ends.iter().filter(|seen| {
            let to = u32::from_be(seen.destination);
            match self.kind.reaches() {
                Some(net) => !net.has_backend(family, to, reached),
                None => !self.is_vip(to),
            }
        });
        let astray = astray.count();
        let enough = astray * 100 <= ends.len();
        ensure!(enough, "{astray} of {} flows reach no backend", ends.len());
        Ok(())
    }

    /// The nanoseconds that each of so many frames takes, from where it is made to where it
    /// ends.
    pub(crate) fn path(
        &mut self,
        direction: Direction,
        size: usize,
        flows: u32,
        count: u32,
    ) -> Result<f64> {
        let frames = match direction {
            Direction::Forward => self.forward(size, false)?,
            Direction::Reply => self.replies(size)?,
        };
        self.live(direction, &frames.shuffled(flows), count)
    }

    /// The nanoseconds that each of so many first packets of other flows takes, from where it
    /// is made to where it ends.
    pub(crate) fn begin_more(&mut self, count: u32) -> Result<f64> {
        let first = self.fresh;
        let end = first.saturating_add(count);
        ensure!(end <= END_FRESH, "no more flows");
        self.fresh = end;
        let frames = self.forward(64, true)?.in_turn(END_FRESH, first);
        self.live(Direction::Forward, &frames, count)
    }

    fn is_vip(&self, tail: u32) -> bool {
        net::is_vip(self.family, tail, asked(self.size))
    }

    /// The nanoseconds that each of so many frames takes in the program alone: with it, less those
    /// with a stub in its place.
    pub(crate) fn program(
        &mut self,
        hook: Hook,
        direction: Direction,
        flows: u32,
        count: u32,
    ) -> Result<f64> {
        let frames = match (hook, direction) {
            // As XDP has left them.
            (Hook::TcIngress, _) if self.kind.is_served() => {
                Frames::forward(self.family, 64, To::Hosts(PODS, POD_PORT), false)
            }
            (_, Direction::Forward) => self.forward(64, false),
            (_, Direction::Reply) => self.replies(64),
        };
        let frames = frames?.shuffled(flows);
        let (stub, wanted) = match (hook, self.kind) {
            (Hook::TcIngress | Hook::TcEgress, _) => (STUB_PASS_TC, NEXT),
            (Hook::Xdp, Kind::Naru(_, Mode::Local) | Kind::Stranger) => (STUB_TX, PASS),
            (Hook::Xdp, _) => (STUB_TX, TX),
        };
        let program = self.node.as_mut().context("no program")?.program(hook)?;
        self.ground.enter()?;
        let uplink = self.ground.uplink;
        let stub = self.generator.stub(stub)?;
        let mut measure = |program| {
            let generator = &mut self.generator;
            generator.run(hook, program, &frames, uplink, count)
        };
        let (bare, _) = measure(&stub)?;
        let (time, action) = measure(&program)?;
        // A refusal is shorter than the frame, which the generator then cannot make any more.
        ensure!(action != ABORTED, "it has refused a frame");
        ensure!(
            action == wanted,
            "it makes {action} of a frame, not {wanted}"
        );
        Ok(time - bare)
    }

    /// Lets frames go their way, and sees that they arrive.
    fn live(&mut self, direction: Direction, frames: &Frames, count: u32) -> Result<f64> {
        self.ground.enter()?;
        let [far, pods_far] = self.ground.ends;
        let entry = if self.kind == Kind::Generator {
            // Straight back to the far end.
            self.ground.uplink
        } else if direction == Direction::Reply && self.kind.sends_replies() {
            pods_far
        } else {
            far
        };
        self.generator.circulate(self.family, frames, entry, count)
    }

    fn forward(&self, size: usize, syn: bool) -> Result<Frames> {
        let to = match self.kind {
            Kind::Kernel | Kind::Stranger => To::Hosts(STRANGERS, PORT),
            _ => To::Services(asked(self.size)),
        };
        Frames::forward(self.family, size, to, syn)
    }

    fn replies(&self, size: usize) -> Result<Frames> {
        let family = self.family;
        let port = if self.kind.is_served() {
            POD_PORT
        } else {
            PORT
        };
        let from = self.kind.reaches().unwrap_or(net::LAN);
        let to = match self.kind {
            Kind::Naru(_, Mode::Nat) => net::snat(family),
            _ => CLIENTS.host(family, 0),
        };
        Frames::replies(family, size, (from.first(family), port), to)
    }
}

// === impl Kind ===

impl Kind {
    /// Whether every connection is in the kernel's table.
    const fn is_tracked(self) -> bool {
        matches!(self, Self::Nftables | Self::Iptables)
    }

    /// The network whose hosts clients reach in the end; none where frames go as they are.
    const fn reaches(self) -> Option<Net> {
        match self {
            Self::Naru(_, Mode::Nat) => Some(FAR_PODS),
            Self::Naru(_, Mode::Local) | Self::Nftables | Self::Iptables => Some(PODS),
            Self::Kernel | Self::Stranger => Some(STRANGERS),
            _ => None,
        }
    }

    /// Whether there are replies for it to carry: with `dsr` they go another way.
    pub(crate) const fn has_replies(self) -> bool {
        !matches!(self, Self::Generator | Self::Naru(_, Mode::Dsr))
    }

    /// Whether replies are of this node's own pods, which the stack sends.
    const fn sends_replies(self) -> bool {
        self.has_replies() && !matches!(self, Self::Tx | Self::Naru(_, Mode::Nat))
    }

    /// Whether somebody stands between client and host.
    const fn is_served(self) -> bool {
        self.reaches().is_some() && !matches!(self, Self::Kernel | Self::Stranger)
    }
}
