//! Finds the containers that the host's firewall keeps from a frontend, and the commands that admit them.

use std::{
    collections::BTreeMap,
    io,
    net::IpAddr,
    time::{Duration, Instant},
};

use ipnet::IpNet;
use lb_common::{Protocol, firewall::RefusedContainer};
use lb_findings::{Finding, FindingId};
use lb_linux::net::nftables::{FilterTracer, TracedPacket};
use lb_model::Frontend;

use super::{bypassed::ForwardedFrontend, paths::Host};
use crate::forwarding::firewall::FirewallQuestions;

/// The time for which a refusal is reported, unless the rules admit the container sooner.
const REPORTING_TIME: Duration = Duration::from_mins(10);
/// The time for which a refusal is blamed on a rule that drops only some packets, as by a set of ipset.
const SUSPICION_TIME: Duration = Duration::from_secs(30);
const MAX_REFUSALS: usize = 64;

/// A container, or all those of a network, as a client of the host.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Container {
    /// The index of its bridge or veth.
    pub(super) ifindex: u32,
    pub(super) addresses: IpNet,
    /// The network to which a command opens the frontend, because a container's address changes with each start.
    pub(super) network: IpNet,
}

/// A container's attempt that the kernel program has reported.
#[derive(PartialEq)]
pub(super) struct Refusal {
    pub(super) container: Container,
    pub(super) destination: Frontend,
    pub(super) is_recent: bool,
}

/// The time of the last refusal of each container at each destination.
#[derive(Default)]
pub(super) struct RefusedContainers(BTreeMap<(u32, IpAddr, Frontend), Instant>);

impl RefusedContainers {
    pub(super) fn record_sample(&mut self, sample: Option<RefusedContainer>, now: Instant) {
        self.0
            .retain(|_, refused_at| now < *refused_at + REPORTING_TIME);
        if let Some(RefusedContainer { ifindex, tuple }) = sample
            && let Some(protocol) = Protocol::from_number(tuple.protocol)
        {
            let destination =
                Frontend::new((tuple.dst.to_ip(), tuple.dst_port.get()).into(), protocol);
            self.0
                .insert((ifindex as u32, tuple.src.to_ip(), destination), now);
        }
        let oldest = self.0.iter().min_by_key(|(_, refused_at)| **refused_at);
        if let Some((&key, _)) = oldest.filter(|_| self.0.len() > MAX_REFUSALS) {
            self.0.remove(&key);
        }
    }

    pub(super) fn list_refusals(&self, firewall: &FirewallQuestions, now: Instant) -> Vec<Refusal> {
        let refusals = self
            .0
            .iter()
            .map(|(&(ifindex, client, destination), &refused_at)| Refusal {
                container: Container {
                    ifindex,
                    addresses: client.into(),
                    network: firewall
                        .find_subnet(ifindex, client)
                        .unwrap_or(client.into()),
                },
                destination,
                is_recent: now < refused_at + SUSPICION_TIME,
            });
        refusals.collect()
    }
}

impl Refusal {
    pub(super) fn is_at(&self, frontend: &Frontend) -> bool {
        let (destination, first_port) = (self.destination, frontend.addr.port());
        (destination.addr.ip(), destination.protocol) == (frontend.addr.ip(), frontend.protocol)
            && (first_port..=frontend.last_port.unwrap_or(first_port))
                .contains(&destination.addr.port())
    }
}

impl Container {
    /// Returns a finding if a rule keeps the container from the frontend. If it `was_just_refused`, a rule that may do so
    /// is enough.
    pub(super) fn report_refusal(
        &self,
        forwarded: &ForwardedFrontend,
        was_just_refused: bool,
        host: &Host,
        tracer: &mut FilterTracer,
    ) -> io::Result<Option<Finding>> {
        let frontend = &forwarded.frontend;
        let packet = host.build_packet_to_listener(self.ifindex, self.addresses, frontend);
        let trace = tracer.trace_packet(&packet)?;
        let Some(rule) = trace
            .certain_drop
            .or(trace.possible_drop.filter(|_| was_just_refused))
        else {
            return Ok(None);
        };
        let (interface, service) = (
            host.name_interface(self.ifindex).name,
            forwarded.service.label(),
        );
        let client = match self.addresses.prefix_len() == self.addresses.max_prefix_len() {
            true => format!("the container {}", self.addresses.addr()),
            false => "the containers".to_owned(),
        };
        let cause = format!("{rule} keeps {client} on {interface} from {frontend} ({service})");
        let finding = Finding::new(
            FindingId::ContainerRefused,
            format!("{frontend} on {interface}"),
            cause,
        );
        let packet = TracedPacket {
            sources: self.network,
            ..packet
        };
        Ok(Some(
            match rule.suggest_accept_command(&packet, frontend.last_port) {
                Some(command) => finding.with_remedy(format!(
                    "if containers need that frontend, admit them, as with `{command}`"
                )),
                None => finding,
            },
        ))
    }
}
