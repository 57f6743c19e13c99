//! Converts the `peers` of the legacy configuration into BGPPeer specs.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use k8s_openapi::{
    api::core::v1::SecretReference,
    apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement},
};

use super::to_kubernetes_object_name;
use crate::{
    ObjectDiagnostics,
    metallb::{
        bgp::BgpPeerSpec,
        bgp_config::parse_go_duration,
        legacy_format::{LegacyBgpPeer, NodeSelector},
    },
};

/// The default BGP hold time.
const DEFAULT_HOLD_TIME: Duration = Duration::from_secs(90);
/// The minimum BGP hold time other than zero, which disables the timer (RFC 4271 section 4.2).
const MIN_HOLD_TIME: Duration = Duration::from_secs(3);

/// Validates a legacy peer and converts it into a BGPPeer spec. `profiles` holds the names of the
/// existing BFD profiles.
pub(super) fn convert_peer(
    peer_name: &str,
    peer: LegacyBgpPeer,
    profiles: &BTreeSet<String>,
    reporter: &mut ObjectDiagnostics<'_>,
) -> BgpPeerSpec {
    let bfd_profile = peer.bfd_profile.as_ref();
    let bfd_profile =
        bfd_profile.and_then(|profile| reporter.ok_or_report(to_kubernetes_object_name(profile)));
    let mut report_error =
        |message, remedy: &str| reporter.add_problem(format!("{peer_name}: {message}"), remedy);
    if let Some(profile) = bfd_profile
        .as_ref()
        .filter(|profile| !profiles.contains(*profile))
    {
        let message = format!("bfd-profile {profile} does not exist");
        report_error(message, "name one of bfd-profiles");
    }
    let addresses = [
        ("peer-address", Some(&peer.peer_address)),
        ("source-address", peer.source_address.as_ref()),
        ("router-id", peer.router_id.as_ref()),
    ];
    for (field, address) in addresses {
        if let Some(text) = address.filter(|text| text.parse::<IpAddr>().is_err()) {
            let message = format!("{field} `{text}` is not an IP address");
            report_error(message, "write it as 192.168.56.1");
        }
    }
    let mut parse_timer = |field: &str, text: Option<&String>| {
        let duration = parse_go_duration(text?);
        if duration.is_none() {
            let message = format!("{field}: `{}` is not a duration", text?);
            report_error(message, "write it as 90s or 1m30s");
        }
        duration
    };
    let hold = parse_timer("hold-time", peer.hold_time.as_ref()).unwrap_or(DEFAULT_HOLD_TIME);
    let keepalive = parse_timer("keepalive-time", peer.keepalive_time.as_ref());
    if !hold.is_zero() && hold < MIN_HOLD_TIME {
        let message = format!("hold-time {} is too short", format_go_duration(hold));
        report_error(message, "write 0s for no limit, or at least 3s");
    }
    let node_selectors = peer.node_selectors.into_iter().map(convert_node_selector);
    BgpPeerSpec {
        my_asn: peer.my_asn,
        peer_asn: Some(peer.peer_asn),
        peer_address: Some(peer.peer_address),
        source_address: peer.source_address,
        peer_port: peer.peer_port.filter(|port| *port != 0),
        hold_time: Some(format_go_duration(hold)),
        keepalive_time: keepalive.map(format_go_duration),
        router_id: peer.router_id,
        node_selectors: Some(node_selectors.collect())
            .filter(|selectors: &Vec<_>| !selectors.is_empty()),
        password: peer.password,
        password_secret: Some(SecretReference::default()),
        bfd_profile,
        ebgp_multi_hop: peer.ebgp_multihop.then_some(true),
        ..BgpPeerSpec::default()
    }
}

fn convert_node_selector(legacy: NodeSelector) -> LabelSelector {
    let expressions = legacy.match_expressions.into_iter();
    let expressions: Vec<_> = expressions
        .map(|requirement| LabelSelectorRequirement {
            key: requirement.key,
            operator: requirement.operator,
            values: Some(requirement.values).filter(|values| !values.is_empty()),
        })
        .collect();
    LabelSelector {
        match_labels: Some(legacy.match_labels).filter(|labels| !labels.is_empty()),
        match_expressions: Some(expressions).filter(|expressions| !expressions.is_empty()),
    }
}

/// Formats a duration in whole seconds as Go does, such as `1m30s`.
fn format_go_duration(duration: Duration) -> String {
    let total_seconds = duration.as_secs();
    let (hours, minutes, seconds) = (
        total_seconds / 3_600,
        total_seconds / 60 % 60,
        total_seconds % 60,
    );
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
    fn durations_are_parsed_and_formatted_in_go_syntax() {
        let round_trip =
            |text: &str| parse_go_duration(text).map_or("nothing".to_owned(), format_go_duration);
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
            assert_eq!(round_trip(text), expected, "{text}");
        }
    }
}
