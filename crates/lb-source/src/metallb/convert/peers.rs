//! `peers` → BGPPeers.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use k8s_openapi::{
    api::core::v1::SecretReference,
    apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement},
};

use super::name;
use crate::{
    About,
    metallb::{
        bgp::BgpPeerSpec,
        bgp_config::seconds,
        legacy_format::{NodeSelector, Peer},
    },
};

/// How long a peer may be silent unless said.
const HOLD: Duration = Duration::from_secs(90);
/// The shortest that BGP knows, but for never (RFC 4271 section 4.2).
const SHORTEST_HOLD: Duration = Duration::from_secs(3);

/// The peer of this name; `profiles` are those that it may name.
pub(super) fn spec(
    of_peer: &str,
    peer: Peer,
    profiles: &BTreeSet<String>,
    about: &mut About<'_>,
) -> BgpPeerSpec {
    let bfd_profile = peer.bfd_profile.as_ref();
    let bfd_profile = bfd_profile.and_then(|it| about.read(name(it)));
    let mut problem = |what, remedy: &str| about.problem(format!("{of_peer}: {what}"), remedy);
    if let Some(profile) = bfd_profile.as_ref().filter(|it| !profiles.contains(*it)) {
        let what = format!("bfd-profile {profile} does not exist");
        problem(what, "name one of bfd-profiles");
    }
    let addresses = [
        ("peer-address", Some(&peer.peer_address)),
        ("source-address", peer.source_address.as_ref()),
        ("router-id", peer.router_id.as_ref()),
    ];
    for (field, address) in addresses {
        if let Some(text) = address.filter(|it| it.parse::<IpAddr>().is_err()) {
            let what = format!("{field} `{text}` is not an IP address");
            problem(what, "write it as 192.168.56.1");
        }
    }
    let mut time = |field: &str, text: Option<&String>| {
        let time = seconds(text?);
        if time.is_none() {
            let what = format!("{field}: `{}` is not a duration", text?);
            problem(what, "write it as 90s or 1m30s");
        }
        time
    };
    let hold = time("hold-time", peer.hold_time.as_ref()).unwrap_or(HOLD);
    let keepalive = time("keepalive-time", peer.keepalive_time.as_ref());
    if !hold.is_zero() && hold < SHORTEST_HOLD {
        let what = format!("hold-time {} is too short", spelt(hold));
        problem(what, "write 0s for no limit, or at least 3s");
    }
    let node_selectors = peer.node_selectors.into_iter().map(selector);
    BgpPeerSpec {
        my_asn: peer.my_asn,
        peer_asn: Some(peer.peer_asn),
        peer_address: Some(peer.peer_address),
        source_address: peer.source_address,
        peer_port: peer.peer_port.filter(|it| *it != 0),
        hold_time: Some(spelt(hold)),
        keepalive_time: keepalive.map(spelt),
        router_id: peer.router_id,
        node_selectors: Some(node_selectors.collect()).filter(|it: &Vec<_>| !it.is_empty()),
        password: peer.password,
        password_secret: Some(SecretReference::default()),
        bfd_profile,
        ebgp_multi_hop: Some(true).filter(|_| peer.ebgp_multihop),
        ..BgpPeerSpec::default()
    }
}

fn selector(written: NodeSelector) -> LabelSelector {
    let expressions = written.match_expressions.into_iter();
    let expressions: Vec<_> = expressions
        .map(|it| LabelSelectorRequirement {
            key: it.key,
            operator: it.operator,
            values: Some(it.values).filter(|it| !it.is_empty()),
        })
        .collect();
    LabelSelector {
        match_labels: Some(written.match_labels).filter(|it| !it.is_empty()),
        match_expressions: Some(expressions).filter(|it| !it.is_empty()),
    }
}

/// A span of whole seconds as Go writes it: `1m30s`.
fn spelt(span: Duration) -> String {
    let all = span.as_secs();
    let (hours, minutes, seconds) = (all / 3_600, all / 60 % 60, all % 60);
    match (hours, minutes) {
        (0, 0) => format!("{seconds}s"),
        (0, _) => format!("{minutes}m{seconds}s"),
        _ => format!("{hours}h{minutes}m{seconds}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_are_read_and_written_as_go_does() {
        let says = |text: &str| seconds(text).map_or("nothing".to_owned(), spelt);
        for (text, expected) in [
            ("90s", "1m30s"),
            ("120s", "2m0s"),
            ("1m30s", "1m30s"),
            ("1.5h", "1h30m0s"),
            ("2h", "2h0m0s"),
            ("3500ms", "3s"),
            ("0", "0s"),
            ("90", "nothing"),
            ("s", "nothing"),
            ("-3s", "nothing"),
            ("", "nothing"),
        ] {
            assert_eq!(says(text), expected, "{text}");
        }
    }
}
