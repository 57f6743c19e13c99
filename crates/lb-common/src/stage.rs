//! The stages of the slow path that are BPF programs of their own, and that a packet reaches by a tail call.
//!
//! A stage's position in [`PROGRAMS`] is its index in the map `XDP_STAGES` or `TC_STAGES`.

/// The entry programs that may reach a stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Callers {
    /// The XDP program.
    Xdp,
    /// Any TC program.
    Tc,
    /// Only the TC programs of veths.
    Veth,
}

/// The name and the callers of each stage's program. The agent verifies them in this order, so the largest come first.
pub const PROGRAMS: &[(&str, Callers)] = &[
    ("naru_xdp_slow_path", Callers::Xdp),
    ("naru_xdp_classify_ingress", Callers::Xdp),
    ("naru_xdp_build_control_packet", Callers::Xdp),
    ("naru_xdp_handle_pod_ip_packet", Callers::Xdp),
    ("naru_xdp_plan_retry", Callers::Xdp),
    ("naru_xdp_plan_inbound_icmp_error", Callers::Xdp),
    ("naru_xdp_intercept_refusal", Callers::Xdp),
    ("naru_xdp_select_after_refusal", Callers::Xdp),
    ("naru_xdp_forward_to_previous_owner", Callers::Xdp),
    ("naru_tc_slow_path_ingress", Callers::Tc),
    ("naru_tc_slow_path_egress", Callers::Tc),
    ("naru_tc_classify_ingress", Callers::Tc),
    ("naru_tc_new_nat_or_dsr_flow", Callers::Tc),
    ("naru_tc_build_control_packet", Callers::Tc),
    ("naru_tc_lookup_flow", Callers::Tc),
    ("naru_tc_insert_flow_entry", Callers::Tc),
    ("naru_tc_resolve_next_hop", Callers::Tc),
    ("naru_veth_prepare_dnat_flow", Callers::Veth),
    ("naru_tc_handle_pod_ip_packet", Callers::Tc),
    ("naru_tc_plan_retry", Callers::Tc),
    ("naru_tc_plan_inbound_icmp_error", Callers::Tc),
    ("naru_tc_intercept_refusal", Callers::Tc),
    ("naru_tc_new_local_flow", Callers::Tc),
    ("naru_tc_ask_firewall", Callers::Tc),
    ("naru_tc_select_slot", Callers::Tc),
    ("naru_tc_select_after_refusal", Callers::Tc),
    ("naru_veth_match_frontend", Callers::Veth),
    ("naru_veth_prepare_snat_flow", Callers::Veth),
    ("naru_veth_handle_direct_packet", Callers::Veth),
    ("naru_veth_lookup_quoted_flow", Callers::Veth),
    ("naru_tc_forward_to_previous_owner", Callers::Tc),
];

/// Returns the position of the program `name` in [`PROGRAMS`].
///
/// # Panics
///
/// Panics if the list lacks the name. The kernel program calls it only at compile time.
pub const fn index_of(name: &str) -> u32 {
    let mut index = 0;
    while !PROGRAMS[index].0.eq_ignore_ascii_case(name) {
        index += 1;
    }
    index as u32
}
