//! The node under test: a datapath filled by `compile`, and assertions on single packets.

use std::{
    cell::Cell,
    collections::BTreeMap,
    env,
    net::SocketAddr,
    panic::resume_unwind,
    path::Path,
    sync::{Arc, PoisonError},
    thread,
    time::Duration,
};

use aya::maps::{Array, HashMap};
use lb_common::{
    Algorithm, DirectToPodConnection, Hook, Protocol, Tuple, Verdict, config::DEFAULT_SNAT_PORTS,
    maglev,
};
use lb_compile::{compile, flow_failures::FlowFailures};
use lb_datapath::{DatapathError, FlowGcResult, MapWriteCounts, Options, RemovedBackendPolicy};
use lb_model::{
    DesiredState, Endpoint, EndpointCondition, Frontend, NodeFacts, Service, ServiceName, Snat,
};
use naru_tests::ip;
use nix::sched::{CloneFlags, unshare};

pub(crate) use crate::common::{node::ifindex_of, program::HookAction};
use crate::{
    COVERED_VERDICTS,
    common::{
        node,
        program::{START_TIME, describe_frame_difference},
        variant::test_run_accepts,
    },
    fixtures::{FAMILIES, V4, V6},
    frames::{CLIENT_MAC, NODE_MAC, Packet, REMOTE_MAC, ToFrameBytes, parse_addr, src_and_dst},
    pool::{self, PooledDatapath},
    variants::{TestRun, first_hook},
    verdict_counters::VerdictSnapshot,
};

/// The unit of flow timeouts.
pub(crate) const TICK: Duration = Duration::from_nanos(1 << 30);

/// Creates the interfaces and routes of the test network shown in the crate documentation.
pub(crate) fn build_network() {
    node::create_interfaces();
    ip("route add 10.244.2.0/24 via 192.168.56.102");
    // Routes to the network of the off-link node nuc04.
    ip("route add 10.20.0.0/24 via 192.168.56.2");
    ip("route add fd00:20::/64 via fd00::2");
}

/// Runs a test that modifies the network in a private copy of the shared network namespace.
pub(crate) fn run_in_own_netns(test: impl FnOnce() + Send) {
    let run = TestRun::current();
    thread::scope(|scope| {
        let worker = scope.spawn(|| {
            run.enter();
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            build_network();
            test();
        });
        worker.join().unwrap_or_else(|panic| resume_unwind(panic));
    });
}

/// Returns a round-robin service. A backend address with the suffix `!` is draining, and one with
/// the suffix `?` is unhealthy.
pub(crate) fn rr_service(frontends: &[&str], backends: &[&str]) -> Service {
    let endpoint = |text: &&str| {
        let endpoint = Endpoint {
            weight: 1,
            condition: match text.as_bytes().last() {
                Some(b'!') => EndpointCondition::Draining,
                Some(b'?') => EndpointCondition::Unhealthy,
                _ => EndpointCondition::Ready,
            },
            node: None,
            name: None,
            hints: None,
        };
        let addr: SocketAddr = text.trim_end_matches(['!', '?']).parse().unwrap();
        (addr, endpoint)
    };
    Service {
        frontends: frontends.iter().map(|text| parse_frontend(text)).collect(),
        algorithm: Algorithm::RoundRobin,
        maglev_slots: maglev::DEFAULT_SLOTS,
        endpoints: backends.iter().map(endpoint).collect(),
        ..Service::default()
    }
}

pub(crate) fn parse_frontend(text: &str) -> Frontend {
    let (addr, protocol) = match text.split_once('/') {
        Some((addr, "udp")) => (addr, Protocol::Udp),
        Some((addr, "sctp")) => (addr, Protocol::Sctp),
        _ => (text, Protocol::Tcp),
    };
    let (addr, last_port) = match addr.split_once('-') {
        Some((addr, last)) => (addr, Some(last.parse().unwrap())),
        None => (addr, None),
    };
    Frontend {
        addr: addr.parse().unwrap(),
        protocol,
        last_port,
    }
}

/// Returns the action that `hook` must take for `verdict`. This table duplicates the mapping in
/// `lb-common` on purpose, so that a mistake there fails a test.
fn expected_action(hook: Hook, verdict: Verdict) -> HookAction {
    use Verdict::*;
    match verdict {
        NotOurs | NotIp | Unparsed | Truncated | BadHeader | BadLength | OtherHost | HostPort
        | TtlExpired | LeftToTc | ClaimExpired => HookAction::Pass,
        ForwardLocal | ReplyLocal | ErrorLocal => HookAction::Pass,
        // At TC egress the packet is already leaving the node.
        ErrorReply if hook == Hook::TcEgress => HookAction::Pass,
        ForwardNat | ForwardDsr | Returned | ReplyNat | ErrorNat | ErrorDsr | ErrorReply
        | RefusedReset | RefusedUnreachable | EchoReply | ArpAnswered | NdpAnswered | TooBig => {
            match hook {
                Hook::Xdp => HookAction::Tx,
                _ => HookAction::Redirect,
            }
        }
        _ => HookAction::Drop,
    }
}

#[track_caller]
pub(crate) fn assert_same_frame(actual: &[u8], expected: &dyn ToFrameBytes) {
    let expected = expected.to_bytes();
    assert!(
        actual == expected,
        "{}",
        describe_frame_difference(&expected, actual)
    );
}

/// A node under test: a loaded datapath with fresh maps, and the inputs that configure it.
pub(crate) struct TestNode {
    pub(crate) datapath: PooledDatapath,
    desired: DesiredState,
    node_facts: NodeFacts,
    pub(crate) ingress_ifindex: u32,
    run: Arc<TestRun>,
    /// The position of this node among those that the test has created, or `None` if its outputs are
    /// not compared between variants.
    number: Option<u32>,
    /// The time of the simulated clock.
    now: Cell<Duration>,
}

impl TestNode {
    pub(crate) fn new(services: &[Service]) -> Self {
        Self::with_max_flows(services, pool::DEFAULT_MAX_FLOWS)
    }

    /// Creates a node with `--gone-flows leave`: connections keep using removed backends.
    pub(crate) fn with_gone_flows_leave(services: &[Service]) -> Self {
        Self::with_options(services, |options| {
            options.removed_backend_policy = RemovedBackendPolicy::Leave;
        })
    }

    /// Creates a node whose flow tables are sized for `max_flows` flows.
    pub(crate) fn with_max_flows(services: &[Service], max_flows: u32) -> Self {
        Self::with_options(services, |options| options.max_flows = max_flows)
    }

    /// Creates a node with this `--half-open-limit`. All other nodes have no SYN flood defence.
    pub(crate) fn with_half_open_limit(services: &[Service], limit: u32) -> Self {
        Self::with_options(services, |options| {
            options.max_half_open_flow_growth_per_tick = limit;
        })
    }

    /// Creates a node that uses `source` for IPv4 SNAT on the uplink.
    pub(crate) fn with_snat(services: &[Service], source: Snat) -> Self {
        let mut node = Self::new(&[]);
        node.set_snat_source(source);
        node.set_services(services);
        node
    }

    /// Sets the uplink's IPv4 SNAT source. It applies to new flows after the next update.
    pub(crate) fn set_snat_source(&mut self, source: Snat) {
        let uplink = self
            .node_facts
            .devices
            .get_mut(&self.ingress_ifindex)
            .unwrap();
        uplink.snat_v4 = Some(source);
    }

    /// Creates a node whose VIPs other nodes can take over.
    pub(crate) fn with_shared_vips(services: &[Service]) -> Self {
        let mut node = Self::new(&[]);
        node.node_facts.vips_can_move_between_nodes = true;
        node.set_services(services);
        node
    }

    /// Creates a node on which `ip` is a floating address.
    pub(crate) fn with_floating_address(services: &[Service], ip: std::net::IpAddr) -> Self {
        let mut node = Self::new(&[]);
        node.node_facts.host_addresses.insert(ip);
        node.desired.floating_address_groups = vec![lb_model::FloatingAddressGroup {
            addresses: vec![lb_model::FloatingAddressConfig {
                address: ip.into(),
                interface: None,
            }],
            ..lb_model::FloatingAddressGroup::default()
        }];
        node.set_services(services);
        node
    }

    /// Returns the node after the drain window of its initial services has ended.
    #[must_use]
    pub(crate) fn after_drain_window(mut self) -> Self {
        self.end_drain_window();
        self
    }

    /// Ends the drain window of all changes made so far.
    pub(crate) fn end_drain_window(&mut self) {
        // The datapath timestamps changes with a resolution of 100 ms.
        self.wait(Duration::from_millis(200));
        self.datapath.services.apply_expired_drain_timers().unwrap();
    }

    /// Creates a node for the current variant, with the options that `configure` sets.
    pub(crate) fn with_options(services: &[Service], configure: impl FnOnce(&mut Options)) -> Self {
        let run = TestRun::current();
        let datapath = pool::acquire_datapath(|options| {
            options.has_fast_path = run.variant.has_fast_path;
            configure(options);
        });
        // The secret decides the SNAT ports. It must differ between nodes but not between variants.
        let number = run.next_node_number();
        let secret = 0x9e37_79b9_7f4a_7c15_u64.wrapping_mul(u64::from(number) + 1);
        let mut secret_map: Array<_, u64> = datapath.open_map("SECRET");
        secret_map.set(0, &secret, 0).unwrap();
        let mut node_facts = node::test_node_facts(run.variant, &DEFAULT_SNAT_PORTS);
        node_facts.socket_lb_enabled = true;
        node_facts.node_port_addresses = FAMILIES
            .map(|family| parse_addr(family.node_ip).ip())
            .into();
        let tunnel_ips = [("10.20.0.104", V4.node_ip), ("fd00:20::104", V6.node_ip)];
        let tunnel_ips =
            tunnel_ips.map(|(peer, node_ip)| (parse_addr(peer).ip(), parse_addr(node_ip).ip()));
        node_facts.tunnel_addresses_by_peer = [("nuc04".to_owned(), tunnel_ips.into())].into();
        let mut node = Self {
            datapath,
            desired: DesiredState::default(),
            node_facts,
            ingress_ifindex: ifindex_of("uplink"),
            run,
            number: Some(number),
            now: Cell::new(START_TIME),
        };
        node.set_services(services);
        node
    }

    /// Replaces all services and updates the maps. Returns the counts of map writes.
    pub(crate) fn set_services(&mut self, services: &[Service]) -> MapWriteCounts {
        self.try_set_services(services).unwrap()
    }

    /// Replaces all services and updates the maps. Returns an error if a map write fails.
    pub(crate) fn try_set_services(
        &mut self,
        services: &[Service],
    ) -> Result<MapWriteCounts, DatapathError> {
        let named = |(n, service): (usize, &Service)| {
            (ServiceName(format!("test/{n}:port")), service.clone())
        };
        self.desired.services = services.iter().enumerate().map(named).collect();
        let image = compile(
            &self.desired,
            &self.node_facts,
            &self.datapath.services.snapshot_live_map_state(),
        )
        .unwrap();
        self.datapath.apply(&image)
    }

    /// Makes the flows follow the services, as the agent does after a change. Returns the number of
    /// connections that are reset.
    pub(crate) fn audit_flows(&mut self) -> usize {
        self.audit_flows_during(FlowFailures::default())
    }

    /// Does what [`Self::audit_flows`] does, and also ends the flows that `failures` concern.
    pub(crate) fn audit_flows_during(&mut self, failures: FlowFailures) -> usize {
        let auditor = self
            .datapath
            .flows()
            .open_flow_auditor(&self.desired, Default::default(), failures)
            .unwrap();
        let reset = auditor.correct_stray_flows(auditor.find_stray_flows().unwrap());
        assert!(auditor.find_stray_flows().unwrap().is_clean());
        reset.unwrap().values().map(Vec::len).sum()
    }

    /// Simulates an agent restart by reopening the datapath from its pinned maps.
    pub(crate) fn restart_agent(self) -> Self {
        self.restart_agent_after(|_, _| {})
    }

    /// Simulates an agent restart, before which `modify` may change the pinned maps or options.
    pub(crate) fn restart_agent_after(self, modify: impl FnOnce(&Path, &mut Options)) -> Self {
        let now = self.now.get();
        Self {
            datapath: self.datapath.reopen_after(|maps, options| {
                options.simulated_start_time = Some(now);
                modify(maps, options);
            }),
            ..self
        }
    }

    /// Sends a frame through `hook`, and asserts the verdict, the action and the output frame.
    #[track_caller]
    pub(crate) fn assert_output(
        &mut self,
        hook: Hook,
        frame: &dyn ToFrameBytes,
        verdict: Verdict,
        expected: &dyn ToFrameBytes,
    ) {
        assert_same_frame(&self.assert_verdict(hook, frame, verdict), expected);
    }

    /// Sends a frame through `hook`, and asserts that it gets `verdict` and is not modified.
    #[track_caller]
    pub(crate) fn assert_unchanged(
        &mut self,
        hook: Hook,
        frame: &dyn ToFrameBytes,
        verdict: Verdict,
    ) {
        self.assert_output(hook, frame, verdict, frame);
    }

    /// Asserts that XDP gives a frame `verdict` and passes it unchanged to TC ingress, which must
    /// handle it. Does nothing in the variants without XDP.
    #[track_caller]
    pub(crate) fn assert_passes_xdp(&mut self, frame: &dyn ToFrameBytes, verdict: Verdict) {
        if self.run.variant.uses_xdp() {
            let output =
                self.run_and_check(Hook::Xdp, &frame.to_bytes(), verdict, HookAction::Pass);
            assert_same_frame(&output, frame);
        }
    }

    /// Asserts that the first hook gives a frame `verdict` without modifying it. Prints `label` first.
    #[track_caller]
    pub(crate) fn assert_ingress_unchanged(
        &mut self,
        label: &str,
        frame: &dyn ToFrameBytes,
        verdict: Verdict,
    ) {
        println!("{label}");
        self.assert_unchanged(first_hook(), frame, verdict);
    }

    /// Asserts that the first hook rewrites only the destination of a client's packet, to the local `pod`.
    #[track_caller]
    pub(crate) fn assert_dnat_to_pod(&mut self, packet: &Packet, pod: &str) {
        self.assert_output(
            first_hook(),
            packet,
            Verdict::ForwardLocal,
            &packet.clone().with_dst(pod),
        );
    }

    /// Asserts that TC egress rewrites only the source of a local pod's reply, to `vip`.
    #[track_caller]
    pub(crate) fn assert_reverse_nat(&mut self, reply: &Packet, vip: &str) {
        self.assert_output(
            Hook::TcEgress,
            reply,
            Verdict::ReplyLocal,
            &reply.clone().with_src(vip),
        );
    }

    /// Asserts that the first hook sends a client's packet to a local pod, with a new source port below the
    /// ephemeral range. Returns the pod and the source address that the pod sees.
    #[track_caller]
    pub(crate) fn assert_dnat_with_new_src_port(&mut self, packet: &Packet) -> (String, String) {
        let actual = self.assert_verdict(first_hook(), packet, Verdict::ForwardLocal);
        let (source, pod) = src_and_dst(&actual);
        assert_same_frame(&actual, &packet.clone().with_src(&source).with_dst(&pod));
        let [old, new] = [&src_and_dst(&packet.to_bytes()).0, &source].map(|text| {
            let addr: SocketAddr = text.parse().unwrap();
            (addr.ip(), addr.port())
        });
        assert!(old.0 == new.0 && old.1 != new.1, "{old:?} {new:?}");
        assert!((1024..32_768).contains(&new.1), "{new:?}");
        (pod, source)
    }

    /// Asserts that TC egress rewrites a local pod's reply to go from `vip` to `client`.
    #[track_caller]
    pub(crate) fn assert_reverse_nat_to(&mut self, reply: &Packet, vip: &str, client: &str) {
        let expected = reply.clone().with_src(vip).with_dst(client);
        self.assert_output(Hook::TcEgress, reply, Verdict::ReplyLocal, &expected);
    }

    /// Asserts that a client's packet is forwarded by NAT to the remote `backend`. Returns the SNAT
    /// source, whose port the program chooses.
    #[track_caller]
    pub(crate) fn assert_nat_forward(
        &mut self,
        hook: Hook,
        packet: &Packet,
        backend: &str,
    ) -> String {
        let actual = self.assert_verdict(hook, packet, Verdict::ForwardNat);
        let (source, _) = src_and_dst(&actual);
        let expected = packet.clone().with_src(&source).with_dst(backend);
        assert_same_frame(
            &actual,
            &expected.with_vlan_tags(&[]).forwarded_to(REMOTE_MAC),
        );
        source
    }

    /// Asserts that the first hook rewrites a remote NAT backend's reply to go from `vip` to `client`.
    #[track_caller]
    pub(crate) fn assert_nat_reply(&mut self, reply: Packet, vip: &str, client: &str) {
        let reply = reply.with_macs(REMOTE_MAC, NODE_MAC);
        let expected = reply
            .clone()
            .with_src(vip)
            .with_dst(client)
            .forwarded_to(CLIENT_MAC);
        self.assert_output(first_hook(), &reply, Verdict::ReplyNat, &expected);
    }

    /// Sends a frame through `hook`, asserts the verdict and action, and returns the output.
    #[track_caller]
    pub(crate) fn assert_verdict(
        &mut self,
        hook: Hook,
        frame: &dyn ToFrameBytes,
        verdict: Verdict,
    ) -> Vec<u8> {
        self.assert_verdict_and_action(hook, frame, verdict, expected_action(hook, verdict))
    }

    /// Sends a frame, and asserts the verdict and an explicit action, such as an XDP redirect.
    #[track_caller]
    pub(crate) fn assert_verdict_and_action(
        &mut self,
        hook: Hook,
        frame: &dyn ToFrameBytes,
        verdict: Verdict,
        action: HookAction,
    ) -> Vec<u8> {
        let frame = frame.to_bytes();
        if !test_run_accepts(hook, &frame) {
            // The variants with XDP test this frame.
            assert_eq!(action, HookAction::Pass, "the frame is too short for TC");
            return frame;
        }
        let output = self.run_and_check(hook, &frame, verdict, action);
        self.record_output(&frame, &output);
        output
    }

    /// Records an output frame for the comparison with the other variants.
    pub(crate) fn record_output(&self, input: &[u8], output: &[u8]) {
        if let Some(number) = self.number {
            self.run.record_output(number, input, output);
        }
    }

    /// Excludes further outputs from the comparison between variants, because they depend on timing.
    pub(crate) fn stop_recording_outputs(&mut self) {
        self.number = None;
    }

    #[track_caller]
    fn run_and_check(
        &mut self,
        hook: Hook,
        frame: &[u8],
        verdict: Verdict,
        action: HookAction,
    ) -> Vec<u8> {
        let (counted, taken, output) = self.run_frame(hook, frame);
        assert_eq!((counted, taken), (verdict, action), "verdict and action");
        output
    }

    /// Sends a frame through `hook`. Returns the one verdict that is counted, the action and the
    /// output. Asserts that a dry run has predicted the verdict, if the variant has dry runs.
    #[track_caller]
    fn run_frame(&mut self, hook: Hook, frame: &[u8]) -> (Verdict, HookAction, Vec<u8>) {
        let counters = VerdictSnapshot::take(self.datapath.pins());
        let has_dry_run =
            hook == first_hook() && !self.run.variant.uses_xdp() && self.run.variant.has_fast_path;
        let predicted = has_dry_run.then(|| self.predict_verdict(frame));
        let output = self
            .datapath
            .links
            .test_run(hook, frame, self.ingress_ifindex);
        let output = output.unwrap();
        let counted = counters.find_changes();
        let [(counted_at, verdict)] = counted[..] else {
            panic!("verdicts counted: {counted:?}");
        };
        assert_eq!(counted_at, hook, "the hook that counted {verdict}");
        // The flood defence spares dry runs.
        if let Some(predicted) = predicted.filter(|_| verdict != Verdict::SynFlood) {
            assert_eq!(predicted, verdict, "verdict of the dry run");
        }
        let mut covered = COVERED_VERDICTS
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        covered.insert(verdict);
        let action = HookAction::from_return_code(hook, output.return_code);
        (verdict, action, output.output_frame)
    }

    /// Returns the verdict of a dry run. Comparing the maps around each one doubles the time of the tier, so that
    /// needs `--all`, and is left out on an emulated CPU.
    #[track_caller]
    fn predict_verdict(&mut self, frame: &[u8]) -> Verdict {
        if naru_tests::runs_all_cases() && env::var_os("NARU_KERNEL_GUEST").is_none() {
            return self.assert_dry_run_changes_no_map(frame);
        }
        let explained = self.datapath.dry_run_frame(frame, self.ingress_ifindex);
        explained.unwrap().verdict
    }

    /// Makes a dry run and returns its verdict.
    #[track_caller]
    pub(crate) fn assert_dry_run_changes_no_map(&mut self, frame: &[u8]) -> Verdict {
        let before = self.datapath.snapshot_maps();
        let explained = self.datapath.dry_run_frame(frame, self.ingress_ifindex);
        let maps = before.into_iter().zip(self.datapath.snapshot_maps());
        let changed = maps.filter(|(before, after)| before != after);
        let changed: Vec<_> = changed.map(|((name, _), _)| name).collect();
        assert!(changed.is_empty(), "the dry run has changed {changed:?}");
        explained.unwrap().verdict
    }

    /// Runs a frame through the first hook and returns the output. Skips all checks, for speed.
    pub(crate) fn send_unchecked(&mut self, frame: &dyn ToFrameBytes) -> Vec<u8> {
        self.send_unchecked_at(first_hook(), frame)
    }

    /// Runs a frame through `hook` and returns the output. Skips all checks, for speed.
    pub(crate) fn send_unchecked_at(&mut self, hook: Hook, frame: &dyn ToFrameBytes) -> Vec<u8> {
        let links = &mut self.datapath.links;
        let output = links.test_run(hook, &frame.to_bytes(), self.ingress_ifindex);
        output.unwrap().output_frame
    }

    /// Sends a client's packet through the first hook, and returns the backend whose counter increased. Except
    /// for DSR, asserts that the packet was also rewritten to that backend.
    #[track_caller]
    pub(crate) fn send_and_get_backend(&mut self, packet: &Packet) -> String {
        let frame = packet.to_bytes();
        let before = self.packets_by_backend();
        let (verdict, action, output) = self.run_frame(first_hook(), &frame);
        assert_eq!(action, expected_action(first_hook(), verdict), "{verdict}");
        self.record_output(&frame, &output);
        let (_, dst) = src_and_dst(&output);
        let mut after = self.packets_by_backend();
        after.retain(|id, (_, count)| before[id].1 != *count);
        let counted: Vec<_> = after.into_values().map(|(addr, _)| addr).collect();
        assert_eq!(
            counted.len(),
            1,
            "backends that counted the packet: {counted:?}"
        );
        if verdict != Verdict::ForwardDsr {
            assert_eq!(counted[0], dst, "counted for the wrong backend");
        }
        counted[0].clone()
    }

    /// Sends a client's packet through the first hook, and asserts that it goes to `backend`.
    #[track_caller]
    pub(crate) fn assert_backend(&mut self, packet: &Packet, backend: &str) {
        assert_eq!(self.send_and_get_backend(packet), backend);
    }

    fn packets_by_backend(&mut self) -> BTreeMap<u32, (String, u64)> {
        let backends = self.datapath.services.snapshot_live_map_state().backends;
        let counts = backends.iter().map(|backend| {
            let addr = SocketAddr::new(backend.addr.to_ip(), backend.port.get());
            let stats = self
                .datapath
                .stats()
                .backend_stats(backend.id.index())
                .unwrap();
            (backend.id.0, (addr.to_string(), stats.packets_from_clients))
        });
        counts.collect()
    }

    /// Returns the backend that a dry run selects for a client's packet.
    #[track_caller]
    pub(crate) fn dry_run_backend(&mut self, packet: &Packet) -> String {
        let explained = self
            .datapath
            .dry_run_frame(&packet.to_bytes(), self.ingress_ifindex);
        let backend = explained.unwrap().backend.unwrap();
        SocketAddr::new(backend.addr.to_ip(), backend.port.get()).to_string()
    }

    /// Returns the state of the flow from `client`, as `naru flows` shows it.
    #[track_caller]
    pub(crate) fn flow_state(&self, client: &str) -> &'static str {
        let (flows, _) = self
            .datapath
            .flows()
            .open_flow_reader()
            .list_flows(100)
            .unwrap();
        let mut flows = flows.into_iter();
        let found =
            flows.find(|flow| client == format!("{}:{}", flow.tuple.src, flow.tuple.src_port));
        found.expect("a flow").flow.state.name(true)
    }

    /// Simulates taking over the VIPs from the node `from`, or from a dead node if it is `None`.
    pub(crate) fn take_over_from(&mut self, from: Option<&str>) {
        let vips = FAMILIES.map(|family| parse_addr(family.vip).ip());
        let owned_by = |node: &str| vips.map(|vip| (vip, node.parse().unwrap()));
        let previous_owners = from.into_iter().flat_map(owned_by).collect();
        self.datapath
            .set_previous_vip_owners(&previous_owners, &vips.into())
            .unwrap();
    }

    /// Runs one garbage collection sweep over the flow tables, as the agent does.
    pub(crate) fn sweep_flows(&mut self) -> FlowGcResult {
        self.datapath
            .flows()
            .create_flow_garbage_collector()
            .sweep()
            .unwrap()
    }

    /// Returns the number of entries in the flow table and in the reply table.
    pub(crate) fn flow_and_reply_counts(&self) -> (usize, usize) {
        let records = self.datapath.open_flow_tables();
        (records.iter().count(), records.reply_tuples().count())
    }

    /// Advances the simulated clock.
    pub(crate) fn wait(&self, time: Duration) {
        self.now.set(self.now.get() + time);
        self.datapath.set_simulated_time(self.now.get());
    }

    /// Returns the number of tracked connections that use a pod IP instead of a frontend.
    pub(crate) fn pod_ip_flow_count(&self) -> usize {
        let table: HashMap<_, Tuple, DirectToPodConnection> = self.datapath.open_map("DIRECT");
        table.keys().count()
    }

    pub(crate) fn verdict_counts(&self) -> BTreeMap<(Hook, Verdict), u64> {
        let counts = self.datapath.stats().verdict_counts().unwrap().into_iter();
        counts
            .map(|(hook, verdict, count)| ((hook, verdict), count.packets))
            .collect()
    }

    /// Sends a client's packet through the first hook, and returns the local pod that it is rewritten to.
    #[track_caller]
    pub(crate) fn send_and_get_pod(&mut self, packet: &Packet) -> String {
        self.send_and_get_addrs(packet, Verdict::ForwardLocal).1
    }

    /// Sends a client's packet through the first hook, and returns the output's source and destination.
    #[track_caller]
    pub(crate) fn send_and_get_addrs(
        &mut self,
        packet: &Packet,
        verdict: Verdict,
    ) -> (String, String) {
        src_and_dst(&self.assert_verdict(first_hook(), packet, verdict))
    }
}
