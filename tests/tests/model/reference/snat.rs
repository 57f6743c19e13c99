//! Models SNAT: validates the source address and port that the program chooses for a flow.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::RangeInclusive,
};

use lb_common::Verdict;

use super::{
    EarlyExit, Input, ProgramFlowLookup,
    entries::EvictPolicy,
    parse::Packet,
    routing::route_or_verdict,
    state::{Backend, FIRST_EPHEMERAL_PORT, FIRST_SNAT_PORT, LAST_SNAT_PORT, ModelState},
};
use crate::wire::{SCTP, Tuple};

/// Returns the all-zeros address of a family, for route lookups without a known source.
pub(super) fn unspecified_address(v6: bool) -> IpAddr {
    if v6 {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    }
}

impl ModelState {
    /// Returns the SNAT address and port of a new `nat` flow. The address belongs to the egress
    /// interface. The port is the program's choice, validated by the model.
    pub(super) fn resolve_snat_source(
        &self,
        input: &Input<'_>,
        packet: &Packet,
        backend: &Backend,
        program_flows: ProgramFlowLookup<'_>,
    ) -> Result<(IpAddr, u16), EarlyExit> {
        let tuple = packet.tuple();
        let backend_tuple = Tuple {
            src: unspecified_address(packet.is_ipv6),
            dst: backend.addr.ip(),
            dport: backend.addr.port(),
            ..tuple
        };
        let device = route_or_verdict(input.device, &backend_tuple)?.device;
        if !device.naru_attached || packet.is_ipv6 && !device.has_ipv6_snat {
            return Err(Verdict::NoDevice.into());
        }
        let src = if packet.is_ipv6 {
            device.ipv6_addr.into()
        } else {
            device.ipv4_addr.into()
        };
        let snat_tuple = Tuple {
            src,
            ..backend_tuple
        };
        let port = self.validate_chosen_port(
            input,
            packet,
            &snat_tuple,
            FIRST_SNAT_PORT..=LAST_SNAT_PORT,
            program_flows,
        )?;
        Ok((src, port))
    }

    /// Returns the replacement source port for a flow whose tuple at a local backend would collide
    /// with another flow of the same client.
    pub(super) fn resolve_remapped_port(
        &self,
        input: &Input<'_>,
        packet: &Packet,
        backend_tuple: &Tuple,
        program_flows: ProgramFlowLookup<'_>,
    ) -> Result<u16, EarlyExit> {
        self.validate_chosen_port(
            input,
            packet,
            backend_tuple,
            1024..=FIRST_EPHEMERAL_PORT - 1,
            program_flows,
        )
    }

    /// Returns the source port that the program chose for `snat_tuple`, after checking that the
    /// port is within `range` and available. Fails with `PortsExhausted` if no port is available.
    fn validate_chosen_port(
        &self,
        input: &Input<'_>,
        packet: &Packet,
        snat_tuple: &Tuple,
        range: RangeInclusive<u16>,
        program_flows: ProgramFlowLookup<'_>,
    ) -> Result<u16, EarlyExit> {
        let tuple = packet.tuple();
        let is_in_use = |port: u16, policy: EvictPolicy| {
            let sent = Tuple {
                sport: port,
                ..*snat_tuple
            };
            let reply = sent.reversed();
            self.is_reply_tuple_in_use(&reply, &tuple, policy, input.now)
                || self.has_open_pod_ip_connection(&reply, input.now)
        };
        // The SCTP checksum covers the ports and is not updated, so the client's port must stay
        // unchanged.
        let (range, widest_policy) = if packet.protocol == SCTP {
            (tuple.sport..=tuple.sport, EvictPolicy::ExpiredOrReset)
        } else {
            (range, EvictPolicy::Unassured)
        };
        let has_free_port = range
            .clone()
            .any(|port| !is_in_use(port, EvictPolicy::ExpiredOrReset));
        let chosen = program_flows(&tuple).and_then(|flow| flow.snat);
        // The program does not search every port for an evictable flow, so it may give up when no
        // port is entirely free.
        let all_in_use = range.clone().all(|port| is_in_use(port, widest_policy));
        if !has_free_port && (all_in_use || chosen.is_none()) {
            return Err(Verdict::PortsExhausted.into());
        }
        let invalid_choice = |reason: &str| {
            Err(EarlyExit::InvalidChoice(format!(
                "{reason}: {tuple:?} with source {chosen:?}"
            )))
        };
        let Some((addr, port)) = chosen else {
            return invalid_choice("nat: the flow entry has no SNAT source");
        };
        if addr != snat_tuple.src {
            return invalid_choice(
                "nat: the source is not the expected egress interface or client address",
            );
        }
        if !range.contains(&port) {
            return invalid_choice("nat: the port is outside the allowed range");
        }
        // A connection closed by FIN may still be in TIME_WAIT at the backend, and an unassured
        // flow may still get a response. Their ports may be reused only if no other port is free.
        let policy = if has_free_port {
            EvictPolicy::ExpiredOrReset
        } else {
            widest_policy
        };
        if is_in_use(port, policy) {
            return invalid_choice("nat: the port is already in use");
        }
        Ok(port)
    }
}
