//! The outcome of an election, for people.

use std::net::IpAddr;

use super::table::{self, table};
use crate::control::Owner;

/// Who announces the address, or why nobody does.
fn outcome(owner: &Owner) -> String {
    match (&owner.owner, &owner.nobody) {
        (Some(node), _) if owner.order.iter().any(|it| it.announces) => {
            format!("{}: {node} announces it", owner.ip)
        }
        (Some(node), _) => format!("{}: {node} would announce it", owner.ip),
        (None, Some(why)) => format!("{}: no node announces it: {why}", owner.ip),
        (None, None) => format!("{}: no node announces it", owner.ip),
    }
}

/// Who announces the address, as the end of a sentence.
pub(super) fn announcer(owner: &Owner) -> String {
    match (&owner.owner, &owner.nobody) {
        (Some(node), _) => format!("by {node}"),
        (None, why) => {
            let why = why.as_ref().map(|it| format!(": {it}"));
            let why = why.unwrap_or_default();
            format!("by no node, so clients on the LAN get no answer{why}")
        }
    }
}

/// An election in one sentence: who announces the address, and in which order the others would.
pub(super) fn in_short(owner: &Owner) -> String {
    let mut text = outcome(owner);
    let others = owner
        .order
        .iter()
        .filter(|it| Some(&it.node) != owner.owner.as_ref());
    for (index, it) in others.enumerate() {
        text.push_str(if index == 0 { "; then " } else { ", " });
        text.push_str(&it.node);
        if let Some(why) = &it.why {
            text.push_str(&format!(" (not now: {why})"));
        }
    }
    text
}

/// Prints an election for people.
pub(super) fn print(owner: &Owner) {
    println!("{}", outcome(owner));
    if owner.together.len() > 1 {
        let all: Vec<_> = owner.together.iter().map(IpAddr::to_string).collect();
        println!("stay together: {}", all.join(", "));
    }
    if owner.services.is_empty() {
        println!("no known service has this address");
    } else {
        println!("services: {}", owner.services.join(", "));
    }
    println!();
    let mut rows = table(
        &["RANK", "NODE", "PREFERENCE", "HASH", "ANNOUNCES", "WHY NOT"],
        9,
    );
    for (rank, it) in (1..).zip(&owner.order) {
        let rank: String = match it.objection {
            None => rank.to_string(),
            Some(_) => "-".to_owned(),
        };
        rows.add_row([
            rank,
            it.node.clone(),
            it.preference.to_string(),
            it.hash.clone(),
            if it.announces { "yes" } else { "no" }.to_owned(),
            it.why.clone().unwrap_or_default(),
        ]);
    }
    table::print(&rows);
}
