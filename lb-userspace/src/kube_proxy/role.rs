//! Decides who serves cluster IPs and node ports. Pure: the caller supplies observations and time.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// Time for a proxy that does not report its first sync to write its rules.
const WARM_UP: Duration = Duration::from_secs(5);

/// A program that serves cluster IPs and node ports. The serialized names are stored on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(clippy::enum_variant_names, reason = "kube-proxy is a name")]
pub(super) enum Proxy {
    Naru,
    KubeProxy,
    /// kube-proxy inside the k3s process.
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
    /// in that time, but miss changes. kube-proxy's Pod covers a slow upgrade, so its time is short.
    fn grace(self) -> Duration {
        match self {
            Self::Naru | Self::KubeProxy => Duration::from_secs(30),
            Self::K3s | Self::KubeRouter | Self::Cilium | Self::Calico => Duration::from_secs(120),
        }
    }
}

/// Another proxy that runs on the node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sighting {
    pub(super) proxy: Proxy,
    /// Whether it has written its rules, if it reports that.
    pub(super) synced: Option<bool>,
}

/// The result of one look at the node and, if no proxy runs, at the API server.
#[derive(Clone, Debug)]
pub(super) enum Observation {
    Running(Sighting),
    /// A kube-proxy Pod of this name is bound to the node, but kube-proxy does not run.
    Scheduled(String),
    /// No proxy runs, and the API server does not answer.
    Unknown,
    Absent,
}

#[derive(Debug)]
pub(super) struct Role {
    pub(super) holder: Proxy,
    /// Start of the observations that argue for a change of the holder.
    contested_since: Option<Instant>,
}

impl Role {
    /// Chooses the holder at the agent's start. `stored` is the last agent's choice, and `attached`
    /// says whether its programs are still in the kernel.
    pub(super) fn initial(stored: Option<Proxy>, attached: bool, seen: &Observation) -> Self {
        let holder = match (stored, seen) {
            // Clients depend on the programs until the other proxy is ready.
            (Some(Proxy::Naru), _) if attached => Proxy::Naru,
            (_, Observation::Running(sighting)) => sighting.proxy,
            (None | Some(Proxy::Naru), Observation::Scheduled(_)) => Proxy::KubeProxy,
            (stored, _) => stored.unwrap_or(Proxy::Naru),
        };
        Self {
            holder,
            contested_since: None,
        }
    }

    /// Applies an observation. Returns the reason for the resulting state, for `naru status`.
    pub(super) fn observe(&mut self, seen: &Observation, now: Instant) -> String {
        let contested_since = self.contested_since.take().unwrap_or(now);
        let contested_for = now.duration_since(contested_since);
        match (self.holder, seen) {
            (Proxy::Naru, Observation::Running(Sighting { proxy, synced }))
                if !synced.unwrap_or(contested_for >= WARM_UP) =>
            {
                self.contested_since = Some(contested_since);
                format!(
                    "{} is starting, and gets them once it is ready",
                    proxy.name()
                )
            }
            (holder, Observation::Running(Sighting { proxy, .. })) => {
                // The k3s process is recognized a moment after its ports.
                if (holder, *proxy) != (Proxy::K3s, Proxy::KubeProxy) {
                    self.holder = *proxy;
                }
                "it runs on this node".to_owned()
            }
            (Proxy::Naru, _) => "no other service proxy runs on this node".to_owned(),
            (_, Observation::Scheduled(pod)) => {
                format!("it does not run, but the Pod kube-system/{pod} is on this node")
            }
            // Naru's view of the Services would be as stale as the proxy's rules.
            (_, Observation::Unknown) => {
                "it does not run, but the API server does not answer either".to_owned()
            }
            (holder, Observation::Absent) if contested_for < holder.grace() => {
                self.contested_since = Some(contested_since);
                let left = (holder.grace() - contested_for).as_secs();
                format!("it does not run; Naru takes over in {left} s unless it returns")
            }
            (_, Observation::Absent) => {
                self.holder = Proxy::Naru;
                self.observe(seen, now)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Observation::*, Proxy::*, *};

    fn running(proxy: Proxy, synced: Option<bool>) -> Observation {
        Running(Sighting { proxy, synced })
    }

    /// Observes each phase once a second. Returns the holder after each phase.
    fn play(holder: Proxy, phases: &[(Observation, u64)]) -> Vec<Proxy> {
        let mut role = Role::initial(Some(holder), true, &Absent);
        let mut now = Instant::now();
        let phases = phases.iter().map(|(seen, seconds)| {
            for _ in 0..*seconds {
                now += Duration::from_secs(1);
                role.observe(seen, now);
            }
            role.holder
        });
        phases.collect()
    }

    #[test]
    fn restarts_do_not_add_up_to_a_removal() {
        let back = (running(KubeProxy, None), 1);
        let phases = [(Absent, 29), back, (Absent, 29), (Absent, 2)];
        let expected = [KubeProxy, KubeProxy, KubeProxy, Naru];
        assert_eq!(play(KubeProxy, &phases), expected);
        assert_eq!(play(K3s, &[(Absent, 119), (Absent, 2)]), [K3s, Naru]);
    }

    #[test]
    fn a_pod_or_a_silent_api_server_postpones_the_take_over_but_never_reverts_it() {
        for seen in [Scheduled("kube-proxy-x".to_owned()), Unknown] {
            let phases = [(seen.clone(), 600), (Absent, 31), (seen, 600)];
            assert_eq!(play(KubeProxy, &phases), [KubeProxy, Naru, Naru]);
        }
    }

    #[test]
    fn a_returning_proxy_gets_the_services_once_it_has_rules() {
        let phases = [
            (running(KubeProxy, Some(false)), 600),
            (running(KubeProxy, Some(true)), 1),
        ];
        assert_eq!(play(Naru, &phases), [Naru, KubeProxy]);
        let silent = |seconds| (running(Cilium, None), seconds);
        let phases = [silent(4), (Absent, 1), silent(4), silent(2)];
        assert_eq!(play(Naru, &phases), [Naru, Naru, Naru, Cilium]);
    }

    #[test]
    fn a_booting_node_waits_only_for_a_proxy_that_is_expected() {
        let boot = |stored, seen| Role::initial(stored, false, &seen).holder;
        let scheduled = || Scheduled("kube-proxy-x".to_owned());
        assert_eq!(boot(None, Absent), Naru);
        assert_eq!(boot(Some(Naru), Unknown), Naru);
        assert_eq!(boot(Some(Cilium), Absent), Cilium);
        assert_eq!(boot(None, scheduled()), KubeProxy);
        assert_eq!(boot(Some(Naru), scheduled()), KubeProxy);
        assert_eq!(Role::initial(Some(Naru), true, &scheduled()).holder, Naru);
    }
}
