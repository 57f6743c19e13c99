//! The state machine that decides which proxy serves cluster IPs and node ports. It does no I/O:
//! the caller supplies the observations and the time.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// The time allowed for a starting proxy to program its rules, if it does not report its first
/// sync.
const PROXY_WARM_UP_TIME: Duration = Duration::from_secs(5);
/// The interface on which kube-router's service proxy puts the cluster IPs. It outlives kube-router.
pub(super) const KUBE_ROUTER_INTERFACE: &str = "kube-dummy-if";

/// A program that serves cluster IPs and node ports. The serialized names are stored on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(clippy::enum_variant_names, reason = "kube-proxy is a name")]
pub(super) enum ServiceProxy {
    Naru,
    KubeProxy,
    /// The kube-proxy that is embedded in the k3s process.
    K3s,
    KubeRouter,
    Cilium,
    Calico,
}

impl ServiceProxy {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Naru => "naru",
            Self::KubeProxy | Self::K3s => "kube-proxy",
            Self::KubeRouter => "kube-router",
            Self::Cilium => "cilium",
            Self::Calico => "calico",
        }
    }

    /// Returns how long this service proxy may be absent before Naru takes over its Services. Meanwhile
    /// the proxy's rules keep working, but are not updated. kube-proxy needs only a short period,
    /// because during a slow upgrade its Pod still exists, so it does not count as absent.
    fn takeover_grace_period(self) -> Duration {
        match self {
            Self::Naru | Self::KubeProxy => Duration::from_secs(30),
            Self::K3s | Self::KubeRouter | Self::Cilium | Self::Calico => Duration::from_secs(120),
        }
    }
}

/// Another service proxy that was detected running on the node.
#[derive(Clone, Copy, Debug)]
pub(super) struct DetectedProxy {
    pub(super) proxy: ServiceProxy,
    /// Whether the proxy has programmed its rules. `None` if it does not report that.
    pub(super) has_programmed_rules: Option<bool>,
}

/// The result of one check for another service proxy, on the node and, if none is running, in the
/// API server.
#[derive(Clone, Debug)]
pub(super) enum OtherProxyState {
    Running(DetectedProxy),
    /// A kube-proxy Pod with this name is bound to the node, but its process is not running.
    PodScheduled(String),
    /// No proxy is running, and the API server cannot be reached to look for kube-proxy's Pod.
    Unknown,
    Absent,
}

#[derive(Debug)]
pub(super) struct ServiceProxySelection {
    pub(super) active_proxy: ServiceProxy,
    /// The time since which every check for another service proxy has suggested switching the active proxy.
    /// `None` if the latest check has not.
    proxy_switch_pending_since: Option<Instant>,
}

impl ServiceProxySelection {
    /// Chooses the active proxy when the agent starts. `stored` is the previous agent's choice, and
    /// `attached` is whether that agent's BPF programs are still in the kernel.
    pub(super) fn at_startup(
        stored: Option<ServiceProxy>,
        attached: bool,
        observation: &OtherProxyState,
    ) -> Self {
        let active_proxy = match (stored, observation) {
            // Clients depend on Naru's attached programs until the other proxy is ready.
            (Some(ServiceProxy::Naru), _) if attached => ServiceProxy::Naru,
            (_, OtherProxyState::Running(detected)) => detected.proxy,
            (None | Some(ServiceProxy::Naru), OtherProxyState::PodScheduled(_)) => {
                ServiceProxy::KubeProxy
            }
            (stored, _) => stored.unwrap_or(ServiceProxy::Naru),
        };
        Self {
            active_proxy,
            proxy_switch_pending_since: None,
        }
    }

    /// Switches between Naru and another service proxy if the latest check of the node calls for
    /// it. Returns an explanation of the current choice, for `naru status`.
    pub(super) fn update_active_proxy(
        &mut self,
        observation: &OtherProxyState,
        now: Instant,
    ) -> String {
        let pending_since = self.proxy_switch_pending_since.take().unwrap_or(now);
        let pending_for = now.duration_since(pending_since);
        match (self.active_proxy, observation) {
            (
                ServiceProxy::Naru,
                OtherProxyState::Running(DetectedProxy {
                    proxy,
                    has_programmed_rules,
                }),
            ) if !has_programmed_rules.unwrap_or(pending_for >= PROXY_WARM_UP_TIME) => {
                self.proxy_switch_pending_since = Some(pending_since);
                format!(
                    "{} is starting, and gets them once it is ready",
                    proxy.name()
                )
            }
            (active_proxy, OtherProxyState::Running(DetectedProxy { proxy, .. })) => {
                // Do not mistake k3s for a plain kube-proxy while its API server does not answer.
                if (active_proxy, *proxy) != (ServiceProxy::K3s, ServiceProxy::KubeProxy) {
                    self.active_proxy = *proxy;
                }
                match proxy {
                    ServiceProxy::KubeRouter => {
                        format!("its interface {KUBE_ROUTER_INTERFACE} is on this node")
                    }
                    _ => "it runs on this node".to_owned(),
                }
            }
            (ServiceProxy::Naru, _) => "no other service proxy runs on this node".to_owned(),
            (_, OtherProxyState::PodScheduled(pod)) => {
                format!("it does not run, but the Pod kube-system/{pod} is on this node")
            }
            // Taking over would not help: Naru's view of the Services would be as stale as the
            // proxy's rules.
            (_, OtherProxyState::Unknown) => {
                "it does not run, but the API server does not answer either".to_owned()
            }
            (active_proxy, OtherProxyState::Absent)
                if pending_for < active_proxy.takeover_grace_period() =>
            {
                self.proxy_switch_pending_since = Some(pending_since);
                let left = (active_proxy.takeover_grace_period() - pending_for).as_secs();
                format!("it does not run; Naru takes over in {left} s unless it returns")
            }
            (_, OtherProxyState::Absent) => {
                self.active_proxy = ServiceProxy::Naru;
                self.update_active_proxy(observation, now)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{OtherProxyState::*, ServiceProxy::*, *};

    fn running_observation(proxy: ServiceProxy, synced: Option<bool>) -> OtherProxyState {
        Running(DetectedProxy {
            proxy,
            has_programmed_rules: synced,
        })
    }

    /// Applies each phase's observation once per simulated second, for the phase's duration.
    /// Returns the active proxy after each phase.
    fn simulate_phases(
        active_proxy: ServiceProxy,
        phases: &[(OtherProxyState, u64)],
    ) -> Vec<ServiceProxy> {
        let mut role = ServiceProxySelection::at_startup(Some(active_proxy), true, &Absent);
        let mut now = Instant::now();
        let phases = phases.iter().map(|(observation, seconds)| {
            for _ in 0..*seconds {
                now += Duration::from_secs(1);
                role.update_active_proxy(observation, now);
            }
            role.active_proxy
        });
        phases.collect()
    }

    #[test]
    fn delay_before_naru_replaces_an_absent_kube_proxy_restarts_whenever_kube_proxy_returns() {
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
    fn scheduled_kube_proxy_pod_or_api_outage_delays_replacing_kube_proxy_but_never_undoes_it() {
        for observation in [PodScheduled("kube-proxy-x".to_owned()), Unknown] {
            let phases = [(observation.clone(), 600), (Absent, 31), (observation, 600)];
            assert_eq!(simulate_phases(KubeProxy, &phases), [KubeProxy, Naru, Naru]);
        }
    }

    #[test]
    fn returning_kube_proxy_takes_services_back_from_naru_once_it_has_programmed_its_rules() {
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
    fn at_boot_naru_defers_to_an_absent_proxy_only_if_it_was_last_active_or_its_pod_is_scheduled() {
        let boot = |stored, observation| {
            ServiceProxySelection::at_startup(stored, false, &observation).active_proxy
        };
        let scheduled = || PodScheduled("kube-proxy-x".to_owned());
        assert_eq!(boot(None, Absent), Naru);
        assert_eq!(boot(Some(Naru), Unknown), Naru);
        assert_eq!(boot(Some(Cilium), Absent), Cilium);
        assert_eq!(boot(None, scheduled()), KubeProxy);
        assert_eq!(boot(Some(Naru), scheduled()), KubeProxy);
        assert_eq!(
            ServiceProxySelection::at_startup(Some(Naru), true, &scheduled()).active_proxy,
            Naru
        );
    }
}
