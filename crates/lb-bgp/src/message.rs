//! Builds the BGP messages that this node sends.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
};

use anyhow::{Context, bail};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use lb_model::{BgpCommunity, BgpPeerConfig, RouteAttributes};
use netgauze_bgp_pkt::{
    BgpMessage,
    capabilities::{
        BgpCapability, ExtendedNextHopEncoding, ExtendedNextHopEncodingCapability,
        FourOctetAsCapability, GracefulRestartAddressFamily, GracefulRestartCapability,
        MultiProtocolExtensionsCapability,
    },
    community::{Community, LargeCommunity},
    nlri::{Ipv4Unicast, Ipv4UnicastAddress, Ipv6Unicast, Ipv6UnicastAddress},
    open::{BgpOpenMessage, BgpOpenMessageParameter},
    path_attribute::{
        As2PathSegment, As4Path, As4PathSegment, AsPath, AsPathSegmentType, Communities,
        LargeCommunities, LocalPreference, MpReach, MpUnreach, NextHop, Origin, PathAttribute,
        PathAttributeValue,
    },
    update::BgpUpdateMessage,
};
use netgauze_iana::address_family::{AddressFamily, AddressType};
use netgauze_parse_utils::WritablePdu;

use super::{
    notification::Notification,
    parse::{HEADER_LEN, MARKER, MAX_MESSAGE_LEN, NOTIFICATION},
};

/// AS_TRANS, the placeholder for a 4-octet AS number in a 2-octet field (RFC 6793).
const AS_TRANS: u16 = 23_456;
/// An upper bound of the bytes in an UPDATE that are neither prefixes nor communities.
const MAX_UPDATE_OVERHEAD: usize = 192;
/// The length of the longest encoded prefix, an IPv6 host route.
const MAX_PREFIX_LEN: usize = 17;
/// The LOCAL_PREF sent to iBGP peers if the advertisement does not set one.
const DEFAULT_LOCAL_PREF: u32 = 100;

/// The negotiated session parameters that determine how routes are encoded in UPDATE messages.
#[derive(Clone, Copy, Debug)]
pub(super) struct SessionParams {
    /// Whether both speakers are in the same autonomous system (iBGP).
    pub(super) is_ibgp: bool,
    pub(super) local_asn: u32,
    /// Whether the peer supports 4-octet AS numbers (RFC 6793).
    pub(super) supports_four_octet_asn: bool,
    /// The next hops for IPv4 and IPv6 routes, in that order. `None` means that no routes of that
    /// family are advertised.
    pub(super) next_hop_by_family: [Option<IpAddr>; 2],
}

impl SessionParams {
    /// Returns the next hop to advertise for a prefix, or `None` if its address family is not
    /// advertised.
    pub(super) fn next_hop(&self, net: &IpNet) -> Option<IpAddr> {
        self.next_hop_by_family[usize::from(net.addr().is_ipv6())]
    }
}

/// Returns the number of prefixes with these attributes that fit into one UPDATE.
fn max_prefixes_per_update(attributes: &RouteAttributes) -> usize {
    let lengths = attributes
        .communities
        .iter()
        .map(|community| match community {
            BgpCommunity::Standard(_) => 4,
            BgpCommunity::Large(_) => 12,
        });
    (MAX_MESSAGE_LEN - MAX_UPDATE_OVERHEAD).saturating_sub(lengths.sum()) / MAX_PREFIX_LEN
}

/// Whether a route with these attributes fits into an UPDATE. Any other route must not be advertised
/// (RFC 4271 section 9.2).
pub(super) fn fits_into_update(attributes: &RouteAttributes) -> bool {
    max_prefixes_per_update(attributes) > 0
}

/// Encodes a NOTIFICATION message in wire format.
pub(super) fn encode_notification(notification: &Notification) -> Vec<u8> {
    let Notification { code, data } = notification;
    let length = ((HEADER_LEN + 2 + data.len()) as u16).to_be_bytes();
    [&MARKER[..], &length, &[NOTIFICATION, code.0, code.1], data].concat()
}

/// Encodes a BGP message in wire format.
pub(super) fn encode_message(message: &BgpMessage) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    message.write(&mut bytes)?;
    Ok(bytes)
}

/// Builds this node's OPEN message, with its capabilities, for a session with `peer`.
pub(super) fn build_open(
    peer: &BgpPeerConfig,
    router_id: Ipv4Addr,
    ipv6: bool,
    restart_secs: Option<u16>,
) -> BgpMessage {
    let families = match (peer.advertise_only_session_family, ipv6) {
        (true, false) => vec![AddressType::Ipv4Unicast],
        (true, true) => vec![AddressType::Ipv6Unicast],
        (false, _) => vec![AddressType::Ipv4Unicast, AddressType::Ipv6Unicast],
    };
    let mut capabilities = vec![
        BgpCapability::FourOctetAs(FourOctetAsCapability::new(peer.local_asn)),
        BgpCapability::RouteRefresh,
    ];
    capabilities.extend(families.iter().map(|family| {
        BgpCapability::MultiProtocolExtensions(MultiProtocolExtensionsCapability::new(*family))
    }));
    if peer.interface.is_some() {
        // RFC 8950: advertise IPv4 routes with this node's IPv6 link-local address as the next hop.
        let ipv6_next_hop =
            ExtendedNextHopEncoding::new(AddressType::Ipv4Unicast, AddressFamily::IPv6);
        capabilities.push(BgpCapability::ExtendedNextHopEncoding(
            ExtendedNextHopEncodingCapability::new([ipv6_next_hop]),
        ));
    }
    if let Some(restart_secs) = restart_secs {
        // Set the Forwarding State bit, because the kernel program keeps forwarding while the agent
        // restarts.
        let preserved = families
            .iter()
            .map(|family| GracefulRestartAddressFamily::new(true, *family));
        let preserved: Vec<_> = preserved.collect();
        capabilities.push(BgpCapability::GracefulRestartCapability(
            GracefulRestartCapability::new(true, false, restart_secs, preserved),
        ));
    }
    let hold = u16::try_from(peer.hold_time.as_secs()).unwrap_or(u16::MAX);
    let asn = u16::try_from(peer.local_asn).unwrap_or(AS_TRANS);
    let parameters = [BgpOpenMessageParameter::new_capabilities(capabilities)];
    BgpMessage::Open(BgpOpenMessage::new(asn, hold, router_id, parameters))
}

/// Builds the End-of-RIB markers (RFC 4724) that follow the initial routes. They make the peer
/// delete stale routes from an earlier session.
pub(super) fn build_end_of_rib(params: &SessionParams) -> anyhow::Result<Vec<BgpMessage>> {
    let mut messages = Vec::new();
    if params.next_hop_by_family[0].is_some() {
        messages.push(build_update_message([], [], []));
    }
    if params.next_hop_by_family[1].is_some() {
        let nlri = Box::new([]);
        let empty_unreach = PathAttributeValue::MpUnreach(MpUnreach::Ipv6Unicast { nlri });
        messages.push(build_update_message(
            [],
            [build_path_attribute(empty_unreach)?],
            [],
        ));
    }
    Ok(messages)
}

/// Builds the UPDATE messages that change the peer's routes from `advertised` to `desired`.
pub(super) fn build_updates(
    advertised: &BTreeMap<IpNet, RouteAttributes>,
    desired: &BTreeMap<IpNet, RouteAttributes>,
    params: &SessionParams,
) -> anyhow::Result<Vec<BgpMessage>> {
    let mut messages = Vec::new();
    let withdrawn = advertised.keys().filter(|net| !desired.contains_key(net));
    let (v4, v6) = split_by_family(withdrawn);
    let per_update = max_prefixes_per_update(&RouteAttributes::default());
    for nets in v4.chunks(per_update) {
        messages.push(build_update_message(build_ipv4_nlri(nets)?, [], []));
    }
    for nets in v6.chunks(per_update) {
        let nlri = build_ipv6_nlri(nets)?.into();
        let unreach = PathAttributeValue::MpUnreach(MpUnreach::Ipv6Unicast { nlri });
        messages.push(build_update_message(
            [],
            [build_path_attribute(unreach)?],
            [],
        ));
    }
    let mut changed_routes: BTreeMap<&RouteAttributes, Vec<&IpNet>> = BTreeMap::new();
    for (net, attributes) in desired
        .iter()
        .filter(|(net, attributes)| advertised.get(net) != Some(*attributes))
    {
        changed_routes.entry(attributes).or_default().push(net);
    }
    for (attributes, nets) in changed_routes {
        let per_update = max_prefixes_per_update(attributes).max(1);
        let common = common_path_attributes(attributes, params)?;
        let (v4, v6) = split_by_family(nets.into_iter());
        if let Some(next_hop) = params.next_hop_by_family[0] {
            for nets in v4.chunks(per_update) {
                let (mut path_attributes, nlri) = (common.clone(), build_ipv4_nlri(nets)?);
                if let IpAddr::V4(next_hop) = next_hop {
                    let next_hop = PathAttributeValue::NextHop(NextHop::new(next_hop));
                    path_attributes.push(build_path_attribute(next_hop)?);
                    messages.push(build_update_message([], path_attributes, nlri));
                } else {
                    let reach = MpReach::Ipv4Unicast {
                        next_hop,
                        next_hop_local: None,
                        nlri: nlri.into(),
                    };
                    path_attributes.push(build_path_attribute(PathAttributeValue::MpReach(reach))?);
                    messages.push(build_update_message([], path_attributes, []));
                }
            }
        }
        if let Some(IpAddr::V6(next_hop_global)) = params.next_hop_by_family[1] {
            for nets in v6.chunks(per_update) {
                let mut path_attributes = common.clone();
                let reach = MpReach::Ipv6Unicast {
                    next_hop_global,
                    next_hop_local: None,
                    nlri: build_ipv6_nlri(nets)?.into(),
                };
                path_attributes.push(build_path_attribute(PathAttributeValue::MpReach(reach))?);
                messages.push(build_update_message([], path_attributes, []));
            }
        }
    }
    Ok(messages)
}

/// Builds the path attributes that IPv4 and IPv6 routes share: ORIGIN, AS_PATH, LOCAL_PREF and
/// communities.
fn common_path_attributes(
    attributes: &RouteAttributes,
    params: &SessionParams,
) -> anyhow::Result<Vec<PathAttribute>> {
    let asns = match params.is_ibgp {
        true => Vec::new(),
        false => vec![params.local_asn; 1 + usize::from(attributes.as_path_prepends)],
    };
    let sequence = AsPathSegmentType::AsSequence;
    let path = match (&asns[..], params.supports_four_octet_asn) {
        ([], true) => AsPath::as4_path_segments([]),
        ([], false) => AsPath::as2_path_segments([]),
        (path, true) => AsPath::as4_path_segments([As4PathSegment::new(sequence, path)]),
        (path, false) => {
            let two_octet_asns = path
                .iter()
                .map(|asn| u16::try_from(*asn).unwrap_or(AS_TRANS));
            let two_octet_asns: Vec<u16> = two_octet_asns.collect();
            AsPath::as2_path_segments([As2PathSegment::new(sequence, two_octet_asns)])
        }
    };
    let mut values = vec![
        PathAttributeValue::Origin(Origin::IGP),
        PathAttributeValue::AsPath(path),
    ];
    if !params.is_ibgp && !params.supports_four_octet_asn && params.local_asn > u16::MAX.into() {
        let full_path = As4PathSegment::new(sequence, asns);
        values.push(PathAttributeValue::As4Path(As4Path::new([full_path])));
    }
    if params.is_ibgp {
        let preference = attributes.local_pref.unwrap_or(DEFAULT_LOCAL_PREF);
        values.push(PathAttributeValue::LocalPreference(LocalPreference::new(
            preference,
        )));
    }
    let (mut standard, mut large) = (Vec::new(), Vec::new());
    for community in &attributes.communities {
        match *community {
            BgpCommunity::Standard(value) => standard.push(Community::new(value)),
            BgpCommunity::Large([a, b, c]) => large.push(LargeCommunity::new(a, b, c)),
        }
    }
    if !standard.is_empty() {
        values.push(PathAttributeValue::Communities(Communities::new(standard)));
    }
    if !large.is_empty() {
        let large = LargeCommunities::new(large);
        values.push(PathAttributeValue::LargeCommunities(large));
    }
    values.into_iter().map(build_path_attribute).collect()
}

fn build_update_message(
    withdrawn: impl Into<Box<[Ipv4UnicastAddress]>>,
    attributes: impl Into<Box<[PathAttribute]>>,
    nets: impl Into<Box<[Ipv4UnicastAddress]>>,
) -> BgpMessage {
    BgpMessage::Update(BgpUpdateMessage::new(withdrawn, attributes, nets))
}

/// Wraps a value in a path attribute, with the flags that its type requires.
fn build_path_attribute(value: PathAttributeValue) -> anyhow::Result<PathAttribute> {
    let optional = value.can_be_optional().unwrap_or(true);
    let transitive = value.can_be_transitive().unwrap_or(true);
    let extended_length = matches!(
        value,
        PathAttributeValue::MpReach(_)
            | PathAttributeValue::MpUnreach(_)
            | PathAttributeValue::Communities(_)
            | PathAttributeValue::LargeCommunities(_)
    );
    match PathAttribute::from(optional, transitive, false, extended_length, value) {
        Ok(attribute) => Ok(attribute),
        Err((value, _)) => bail!("a path attribute cannot be encoded: {value:?}"),
    }
}

fn split_by_family<'a>(nets: impl Iterator<Item = &'a IpNet>) -> (Vec<Ipv4Net>, Vec<Ipv6Net>) {
    let (mut v4, mut v6) = (Vec::new(), Vec::new());
    for net in nets {
        match net {
            IpNet::V4(net) => v4.push(*net),
            IpNet::V6(net) => v6.push(*net),
        }
    }
    (v4, v6)
}

fn build_ipv4_nlri(nets: &[Ipv4Net]) -> anyhow::Result<Vec<Ipv4UnicastAddress>> {
    let nlri = nets.iter().map(|net| {
        let unicast = Ipv4Unicast::from_net(*net)
            .ok()
            .context("invalid IPv4 unicast prefix")?;
        Ok(Ipv4UnicastAddress::new_no_path_id(unicast))
    });
    nlri.collect()
}

fn build_ipv6_nlri(nets: &[Ipv6Net]) -> anyhow::Result<Vec<Ipv6UnicastAddress>> {
    let nlri = nets.iter().map(|net| {
        let unicast = Ipv6Unicast::from_net(*net)
            .ok()
            .context("invalid IPv6 unicast prefix")?;
        Ok(Ipv6UnicastAddress::new(None, unicast))
    });
    nlri.collect()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    #[test]
    fn no_update_exceeds_the_maximum_message_length() {
        let params = SessionParams {
            is_ibgp: false,
            local_asn: 4_200_000_001,
            supports_four_octet_asn: false,
            next_hop_by_family: [None, Some(Ipv6Addr::LOCALHOST.into())],
        };
        for large_communities in [0, 150, 323] {
            let large = (0..large_communities).map(|value| BgpCommunity::Large([1, 2, value]));
            let attributes = RouteAttributes {
                local_pref: None,
                as_path_prepends: 10,
                communities: large.chain([BgpCommunity::Standard(7)]).collect(),
            };
            assert!(fits_into_update(&attributes));
            let hosts = (0..300).map(|host| Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, host));
            let routes = hosts.map(|host| (IpAddr::V6(host).into(), attributes.clone()));
            let (routes, none) = (routes.collect(), BTreeMap::new());
            let advertisements = build_updates(&none, &routes, &params).unwrap();
            let withdrawals = build_updates(&routes, &none, &params).unwrap();
            for update in advertisements.iter().chain(&withdrawals) {
                assert!(encode_message(update).unwrap().len() <= MAX_MESSAGE_LEN);
            }
        }
        assert!(!fits_into_update(&RouteAttributes {
            communities: (0..1020).map(BgpCommunity::Standard).collect(),
            ..RouteAttributes::default()
        }));
    }
}
