//! Checks that the datapath works for each VIP by a dry run: test packets go through the loaded
//! BPF program, and are not sent.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use lb_common::{Family, Verdict, verdict::PacketAction};
use lb_datapath::{Datapath, DryRunResult, TestPacket};
use lb_model::{DesiredState, Frontend, Service};

use crate::{host::links::HostInterfaces, state::apply::AppliedState};

/// Number of consecutive failed runs of a VIP's test packets after which this node stops announcing
/// the VIP. A brief problem with a single backend must not move the VIP.
const MAX_CONSECUTIVE_FAILURES: u8 = 3;
/// Maximum number of VIPs that are rechecked on each tick.
const VIPS_CHECKED_PER_TICK: usize = 64;

/// The results of dry-running the BPF program on test packets for each VIP.
#[derive(Debug, Default)]
pub(crate) struct VipDryRunChecks {
    results_by_vip: BTreeMap<IpAddr, VipDryRunStatus>,
    /// The last VIP of the previous batch, after which the round-robin recheck continues.
    last_checked_vip: Option<IpAddr>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct VipDryRunStatus {
    is_vip_working: bool,
    /// The number of times that the VIP's test packets have not been forwarded since the last
    /// success.
    consecutive_failures: u8,
    /// The reason why the BPF program did not forward the VIP's last test packets, if it did not.
    failure_reason: Option<String>,
}

/// The addresses of a test packet, and its expected path.
#[derive(Clone, Copy)]
struct PlannedTest {
    frontend: Frontend,
    client: SocketAddr,
    /// Whether the packet must pass to the host's stack, instead of being forwarded to a backend.
    is_left_to_proxy: bool,
    /// Whether the source ranges shut this family. They do so on every node, so the VIP need not move.
    admits_no_client: bool,
}

/// Builds test packets for VIPs and runs them through the BPF program, without sending
/// them.
pub(crate) struct TestPacketRunner<'a> {
    /// The desired state after Services have been assigned their addresses. `None` until a valid
    /// configuration has been loaded.
    desired_with_addresses: Option<&'a DesiredState>,
    datapath: &'a mut Datapath,
    /// The index and MAC address of each working client-facing interface.
    client_interfaces: Vec<(u32, [u8; 6])>,
    /// The reason why packets do not reach Naru's programs on a client-facing interface, if there is
    /// such an interface. Test packets are not run for it.
    bpf_hook_failure_reason: Option<String>,
}

impl VipDryRunChecks {
    /// Returns whether the BPF program has forwarded a test packet for the VIP, and has not failed
    /// to do so repeatedly since.
    pub(crate) fn is_vip_working(&self, ip: IpAddr) -> bool {
        self.results_by_vip
            .get(&ip)
            .is_some_and(|status| status.is_vip_working)
    }

    /// Returns the reason why the BPF program does not forward test packets for the VIP, or `None`
    /// if the VIP counts as working.
    pub(crate) fn failure_reason(&self, ip: IpAddr) -> Option<&str> {
        let status = self
            .results_by_vip
            .get(&ip)
            .filter(|status| !status.is_vip_working)?;
        status.failure_reason.as_deref()
    }

    /// Runs test packets through the BPF program for the `announceable` VIPs that are new or
    /// failing. Discards the results of all VIPs that are no longer in that set.
    pub(crate) fn check_new_and_failing_vips(
        &mut self,
        announceable: &BTreeSet<IpAddr>,
        runner: &mut TestPacketRunner<'_>,
    ) {
        self.results_by_vip
            .retain(|ip, _| announceable.contains(ip));
        let unverified = announceable.iter().filter(|ip| !self.is_vip_working(**ip));
        let unverified = unverified.copied().collect();
        self.check_vips(unverified, runner);
    }

    /// Rechecks the next batch of VIPs in round-robin order. Returns whether any VIP changed
    /// between working and failing.
    pub(crate) fn recheck_next_batch_of_vips(&mut self, runner: &mut TestPacketRunner<'_>) -> bool {
        let after = self.last_checked_vip;
        let later = self.results_by_vip.keys().filter(|ip| Some(**ip) > after);
        let earlier = self.results_by_vip.keys().filter(|ip| Some(**ip) <= after);
        let batch: Vec<IpAddr> = later
            .chain(earlier)
            .copied()
            .take(VIPS_CHECKED_PER_TICK)
            .collect();
        let working = |checks: &Self| -> Vec<bool> {
            let statuses = checks.results_by_vip.values();
            statuses.map(|status| status.is_vip_working).collect()
        };
        let before = working(self);
        self.last_checked_vip = batch.last().copied().or(after);
        self.check_vips(batch, runner);
        working(self) != before
    }

    /// Runs test packets for each of these VIPs through the BPF program, and records the results.
    fn check_vips(&mut self, addresses: Vec<IpAddr>, runner: &mut TestPacketRunner<'_>) {
        if addresses.is_empty() {
            return;
        }
        let mut packets = runner.build_test_packets(&addresses);
        for ip in addresses {
            let packets = packets
                .as_mut()
                .map(|packets_by_vip| packets_by_vip.remove(&ip).unwrap_or_default());
            // Without a valid source, the VIP was left by the previous agent, which has already
            // checked it.
            let result = packets.map_or(Ok(()), |packets| runner.run_test_packets(&packets));
            self.record_result(ip, result);
        }
    }

    fn record_result(&mut self, ip: IpAddr, result: Result<(), String>) {
        let status = self.results_by_vip.entry(ip).or_default();
        let Err(reason) = result else {
            *status = VipDryRunStatus {
                is_vip_working: true,
                ..VipDryRunStatus::default()
            };
            return;
        };
        let was_working = status.is_vip_working;
        status.consecutive_failures = status.consecutive_failures.saturating_add(1);
        status.is_vip_working &= status.consecutive_failures < MAX_CONSECUTIVE_FAILURES;
        if !status.is_vip_working
            && (was_working || status.failure_reason.as_ref() != Some(&reason))
        {
            tracing::warn!("{ip} is not announced by this node: {reason}");
        }
        status.failure_reason = Some(reason);
    }
}

impl<'a> TestPacketRunner<'a> {
    pub(crate) fn new(
        desired_with_addresses: Option<&'a DesiredState>,
        datapath: &'a mut Datapath,
        links: &HostInterfaces,
        applied: &AppliedState,
    ) -> Self {
        let devices = &applied.bpf_map_contents.devices;
        let attached = links.client_facing_interfaces();
        let bpf_hook_failure_reason = attached
            .iter()
            .find_map(|index| links.hook_faults.get(index));
        let attached = attached
            .into_iter()
            .filter(|index| !links.hook_faults.contains_key(index));
        let interfaces = attached.filter_map(|index| Some((index, devices.get(&index)?.mac)));
        Self {
            desired_with_addresses,
            datapath,
            client_interfaces: interfaces.collect(),
            bpf_hook_failure_reason: bpf_hook_failure_reason.map(ToString::to_string),
        }
    }

    /// Returns the test packets for each of these VIPs: one destination per service on the VIP,
    /// with a client address that the service allows. `None` until a valid configuration has been
    /// loaded.
    fn build_test_packets(
        &self,
        addresses: &[IpAddr],
    ) -> Option<BTreeMap<IpAddr, Vec<PlannedTest>>> {
        let vips: BTreeSet<&IpAddr> = addresses.iter().collect();
        let mut packets: BTreeMap<IpAddr, Vec<_>> = BTreeMap::new();
        let services = &self.desired_with_addresses?.services;
        let frontends = services.values().flat_map(|service| &service.frontends);
        let frontends = LazyCell::new(|| frontends.collect::<BTreeSet<_>>());
        for service in services.values() {
            let mut previous_ip = None;
            for frontend in &service.frontends {
                let ip = frontend.addr.ip();
                // One port per VIP and service is enough.
                if vips.contains(&ip) && previous_ip.replace(ip) != Some(ip) {
                    // A single port inside a range belongs to another service.
                    let ports = frontend.ports().numbers();
                    let mut destinations =
                        ports.map(|port| Frontend::new((ip, port).into(), frontend.protocol));
                    let destination =
                        destinations.find(|port| port == frontend || !frontends.contains(port));
                    let packet = PlannedTest {
                        frontend: destination.unwrap_or(*frontend),
                        client: select_test_client_address(service, ip),
                        is_left_to_proxy: service.is_announced_only,
                        admits_no_client: service.shuts_family_of(ip),
                    };
                    packets.entry(ip).or_default().push(packet);
                }
            }
        }
        Some(packets)
    }

    /// Succeeds if any of these packets is forwarded to a backend from any client-facing interface.
    /// Otherwise returns the reason for the last failure.
    fn run_test_packets(&mut self, packets: &[PlannedTest]) -> Result<(), String> {
        let mut reason = self.bpf_hook_failure_reason.clone().unwrap_or_else(|| {
            "no service has it, or Naru is attached to no interface with clients".to_owned()
        });
        for &PlannedTest {
            frontend,
            client,
            is_left_to_proxy,
            admits_no_client,
        } in packets
        {
            for &(ifindex, mac) in &self.client_interfaces {
                let test_packet = TestPacket {
                    client,
                    frontend: frontend.addr,
                    protocol: frontend.protocol,
                    ifindex,
                    ingress_mac: mac,
                };
                match self.datapath.dry_run_packet(&test_packet) {
                    Ok(explanation)
                        if has_found_way_to_backend(&explanation)
                            || is_left_to_proxy && explanation.verdict == Verdict::HostPort
                            || admits_no_client && explanation.verdict == Verdict::SourceDenied
                            || self.is_reported_as_finding(&test_packet, explanation.verdict) =>
                    {
                        return Ok(());
                    }
                    Ok(explanation) => {
                        let verdict = explanation.verdict;
                        reason = format!(
                            "a packet to {frontend} gets the verdict {verdict}: {}",
                            verdict.text()
                        );
                    }
                    Err(error) => reason = error.to_string(),
                }
            }
        }
        Err(reason)
    }

    /// Returns whether a verdict comes from a routing rule on an interface without forwarding. All nodes may have that
    /// rule, so it leaves the VIP where it is, and the finding `forwarding-off` gives the remedy.
    fn is_reported_as_finding(&self, packet: &TestPacket, verdict: Verdict) -> bool {
        let family = Family::of(packet.frontend.ip());
        verdict == Verdict::ForwardingOff
            && self
                .datapath
                .services
                .has_own_routing(packet.ifindex, family)
    }
}

/// Returns whether a test packet gets a backend, and a route if it needs one. A failure after that concerns a single
/// next hop. It may only be unresolved, because a dry run sends no ARP request.
fn has_found_way_to_backend(result: &DryRunResult) -> bool {
    let has_route = result.tuple_after_nat.is_some();
    result.backend.is_some() && (has_route || result.verdict.fate() == PacketAction::Forward)
}

/// Returns a client address for a test packet: one from the service's source ranges, or else one
/// from the documentation ranges (RFC 5737, RFC 3849), which no real neighbour uses.
fn select_test_client_address(service: &Service, vip: IpAddr) -> SocketAddr {
    let has_vip_family = |range: &&ipnet::IpNet| Family::of(range.addr()) == Family::of(vip);
    let allowed_range = service.source_ranges.iter().find(has_vip_family);
    let ip = match (allowed_range, vip) {
        (Some(net), _) => net.hosts().next().unwrap_or(net.addr()),
        (None, IpAddr::V4(_)) => Ipv4Addr::new(192, 0, 2, 1).into(),
        (None, IpAddr::V6(_)) => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into(),
    };
    // Port 9 is the discard service.
    SocketAddr::new(ip, 9)
}
