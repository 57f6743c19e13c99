//! The state machine that decides which proxy serves cluster IPs and node ports. It does no I/O:
//! the caller supplies the observations and the time.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// The time allowed for a starting proxy to program its rules, if it does not report its first
/// sync.
const WARM_UP: Duration = Duration::from_secs(5);

/// A program that serves cluster IPs and node ports. The serialized names are stored on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(clippy::enum_variant_names, reason = "kube-proxy is a name")]
pub(super) enum Proxy {
    Naru,
    KubeProxy,
    /// The kube-proxy that is embedded in the k3s process.
    K3s,
    KubeRouter,
    Cilium,
    Calico,
}

impl Proxy {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Naru => "naru",
            Self::KubeProxy | Self::K3s => "kube-proxy",
            Self::KubeRouter => "kube-router",
            Self::Cilium => "cilium",
            Self::Calico => "calico",
        }
    }

    /// Returns how long the proxy may be absent before it counts as removed. Its rules keep working
    /// in that time, but miss changes. kube-proxy's grace period is short, because its Pod remains
    /// visible during a slow upgrade.
    fn grace_period(self) -> Duration {
        match self {
            Self::Naru | Self::KubeProxy => Duration::from_secs(30),
            Self::K3s | Self::KubeRouter | Self::Cilium | Self::Calico => Duration::from_secs(120),
        }
    }
}

/// Another service proxy that was detected running on the node.
#[derive(Clone, Copy, Debug)]
pub(super) struct DetectedProxy {
    pub(super) proxy: Proxy,
    /// Whether the proxy has programmed its rules. `None` if it does not report that.
    pub(super) synced: Option<bool>,
}

/// The result of one check for another service proxy, on the node and, if none is running, in the
/// API server.
#[derive(Clone, Debug)]
pub(super) enum Observation {
    Running(DetectedProxy),
    /// A kube-proxy Pod with this name is bound to the node, but its process is not running.
    PodScheduled(String),
    /// No proxy is running, and the API server cannot be reached to look for kube-proxy's Pod.
    Unknown,
    Absent,
}

#[derive(Debug)]
pub(super) struct ProxySelection {
    pub(super) active_proxy: Proxy,
    /// The time since which all observations have called for a change of the active proxy.
    change_pending_since: Option<Instant>,
}

impl ProxySelection {
    /// Chooses the active proxy when the agent starts. `stored` is the previous agent's choice, and
    /// `attached` is whether that agent's BPF programs are still in the kernel.
    pub(super) fn at_startup(
        stored: Option<Proxy>,
        attached: bool,
        observation: &Observation,
    ) -> Self {
        let active_proxy = match (stored, observation) {
            // Clients depend on Naru's attached programs until the other proxy is ready.
            (Some(Proxy::Naru), _) if attached => Proxy::Naru,
            (_, Observation::Running(detected)) => detected.proxy,
            (None | Some(Proxy::Naru), Observation::PodScheduled(_)) => Proxy::KubeProxy,
            (stored, _) => stored.unwrap_or(Proxy::Naru),
        };
        Self {
            active_proxy,
            change_pending_since: None,
        }
    }

    /// Updates the active proxy from an observation. Returns the reason for the resulting state,
    /// for `naru status`.
    pub(super) fn apply_observation(&mut self, observation: &Observation, now: Instant) -> String {
        let pending_since = self.change_pending_since.take().unwrap_or(now);
        let pending_for = now.duration_since(pending_since);
        match (self.active_proxy, observation) {
            (Proxy::Naru, Observation::Running(DetectedProxy { proxy, synced }))
                if !synced.unwrap_or(pending_for >= WARM_UP) =>
            {
                self.change_pending_since = Some(pending_since);
                format!(
                    "{} is starting, and gets them once it is ready",
                    proxy.name()
                )
            }
            (active_proxy, Observation::Running(DetectedProxy { proxy, .. })) => {
                // Do not mistake k3s for a plain kube-proxy: its process is detected slightly later
                // than its ports.
                if (active_proxy, *proxy) != (Proxy::K3s, Proxy::KubeProxy) {
                    self.active_proxy = *proxy;
                }
                "it runs on this node".to_owned()
            }
            (Proxy::Naru, _) => "no other service proxy runs on this node".to_owned(),
            (_, Observation::PodScheduled(pod)) => {
                format!("it does not run, but the Pod kube-system/{pod} is on this node")
            }
            // Taking over would not help: Naru's view of the Services would be as stale as the
            // proxy's rules.
            (_, Observation::Unknown) => {
                "it does not run, but the API server does not answer either".to_owned()
            }
            (active_proxy, Observation::Absent) if pending_for < active_proxy.grace_period() => {
                self.change_pending_since = Some(pending_since);
                let left = (active_proxy.grace_period() - pending_for).as_secs();
                format!("it does not run; Naru takes over in {left} s unless it returns")
            }
            (_, Observation::Absent) => {
                self.active_proxy = Proxy::Naru;
                self.apply_observation(observation, now)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Observation::*, Proxy::*, *};

    fn running_observation(proxy: Proxy, synced: Option<bool>) -> Observation {
        Running(DetectedProxy { proxy, synced })
    }

    /// Applies each phase's observation once per simulated second, for the phase's duration.
    /// Returns the active proxy after each phase.
    fn simulate_phases(active_proxy: Proxy, phases: &[(Observation, u64)]) -> Vec<Proxy> {
        let mut role = ProxySelection::at_startup(Some(active_proxy), true, &Absent);
        let mut now = Instant::now();
        let phases = phases.iter().map(|(observation, seconds)| {
            for _ in 0..*seconds {
                now += Duration::from_secs(1);
                role.apply_observation(observation, now);
            }
            role.active_proxy
        });
        phases.collect()
    }

    #[test]
    fn grace_period_restarts_each_time_the_proxy_returns() {
        let back = (running_observation(KubeProxy, None), 1);
        let phases = [(Absent, 29), back, (Absent, 29), (Absent, 2)];
        let expected = [KubeProxy, KubeProxy, KubeProxy, Naru];
        assert_eq!(simulate_phases(KubeProxy, &phases), expected);
        assert_eq!(
            simulate_phases(K3s, &[(Absent, 119), (Absent, 2)]),
            [K3s, Naru]
        );
    }

    #[test]
    fn scheduled_pod_or_unreachable_api_server_delays_takeover_but_never_reverts_it() {
        for observation in [PodScheduled("kube-proxy-x".to_owned()), Unknown] {
            let phases = [(observation.clone(), 600), (Absent, 31), (observation, 600)];
            assert_eq!(simulate_phases(KubeProxy, &phases), [KubeProxy, Naru, Naru]);
        }
    }

    #[test]
    fn returning_proxy_takes_over_once_it_has_programmed_its_rules() {
        let phases = [
            (running_observation(KubeProxy, Some(false)), 600),
            (running_observation(KubeProxy, Some(true)), 1),
        ];
        assert_eq!(simulate_phases(Naru, &phases), [Naru, KubeProxy]);
        let silent = |seconds| (running_observation(Cilium, None), seconds);
        let phases = [silent(4), (Absent, 1), silent(4), silent(2)];
        assert_eq!(simulate_phases(Naru, &phases), [Naru, Naru, Naru, Cilium]);
    }

    #[test]
    fn booting_node_defers_to_another_proxy_only_if_it_is_stored_or_scheduled() {
        let boot = |stored, observation| {
            ProxySelection::at_startup(stored, false, &observation).active_proxy
        };
        let scheduled = || PodScheduled("kube-proxy-x".to_owned());
        assert_eq!(boot(None, Absent), Naru);
        assert_eq!(boot(Some(Naru), Unknown), Naru);
        assert_eq!(boot(Some(Cilium), Absent), Cilium);
        assert_eq!(boot(None, scheduled()), KubeProxy);
        assert_eq!(boot(Some(Naru), scheduled()), KubeProxy);
        assert_eq!(
            ProxySelection::at_startup(Some(Naru), true, &scheduled()).active_proxy,
            Naru
        );
    }
}
