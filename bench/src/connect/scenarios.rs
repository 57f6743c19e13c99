//! The scenarios of the parts `outside` and `tc`: the places of the servers, and the candidates that
//! are compared in each.

use lb_common::{Algorithm, ForwardingMode};

use super::testbed::{BenchCase, ServerPlace};
use crate::{
    card::Card,
    kind::{ForwarderKind, name_matches_all_filters},
};

/// The target for Naru's default settings: its requests per CPU second to a VIP, relative to the
/// candidates of [`Scenario::target`].
pub(super) const MIN_RATE_RATIO: f64 = 1.0;
/// The target for requests to the host itself, relative to nftables.
const MIN_HOST_RATE_RATIO: f64 = 0.98;

/// A placement of the servers, and the candidates that are compared in it.
#[derive(Clone, Copy)]
pub(super) struct Scenario {
    servers: ServerPlace,
    /// Whether the nodes have Flannel's masquerade rules. Once installed, the rules stay for all
    /// later scenarios.
    pub(super) has_flannel_rules: bool,
    card: Card,
}

impl Scenario {
    /// Returns the scenarios of a kind of card, in the order in which they must run.
    pub(super) fn list_for(card: Card) -> Vec<Self> {
        use ServerPlace::{Host, LocalPods, RemotePods};
        let (bare, flannel): (&[_], &[_]) = match card {
            Card::NativeXdp => (&[LocalPods, RemotePods], &[LocalPods]),
            Card::Ordinary => (
                &[Host, LocalPods, RemotePods],
                &[Host, LocalPods, RemotePods],
            ),
        };
        let bare = bare.iter().map(|servers| (*servers, false));
        let all = bare.chain(flannel.iter().map(|servers| (*servers, true)));
        let scenarios = all.map(|(servers, has_flannel_rules)| Self {
            servers,
            has_flannel_rules,
            card,
        });
        scenarios.collect()
    }

    /// Returns the word by which `--only` selects the scenario.
    pub(super) fn name(self) -> String {
        let place = match self.servers {
            ServerPlace::Host => "host",
            ServerPlace::LocalPods => "local-pods",
            ServerPlace::RemotePods => "remote-pods",
        };
        match (self.card, self.has_flannel_rules) {
            (Card::NativeXdp, false) => place.to_owned(),
            (Card::NativeXdp, true) => "flannel".to_owned(),
            (Card::Ordinary, false) => format!("bare-{place}"),
            (Card::Ordinary, true) => format!("flannel-{place}"),
        }
    }

    pub(super) fn title(self) -> String {
        let hook = match self.card {
            Card::NativeXdp => "",
            Card::Ordinary => "at TC, ",
        };
        let place = match self.servers {
            ServerPlace::Host => "the host itself",
            ServerPlace::LocalPods => "pods on the balancer's node",
            ServerPlace::RemotePods => "pods on another node",
        };
        let rules = match self.has_flannel_rules {
            true => ", with Flannel's rules",
            false => "",
        };
        format!("{hook}{place}{rules}")
    }

    /// Returns Naru with its default settings.
    pub(super) const fn default_naru(self) -> ForwarderKind {
        match self.servers {
            ServerPlace::Host => ForwarderKind::NaruNonVip,
            ServerPlace::LocalPods => ForwarderKind::DEFAULT_LOCAL,
            ServerPlace::RemotePods => ForwarderKind::DEFAULT_REMOTE,
        }
    }

    /// Returns the candidates against which the default settings have a target, and the target: the
    /// lowest ratio of requests per CPU second.
    pub(super) const fn target(self) -> (&'static [ForwarderKind], f64) {
        use ForwarderKind::{KernelForwarding, Nftables};
        match (self.card, self.servers) {
            (Card::NativeXdp, _) => (&[KernelForwarding, Nftables], MIN_RATE_RATIO),
            (Card::Ordinary, ServerPlace::Host) => (&[Nftables], MIN_HOST_RATE_RATIO),
            (Card::Ordinary, _) => (&[Nftables], MIN_RATE_RATIO),
        }
    }

    /// Returns the baseline, followed by the cases that the filters of `--only` select.
    pub(super) fn select_cases(self, only: &[String]) -> Vec<BenchCase> {
        let candidates = self.list_candidates().into_iter().enumerate();
        let selected = candidates.filter(|(index, kind)| {
            let name = format!("{} {}", kind.name(), self.name());
            *index == 0 || name_matches_all_filters(only, &name)
        });
        let cases = selected.map(|(_, forwarder)| BenchCase {
            servers: self.servers,
            forwarder,
        });
        cases.collect()
    }

    /// Returns the candidates, of which the first is the baseline.
    fn list_candidates(self) -> Vec<ForwarderKind> {
        use ForwarderKind::{
            Haproxy, KernelForwarding, KernelWithXdpPass, Naru, NaruWithoutBypass, Nftables,
        };
        let others: &[_] = match (self.card, self.servers) {
            (Card::Ordinary, _) => &[],
            _ if self.has_flannel_rules => &[NaruWithoutBypass],
            (_, ServerPlace::RemotePods) => {
                &[Haproxy, Naru(Algorithm::Maglev, ForwardingMode::Dsr)]
            }
            _ => &[Haproxy, KernelWithXdpPass, NaruWithoutBypass],
        };
        [&[KernelForwarding, self.default_naru(), Nftables], others].concat()
    }
}
