//! Finds the frontends that the host's firewall shuts to all clients, and the commands that open them.

use std::{collections::BTreeMap, io};

use lb_findings::{Finding, FindingId};
use lb_linux::net::nftables::{DroppingRule, FilterStage, FilterTracer, TracedPacket};

use super::{bypassed::ForwardedFrontend, paths::Host};

/// Returns a finding for each of `frontends` that no client can reach on any of the `entrances`, of which the likeliest
/// comes first. A wildcard counts only if all its addresses are shut, because many hosts open a port on one network.
pub(super) fn report_shut_frontends<'a>(
    frontends: impl IntoIterator<Item = &'a ForwardedFrontend>,
    entrances: &[u32],
    host: &Host,
    tracer: &mut FilterTracer,
) -> io::Result<Vec<(&'a ForwardedFrontend, Finding)>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for forwarded in frontends
        .into_iter()
        .filter(|forwarded| forwarded.obstacle.is_none() && !forwarded.is_open_to_neighbours)
    {
        let address = (!forwarded.is_of_wildcard).then_some(forwarded.frontend);
        groups
            .entry((&forwarded.service, address))
            .or_default()
            .push(forwarded);
    }
    let mut findings = Vec::new();
    'groups: for group in groups.into_values() {
        let mut of_group = Vec::new();
        for forwarded in group
            .into_iter()
            .filter(|forwarded| forwarded.list_sources().next().is_some())
        {
            if let Some(command) = &forwarded.misrouting {
                of_group.push((forwarded, report_misrouting(forwarded, command)));
                continue;
            }
            let Some((rule, packet)) = find_shutting_rule(forwarded, entrances, host, tracer)?
            else {
                continue 'groups;
            };
            of_group.push((
                forwarded,
                build_finding(forwarded, &rule, &packet).demote_unless(host.is_plain),
            ));
        }
        findings.append(&mut of_group);
    }
    Ok(findings)
}

/// Returns the rule that drops the first of the frontend's possible packets, if all of them are dropped.
fn find_shutting_rule(
    forwarded: &ForwardedFrontend,
    entrances: &[u32],
    host: &Host,
    tracer: &mut FilterTracer,
) -> io::Result<Option<(DroppingRule, TracedPacket)>> {
    let (frontend, mut first) = (&forwarded.frontend, None);
    let mut entrances = entrances.to_vec();
    entrances.sort_by_key(|index| !host.is_on_link(*index, frontend.addr.ip()));
    for ingress in entrances {
        for sources in forwarded.list_sources() {
            let packet = host.build_packet_to_listener(ingress, sources, frontend);
            let rule = tracer.trace_packet(&packet)?.certain_drop;
            let Some(rule) =
                rule.filter(|rule| host.is_plain || rule.stage == FilterStage::BeforeDnat)
            else {
                return Ok(None);
            };
            first.get_or_insert((rule, packet));
        }
    }
    Ok(first)
}

fn report_misrouting(forwarded: &ForwardedFrontend, command: &str) -> Finding {
    let (frontend, service) = (&forwarded.frontend, forwarded.service.label());
    let cause = format!(
        "the host's routing keeps the questions about the clients of {frontend} ({service}) from the firewall's INPUT, so none is admitted"
    );
    Finding::new(FindingId::FrontendShut, frontend, cause).with_remedy(format!(
        "move the routing rule that diverts them behind `lookup local`; `{command}` must show a local route"
    ))
}

fn build_finding(
    forwarded: &ForwardedFrontend,
    rule: &DroppingRule,
    packet: &TracedPacket,
) -> Finding {
    let ForwardedFrontend {
        service, frontend, ..
    } = forwarded;
    let cause = format!(
        "{rule} drops all clients of {frontend} ({})",
        service.label()
    );
    let finding = Finding::new(FindingId::FrontendShut, frontend, cause);
    match rule.suggest_accept_command(packet, frontend.last_port) {
        Some(command) => finding.with_remedy(format!(
            "have the firewall accept the wanted clients, as with `{command}`"
        )),
        None => finding,
    }
}
