//! Compares the ports on which this host's programs listen with the frontends and backends of a plain
//! configuration.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::{Duration, Instant},
};

use lb_common::{Family, Protocol};
use lb_findings::{Finding, FindingId};
use lb_linux::net::{Listener, list_listeners};
use lb_model::{DesiredState, Frontend, NodeFacts, ServiceName};

const REPORT_PERIOD: Duration = Duration::from_secs(300);

#[derive(Default)]
pub(crate) struct HostPorts {
    findings: Vec<Finding>,
    /// The time of the last drop at each port of a VIP on which a program of the host listens.
    dropped_at: BTreeMap<Frontend, Instant>,
}

/// The host's listeners, of which each protocol's are read when they are first needed.
#[derive(Default)]
struct Listeners(BTreeMap<Protocol, Vec<Listener>>);

impl Listeners {
    /// Returns the listeners on the port of `frontend` that get clients of its family.
    fn list_at(&mut self, frontend: Frontend) -> io::Result<impl Iterator<Item = Listener>> {
        let all = match self.0.entry(frontend.protocol) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(list_listeners(frontend.protocol)?),
        };
        Ok(all.iter().copied().filter(move |listener| {
            listener.addr.port() == frontend.addr.port()
                && listener.addr.is_ipv4() == frontend.addr.is_ipv4()
        }))
    }

    /// Returns the listener that gets the clients of `frontend`, if there is one.
    fn find_for(&mut self, frontend: Frontend) -> io::Result<Option<SocketAddr>> {
        let mut listeners = self.list_at(frontend)?;
        Ok(listeners
            .find(|listener| listener.receives(frontend.addr))
            .map(|listener| listener.addr))
    }

    /// Returns the listener on the other family's localhost, if there is none at `server` itself.
    fn find_only_in_other_family(&mut self, server: Frontend) -> io::Result<Option<SocketAddr>> {
        let other: IpAddr = match server.addr {
            SocketAddr::V4(_) => Ipv6Addr::LOCALHOST.into(),
            SocketAddr::V6(_) => Ipv4Addr::LOCALHOST.into(),
        };
        match self.find_for(server)? {
            Some(_) => Ok(None),
            None => self.find_for(server.ports().to_frontend_at(other)),
        }
    }
}

/// Replaces the remedy of each finding whose backend on localhost fails because its server listens only in the
/// other family.
pub(crate) fn advise_on_servers_in_other_family(
    findings: Vec<Finding>,
    applied: &DesiredState,
) -> Vec<Finding> {
    let mut listeners = Listeners::default();
    let mut find_remedy = |finding: &Finding| {
        let backends = finding.failed_backends().iter();
        backends.filter(|server| server.ip().is_loopback()).find_map(|&server| {
            let service = applied.services.get(&ServiceName(finding.subject()?.to_owned()))?;
            let found = listeners.find_only_in_other_family(Frontend::new(server, service.protocol()?));
            let listener = found.inspect_err(|error| tracing::debug!("listing the host's listeners: {error}")).ok()??;
            let family = Family::of(server.ip());
            Some(format!("the server listens only on {listener}, so bind it to {server} too: an {family} frontend reaches only {family} backends"))
        })
    };
    let findings = findings
        .into_iter()
        .map(|finding| match find_remedy(&finding) {
            Some(remedy) => finding.with_remedy(remedy),
            None => finding,
        });
    findings.collect()
}

fn report_listener(
    service: &ServiceName,
    Listener { addr, uid }: Listener,
    is_guarded: bool,
) -> Finding {
    let label = service.label();
    if !is_guarded {
        let cause =
            format!("a program of this host listens on {addr}, so {label} gets no clients there");
        return Finding::new(FindingId::PortInUse, service, cause);
    }
    let cause = format!(
        "a program of the user {uid} listens on {addr}, but {label} keeps its clients: that is no system account"
    );
    Finding::new(FindingId::PortInUse, service, cause)
        .with_remedy("give that program or the service another port")
}

impl HostPorts {
    /// `dropped` is a port of a VIP at which a client has just been dropped.
    pub(crate) fn poll(
        &mut self,
        applied: &DesiredState,
        facts: Option<&NodeFacts>,
        dropped: Option<Frontend>,
    ) {
        self.findings.clear();
        self.dropped_at
            .retain(|_, time| time.elapsed() < REPORT_PERIOD);
        if let Err(error) = self.compare_with_listeners(applied, facts, dropped) {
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
        facts: Option<&NodeFacts>,
        dropped: Option<Frontend>,
    ) -> io::Result<()> {
        let guarded = Vec::from_iter(
            facts
                .iter()
                .flat_map(|facts| &facts.guarded_wildcard_frontends),
        );
        let mut listeners = Listeners::default();
        for (name, service) in applied.services.iter() {
            for wildcard in service.list_wildcards() {
                // No client from outside reaches a loopback address, such as that of systemd-resolved.
                if let Some(listener) = listeners
                    .list_at(wildcard)?
                    .find(|listener| !listener.addr.ip().is_loopback())
                {
                    let is_guarded = guarded.iter().any(|frontend| {
                        frontend.protocol == wildcard.protocol && listener.receives(frontend.addr)
                    });
                    self.findings
                        .push(report_listener(name, listener, is_guarded));
                }
            }
        }
        if let Some(frontend) = dropped
            && listeners.find_for(frontend)?.is_some()
        {
            self.dropped_at.insert(frontend, Instant::now());
        }
        Ok(())
    }

    pub(crate) fn list_findings(&self) -> impl Iterator<Item = Finding> {
        self.findings.iter().cloned()
    }
}
