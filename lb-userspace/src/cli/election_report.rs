//! Formats the result of a VIP election as text.

use std::net::IpAddr;

use lb_api::ElectionReport;
use lb_group::election::NoVipOwnerReason;
use lb_model::label_service;

use super::table::{self, new_table};

/// Returns one line that names the node that announces the VIP, or the reason why no node does.
fn format_election_outcome(report: &ElectionReport) -> String {
    match (&report.owner_node, &report.no_owner_reason) {
        (Some(node), _)
            if report
                .candidates
                .iter()
                .any(|candidate| candidate.is_announcing_vip) =>
        {
            format!("{}: {node} announces it", report.ip)
        }
        (Some(node), _) => format!("{}: {node} would announce it", report.ip),
        (None, Some(reason)) if reason.needs_no_owner() => format!("{}: {reason}", report.ip),
        (None, Some(reason)) => format!("{}: no node announces it: {reason}", report.ip),
        (None, None) => format!("{}: no node announces it", report.ip),
    }
}

/// Returns the phrase that follows "announced:" in `naru explain`.
pub(super) fn format_announcing_node(report: &ElectionReport) -> String {
    match (&report.owner_node, report.no_owner_reason) {
        (Some(node), _) => format!("by {node}"),
        (None, Some(NoVipOwnerReason::BgpOnly)) => {
            "only by BGP; `naru bgp` shows this node's sessions".to_owned()
        }
        (None, Some(NoVipOwnerReason::NodeAddress)) => {
            "by the kernel of the node whose own address it is".to_owned()
        }
        (None, Some(reason @ NoVipOwnerReason::NeverAnnounced)) => format!("not by Naru: {reason}"),
        (None, _) => format!(
            "by no node, so clients on the LAN get no answer; `naru owner {}` says why",
            report.ip
        ),
    }
}

/// Summarizes an election in one line: the owner, followed by the other nodes in failover order.
pub(super) fn format_election_summary(report: &ElectionReport) -> String {
    let mut text = format_election_outcome(report);
    let others = report
        .candidates
        .iter()
        .filter(|candidate| Some(&candidate.node) != report.owner_node.as_ref());
    for (index, candidate) in others.enumerate() {
        text.push_str(if index == 0 { "; then " } else { ", " });
        text.push_str(&candidate.node);
        if let Some(reason) = &candidate.not_announcing_reason {
            text.push_str(&format!(" (not now: {reason})"));
        }
    }
    text
}

/// Prints the election result with a table of all candidates.
pub(super) fn print_election_report(report: &ElectionReport) {
    println!("{}", format_election_outcome(report));
    if report.vips_in_failover_group.len() > 1 {
        let addresses: Vec<_> = report
            .vips_in_failover_group
            .iter()
            .map(IpAddr::to_string)
            .collect();
        println!("stay together: {}", addresses.join(", "));
    }
    if !report.services.is_empty() {
        let labels = report.services.iter().map(|name| label_service(name));
        println!("services: {}", Vec::from_iter(labels).join(", "));
    } else if !report.is_floating {
        println!("no known service has this address");
    }
    if report
        .no_owner_reason
        .is_some_and(NoVipOwnerReason::needs_no_owner)
    {
        return;
    }
    let preference = match report.is_floating {
        true => "PRIORITY",
        false => "PREFERENCE",
    };
    println!();
    let mut rows = new_table(
        &["RANK", "NODE", preference, "HASH", "ANNOUNCES", "WHY NOT"],
        9,
    );
    for (rank, candidate) in (1..).zip(&report.candidates) {
        let rank: String = match candidate.ineligible_reason {
            None => rank.to_string(),
            Some(_) => "-".to_owned(),
        };
        rows.add_row([
            rank,
            candidate.node.clone(),
            candidate.preference_weight.to_string(),
            candidate.hash.clone(),
            if candidate.is_announcing_vip {
                "yes"
            } else {
                "no"
            }
            .to_owned(),
            candidate.not_announcing_reason.clone().unwrap_or_default(),
        ]);
    }
    table::print_table(&rows);
}
