//! Compares the ports on which this host's programs listen with the frontends of a plain configuration.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    io,
    net::SocketAddr,
    time::{Duration, Instant},
};

use lb_common::Protocol;
use lb_group::findings::{Finding, FindingId};
use lb_model::{DesiredState, Frontend};
use lb_node::net::list_listeners;

const REPORT_PERIOD: Duration = Duration::from_secs(300);

#[derive(Default)]
pub(super) struct HostPorts {
    findings: Vec<Finding>,
    /// The time of the last drop at each port of a VIP on which a program of the host listens.
    dropped_at: BTreeMap<Frontend, Instant>,
}

/// The host's listeners, of which each protocol's are read when they are first needed.
#[derive(Default)]
struct Listeners(BTreeMap<Protocol, Vec<SocketAddr>>);

impl Listeners {
    /// Returns the listeners on the port of `frontend` that may get clients of its family.
    fn list_at(&mut self, frontend: Frontend) -> io::Result<impl Iterator<Item = SocketAddr>> {
        let all = match self.0.entry(frontend.protocol) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(list_listeners(frontend.protocol)?),
        };
        Ok(all.iter().copied().filter(move |listener| {
            let may_be_dual_stack = listener.is_ipv6() && listener.ip().is_unspecified();
            listener.port() == frontend.addr.port()
                && (listener.is_ipv4() == frontend.addr.is_ipv4() || may_be_dual_stack)
        }))
    }
}

impl HostPorts {
    /// `dropped` is a port of a VIP at which a client has just been dropped.
    pub(super) fn poll(&mut self, applied: &DesiredState, dropped: Option<Frontend>) {
        self.findings.clear();
        self.dropped_at
            .retain(|_, time| time.elapsed() < REPORT_PERIOD);
        if let Err(error) = self.compare_with_listeners(applied, dropped) {
            // The programs find the listeners without the modules of sock_diag.
            tracing::debug!("listing the host's listeners: {error}");
        }
        for frontend in self.dropped_at.keys() {
            let ip = frontend.addr.ip();
            if !applied.floating_ips().any(|floating| floating == ip) {
                let cause = format!(
                    "clients of {frontend} get no answer: a program of this host listens on that port, but a virtual IP has only the ports of its services"
                );
                self.findings
                    .push(Finding::new(FindingId::HostPortDropped, ip, cause));
            }
        }
    }

    fn compare_with_listeners(
        &mut self,
        applied: &DesiredState,
        dropped: Option<Frontend>,
    ) -> io::Result<()> {
        let mut listeners = Listeners::default();
        for (name, service) in applied.services.iter() {
            for wildcard in service.list_wildcards() {
                // No client from outside reaches a loopback address, such as that of systemd-resolved.
                if let Some(listener) = listeners
                    .list_at(wildcard)?
                    .find(|listener| !listener.ip().is_loopback())
                {
                    let cause = format!(
                        "a program of this host listens on {listener}, so {name} gets no clients there"
                    );
                    self.findings
                        .push(Finding::new(FindingId::PortInUse, name, cause));
                }
            }
        }
        if let Some(frontend) = dropped
            && listeners
                .list_at(frontend)?
                .any(|listener| listener.ip().is_unspecified() || listener == frontend.addr)
        {
            self.dropped_at.insert(frontend, Instant::now());
        }
        Ok(())
    }

    pub(super) fn list_findings(&self) -> impl Iterator<Item = Finding> {
        self.findings.iter().cloned()
    }
}
