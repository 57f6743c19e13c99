//! The messages of a session: what this node says, and as much as it has to understand.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr},
};

use anyhow::{Context, bail, ensure};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use lb_model::{RouteAttributes, RouteCommunity, Router};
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
    wire::deserializer::BgpParsingContext,
};
use netgauze_iana::address_family::{AddressFamily, AddressType};
use netgauze_parse_utils::{WritablePdu, reader::SliceReader, traits::ParseFromWithOneInput};
use tokio::io::{AsyncRead, AsyncReadExt};

/// What stands for a number of 32 bits where there is room for 16 (RFC 6793).
const TRANS: u16 = 23_456;
/// Marker, length and type.
const HEADER: usize = 19;
/// The longest message.
const LONGEST: usize = 4096;
const UPDATE: u8 = 2;
/// Networks of a message: of either family they fit.
const AT_ONCE: usize = 128;
/// How much routes are preferred within an autonomous system unless said.
const LOCAL_PREF: u32 = 100;
/// For how many seconds a router keeps routes while an agent restarts.
const RESTART: u16 = 120;

/// What routes are told by, beside their own attributes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Terms {
    /// Whether both sides are of one autonomous system.
    pub(super) internal: bool,
    pub(super) local_asn: u32,
    /// Whether the router knows numbers of 32 bits.
    pub(super) four_octets: bool,
    /// Where it sends packets of IPv4, and of IPv6; none where it is told no such routes.
    pub(super) next_hops: [Option<IpAddr>; 2],
}

impl Terms {
    /// Where the router sends packets for a network.
    pub(super) fn next_hop(&self, net: &IpNet) -> Option<IpAddr> {
        self.next_hops[usize::from(net.addr().is_ipv6())]
    }
}

/// Reads a message; none where it is about the router's own routes.
pub(super) async fn read(
    stream: &mut (impl AsyncRead + Unpin),
) -> anyhow::Result<Option<BgpMessage>> {
    let mut frame = vec![0; HEADER];
    let read = stream.read_exact(&mut frame).await;
    read.map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => anyhow::anyhow!("the router closed the connection"),
        _ => error.into(),
    })?;
    let len = usize::from(u16::from_be_bytes([frame[16], frame[17]]));
    ensure!(
        (HEADER..=LONGEST).contains(&len) && frame[..16] == [0xff; 16],
        "the router sends something else than BGP"
    );
    frame.resize(len, 0);
    stream.read_exact(&mut frame[HEADER..]).await?;
    if frame[18] == UPDATE {
        return Ok(None);
    }
    let mut context = BgpParsingContext::default();
    let message = BgpMessage::parse(&mut SliceReader::new(&frame), &mut context);
    message.map(Some).context("the router's message")
}

/// A message as it is sent.
pub(super) fn bytes(message: &BgpMessage) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    message.write(&mut bytes)?;
    Ok(bytes)
}

/// What a node says of itself.
pub(super) fn open(router: &Router, id: Ipv4Addr, ipv6: bool) -> BgpMessage {
    let families = match (router.one_family, ipv6) {
        (true, false) => vec![AddressType::Ipv4Unicast],
        (true, true) => vec![AddressType::Ipv6Unicast],
        (false, _) => vec![AddressType::Ipv4Unicast, AddressType::Ipv6Unicast],
    };
    let mut capabilities = vec![
        BgpCapability::FourOctetAs(FourOctetAsCapability::new(router.local_asn)),
        BgpCapability::RouteRefresh,
    ];
    capabilities.extend(families.iter().map(|family| {
        BgpCapability::MultiProtocolExtensions(MultiProtocolExtensionsCapability::new(*family))
    }));
    if router.interface.is_some() {
        // RFC 8950: routes of IPv4 lead to this node's link-local address.
        let by_v6 = ExtendedNextHopEncoding::new(AddressType::Ipv4Unicast, AddressFamily::IPv6);
        capabilities.push(BgpCapability::ExtendedNextHopEncoding(
            ExtendedNextHopEncodingCapability::new([by_v6]),
        ));
    }
    if router.restarts_gracefully {
        // The kernel goes on balancing meanwhile.
        let kept = families
            .iter()
            .map(|family| GracefulRestartAddressFamily::new(true, *family));
        let kept: Vec<_> = kept.collect();
        capabilities.push(BgpCapability::GracefulRestartCapability(
            GracefulRestartCapability::new(true, false, RESTART, kept),
        ));
    }
    let hold = u16::try_from(router.hold_time.as_secs()).unwrap_or(u16::MAX);
    let asn = u16::try_from(router.local_asn).unwrap_or(TRANS);
    let parameters = [BgpOpenMessageParameter::new_capabilities(capabilities)];
    BgpMessage::Open(BgpOpenMessage::new(asn, hold, id, parameters))
}

/// The end of what is told after a session has begun (RFC 4724): routes of before are over.
pub(super) fn end_of_routes(terms: &Terms) -> anyhow::Result<Vec<BgpMessage>> {
    let mut messages = Vec::new();
    if terms.next_hops[0].is_some() {
        messages.push(update([], [], []));
    }
    if terms.next_hops[1].is_some() {
        let nlri = Box::new([]);
        let none = PathAttributeValue::MpUnreach(MpUnreach::Ipv6Unicast { nlri });
        messages.push(update([], [attribute(none)?], []));
    }
    Ok(messages)
}

/// What makes a router that knows `told` know `wanted`.
pub(super) fn updates(
    told: &BTreeMap<IpNet, RouteAttributes>,
    wanted: &BTreeMap<IpNet, RouteAttributes>,
    terms: &Terms,
) -> anyhow::Result<Vec<BgpMessage>> {
    let mut messages = Vec::new();
    let gone = told.keys().filter(|it| !wanted.contains_key(it));
    let (v4, v6) = by_family(gone);
    for nets in v4.chunks(AT_ONCE) {
        messages.push(update(nlri_v4(nets)?, [], []));
    }
    for nets in v6.chunks(AT_ONCE) {
        let nlri = nlri_v6(nets)?.into();
        let gone = PathAttributeValue::MpUnreach(MpUnreach::Ipv6Unicast { nlri });
        messages.push(update([], [attribute(gone)?], []));
    }
    let mut news: BTreeMap<&RouteAttributes, Vec<&IpNet>> = BTreeMap::new();
    for (net, attributes) in wanted.iter().filter(|(net, it)| told.get(net) != Some(*it)) {
        news.entry(attributes).or_default().push(net);
    }
    for (attributes, nets) in news {
        let common = common(attributes, terms)?;
        let (v4, v6) = by_family(nets.into_iter());
        if let Some(next_hop) = terms.next_hops[0] {
            for nets in v4.chunks(AT_ONCE) {
                let (mut all, nlri) = (common.clone(), nlri_v4(nets)?);
                if let IpAddr::V4(next_hop) = next_hop {
                    let next_hop = PathAttributeValue::NextHop(NextHop::new(next_hop));
                    all.push(attribute(next_hop)?);
                    messages.push(update([], all, nlri));
                } else {
                    let reach = MpReach::Ipv4Unicast {
                        next_hop,
                        next_hop_local: None,
                        nlri: nlri.into(),
                    };
                    all.push(attribute(PathAttributeValue::MpReach(reach))?);
                    messages.push(update([], all, []));
                }
            }
        }
        if let Some(IpAddr::V6(next_hop_global)) = terms.next_hops[1] {
            for nets in v6.chunks(AT_ONCE) {
                let mut all = common.clone();
                let reach = MpReach::Ipv6Unicast {
                    next_hop_global,
                    next_hop_local: None,
                    nlri: nlri_v6(nets)?.into(),
                };
                all.push(attribute(PathAttributeValue::MpReach(reach))?);
                messages.push(update([], all, []));
            }
        }
    }
    Ok(messages)
}

/// The attributes that routes of both families have.
fn common(attributes: &RouteAttributes, terms: &Terms) -> anyhow::Result<Vec<PathAttribute>> {
    let asns = match terms.internal {
        true => Vec::new(),
        false => vec![terms.local_asn; 1 + usize::from(attributes.prepends)],
    };
    let sequence = AsPathSegmentType::AsSequence;
    let path = match (&asns[..], terms.four_octets) {
        ([], true) => AsPath::as4_path_segments([]),
        ([], false) => AsPath::as2_path_segments([]),
        (path, true) => AsPath::as4_path_segments([As4PathSegment::new(sequence, path)]),
        (path, false) => {
            let short = path.iter().map(|it| u16::try_from(*it).unwrap_or(TRANS));
            let short: Vec<u16> = short.collect();
            AsPath::as2_path_segments([As2PathSegment::new(sequence, short)])
        }
    };
    let mut values = vec![
        PathAttributeValue::Origin(Origin::IGP),
        PathAttributeValue::AsPath(path),
    ];
    if !terms.internal && !terms.four_octets && terms.local_asn > u16::MAX.into() {
        let whole = As4PathSegment::new(sequence, asns);
        values.push(PathAttributeValue::As4Path(As4Path::new([whole])));
    }
    if terms.internal {
        let preference = attributes.local_pref.unwrap_or(LOCAL_PREF);
        values.push(PathAttributeValue::LocalPreference(LocalPreference::new(
            preference,
        )));
    }
    let (mut standard, mut large) = (Vec::new(), Vec::new());
    for community in &attributes.communities {
        match *community {
            RouteCommunity::Standard(value) => standard.push(Community::new(value)),
            RouteCommunity::Large([a, b, c]) => large.push(LargeCommunity::new(a, b, c)),
        }
    }
    if !standard.is_empty() {
        values.push(PathAttributeValue::Communities(Communities::new(standard)));
    }
    if !large.is_empty() {
        let large = LargeCommunities::new(large);
        values.push(PathAttributeValue::LargeCommunities(large));
    }
    values.into_iter().map(attribute).collect()
}

fn update(
    withdrawn: impl Into<Box<[Ipv4UnicastAddress]>>,
    attributes: impl Into<Box<[PathAttribute]>>,
    nets: impl Into<Box<[Ipv4UnicastAddress]>>,
) -> BgpMessage {
    BgpMessage::Update(BgpUpdateMessage::new(withdrawn, attributes, nets))
}

/// An attribute with the flags that its kind has.
fn attribute(value: PathAttributeValue) -> anyhow::Result<PathAttribute> {
    let optional = value.can_be_optional().unwrap_or(true);
    let transitive = value.can_be_transitive().unwrap_or(true);
    let long = matches!(
        value,
        PathAttributeValue::MpReach(_)
            | PathAttributeValue::MpUnreach(_)
            | PathAttributeValue::Communities(_)
            | PathAttributeValue::LargeCommunities(_)
    );
    match PathAttribute::from(optional, transitive, false, long, value) {
        Ok(attribute) => Ok(attribute),
        Err((value, _)) => bail!("an attribute cannot be told: {value:?}"),
    }
}

fn by_family<'a>(nets: impl Iterator<Item = &'a IpNet>) -> (Vec<Ipv4Net>, Vec<Ipv6Net>) {
    let (mut v4, mut v6) = (Vec::new(), Vec::new());
    for net in nets {
        match net {
            IpNet::V4(net) => v4.push(*net),
            IpNet::V6(net) => v6.push(*net),
        }
    }
    (v4, v6)
}

fn nlri_v4(nets: &[Ipv4Net]) -> anyhow::Result<Vec<Ipv4UnicastAddress>> {
    let nlri = nets.iter().map(|net| {
        let unicast = Ipv4Unicast::from_net(*net).ok().context("a network")?;
        Ok(Ipv4UnicastAddress::new_no_path_id(unicast))
    });
    nlri.collect()
}

fn nlri_v6(nets: &[Ipv6Net]) -> anyhow::Result<Vec<Ipv6UnicastAddress>> {
    let nlri = nets.iter().map(|net| {
        let unicast = Ipv6Unicast::from_net(*net).ok().context("a network")?;
        Ok(Ipv6UnicastAddress::new(None, unicast))
    });
    nlri.collect()
}
