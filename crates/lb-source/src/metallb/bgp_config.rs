//! BGPPeers → [`Router`]s; BGPAdvertisements → [`RouteAdvertisement`]s, with their communities by value.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use lb_model::{
    Asn, Detection, Password, Pool, RouteAdvertisement, RouteAttributes, RouteCommunity, Router,
};

use super::{
    NAMESPACE, Named,
    advertisements::chosen,
    bgp::{BfdProfile, BfdProfileSpec, BgpAdvertisement, BgpPeer, BgpPeerSpec, Community},
    password_secret::{Credential, TYPE},
    selectors,
};
use crate::{
    About, Findings,
    duration::parse_duration,
    object::{Key, Object, Sourced},
    rules::Objection,
};

/// Where routers listen unless said.
pub(crate) const PORT: u16 = 179;
/// How long a router may be silent unless said.
const HOLD: Duration = Duration::from_secs(90);
/// The shortest that BGP knows, but for never (RFC 4271 section 4.2).
const SHORTEST_HOLD: Duration = Duration::from_secs(3);
/// The longest: it is a number of 16 bits.
const LONGEST_HOLD: Duration = Duration::from_secs(u16::MAX as u64);
/// How long after a failure a router is tried again unless said.
const RETRY: Duration = Duration::from_secs(10);
/// The longest password that the kernel takes.
const LONGEST_PASSWORD: usize = 80;

/// Reads the routers.
pub(super) fn read(
    objects: &BTreeMap<String, Named<'_, BgpPeer>>,
    profiles: &BTreeMap<String, Named<'_, BfdProfile>>,
    credentials: &[&Sourced<Credential>],
    findings: &mut Findings,
) -> BTreeMap<String, Router> {
    let profiles: BTreeMap<&str, Option<Detection>> = profiles
        .iter()
        .map(|(name, it)| {
            let terms = detection(&it.object.spec, &mut it.about(findings));
            (name.as_str(), terms)
        })
        .collect();
    let routers = objects.iter().filter_map(|(name, object)| {
        let router = router(
            &object.object.spec,
            &profiles,
            credentials,
            &mut object.about(findings),
        )?;
        Some((name.clone(), router))
    });
    routers.collect()
}

/// How a profile has BFD spoken, with MetalLB's values for what it does not say.
fn detection(spec: &BfdProfileSpec, about: &mut About<'_>) -> Option<Detection> {
    let mut number = |field: &str, number: Option<u32>, otherwise: u32, least: u32, most: u32| {
        let number = number.unwrap_or(otherwise);
        let fits = (least..=most).contains(&number);
        let number = fits.then_some(number).ok_or_else(|| {
            let remedy = format!("use a number from {least} to {most}");
            Objection::new(format!("{number} is out of range"), remedy)
        });
        about.read_in(&format!("spec.{field}"), number)
    };
    let receive = number("receiveInterval", spec.receive_interval, 300, 10, 60_000);
    let transmit = number("transmitInterval", spec.transmit_interval, 300, 10, 60_000);
    let multiplier = number("detectMultiplier", spec.detect_multiplier, 3, 2, 255);
    let minimum_ttl = number("minimumTtl", spec.minimum_ttl, 254, 1, 254);
    if spec.echo_mode == Some(true) {
        about.note(
            "spec.echoMode and spec.echoInterval are not supported, so failures are detected by control \
             packets alone; lower spec.receiveInterval and spec.transmitInterval instead",
        );
    }
    Some(Detection {
        transmit: Duration::from_millis(transmit?.into()),
        receive: Duration::from_millis(receive?.into()),
        multiplier: multiplier? as u8,
        passive: spec.passive_mode.unwrap_or(false),
        minimum_ttl: minimum_ttl? as u8,
    })
}

/// A router of which nothing else is said.
pub(crate) fn plain(address: SocketAddr, asn: u32, local_asn: u32) -> Router {
    Router {
        address,
        asn: Asn::Number(asn),
        local_asn,
        interface: None,
        vrf: None,
        source: None,
        id: None,
        hold_time: HOLD,
        keepalive: None,
        retry: RETRY,
        password: None,
        multihop: false,
        restarts_gracefully: false,
        one_family: false,
        detection: None,
        node_selectors: Vec::new(),
    }
}

/// How BFD is spoken unless said.
pub(crate) const DETECTION: Detection = Detection {
    transmit: Duration::from_millis(300),
    receive: Duration::from_millis(300),
    multiplier: 3,
    passive: false,
    minimum_ttl: 254,
};

fn router(
    spec: &BgpPeerSpec,
    profiles: &BTreeMap<&str, Option<Detection>>,
    credentials: &[&Sourced<Credential>],
    about: &mut About<'_>,
) -> Option<Router> {
    let profile = spec.bfd_profile.as_deref().filter(|it| !it.is_empty());
    let detection = profile.and_then(|name| {
        let known = profiles.get(name).copied().ok_or_else(|| {
            let what = format!("there is no BFDProfile {name}");
            Objection::new(what, "add it, or name another one")
        });
        about.read_in("spec.bfdProfile", known)?
    });
    if detection.is_some() && spec.graceful_restart == Some(true) {
        about.note(
            "BFD ends the routes that the router keeps while an agent restarts: leave out spec.bfdProfile or \
             spec.enableGracefulRestart, unless the router has `bfd graceful`",
        );
    }
    let ip = |field: &str, text: &Option<String>, about: &mut About<'_>| {
        let text = text.as_ref().filter(|it| !it.is_empty())?;
        let ip = text.parse::<IpAddr>().map_err(|_| {
            let what = format!("`{text}` is not an IP address");
            Objection::new(what, "write it as 192.168.56.1")
        });
        about.read_in(&format!("spec.{field}"), ip)
    };
    let given = |text: &&String| !text.is_empty();
    let interface = spec.interface.as_ref().filter(given);
    let address = match (spec.peer_address.as_ref().filter(given), interface) {
        (Some(_), None) => ip("peerAddress", &spec.peer_address, about),
        (None, Some(_)) => Some(Ipv6Addr::UNSPECIFIED.into()),
        (Some(_), Some(_)) => {
            let what = "it has both spec.peerAddress and spec.interface";
            about.problem(what, "leave one of them out");
            None
        }
        (None, None) => {
            let what = "spec.peerAddress is missing";
            about.problem(what, "write the router's address, or spec.interface");
            None
        }
    };
    let source = ip("sourceAddress", &spec.source_address, about);
    let id = match ip("routerID", &spec.router_id, about) {
        Some(IpAddr::V4(id)) => Some(id),
        Some(IpAddr::V6(_)) => {
            let what = "spec.routerID is an IPv6 address";
            about.problem(what, "write an IPv4 address, or leave it out");
            None
        }
        None => None,
    };
    let asn = match (spec.peer_asn.unwrap_or(0), spec.dynamic_asn.as_deref()) {
        (1.., None | Some("")) => Some(Asn::Number(spec.peer_asn.unwrap_or(0))),
        (0, Some("internal")) => Some(Asn::Internal),
        (0, Some("external")) => Some(Asn::External),
        _ => {
            let what = "it needs one of spec.peerASN and spec.dynamicASN";
            about.problem(what, "write a number, or `internal` or `external`");
            None
        }
    };
    if spec.my_asn == 0 {
        about.problem("spec.myASN is 0", "write the nodes' autonomous system");
    }
    let span = |field: &str, text: &Option<String>, least: Duration, about: &mut About<'_>| {
        let text = text.as_ref().filter(|it| !it.is_empty())?;
        let fits = |it: &Duration| it.is_zero() || (least..=LONGEST_HOLD).contains(it);
        let span = seconds(text).filter(fits).ok_or_else(|| {
            let what = format!("`{text}` is not a valid duration here");
            Objection::new(what, format!("write it as 90s or 1m30s, from {least:?}"))
        });
        about.read_in(&format!("spec.{field}"), span)
    };
    let second = Duration::from_secs(1);
    let hold_time = span("holdTime", &spec.hold_time, SHORTEST_HOLD, about).unwrap_or(HOLD);
    let keepalive = span("keepaliveTime", &spec.keepalive_time, second, about);
    let retry = span("connectTime", &spec.connect_time, second, about).unwrap_or(RETRY);
    let secret = spec.password_secret.as_ref();
    let secret = secret.filter(|it| it.name.as_ref().is_some_and(|it| !it.is_empty()));
    let plain_text = spec.password.clone().filter(|it| !it.is_empty());
    let mut place = "spec.password".to_owned();
    let password = match secret {
        None => plain_text,
        Some(secret) => {
            let key = Key {
                namespace: secret.namespace.clone().unwrap_or(NAMESPACE.to_owned()),
                name: secret.name.clone().unwrap_or_default(),
            };
            let mut all = credentials.iter();
            let found = all.find(|it| it.object.key() == key);
            let password = found.and_then(|it| it.object.password.clone());
            let password = password.ok_or_else(|| {
                let what = format!("there is no Secret {key} of type {TYPE} with a password");
                Objection::new(what, "add it, and allow the agent to list Secrets there")
            });
            place = format!("the password of Secret {key}");
            Some(about.read_in("spec.passwordSecret", password)?.0)
        }
    };
    if password
        .as_ref()
        .is_some_and(|it| it.len() > LONGEST_PASSWORD)
    {
        let remedy = format!("use up to {LONGEST_PASSWORD} characters");
        about.problem(format!("{place} is too long"), remedy);
    }
    let node_selectors = selectors("nodeSelectors", spec.node_selectors.as_ref(), about);
    let port = spec.peer_port.filter(|it| *it != 0).unwrap_or(PORT);
    let local_asn = spec.local_asn.filter(|it| *it != 0).unwrap_or(spec.my_asn);
    // A session by an interface is of IPv6 whatever it is for.
    let single_stack = spec.dual_stack == Some(false) && interface.is_none();
    Some(Router {
        asn: asn?,
        interface: interface.cloned(),
        vrf: spec.vrf.clone().filter(|it| !it.is_empty()),
        source,
        id,
        hold_time,
        keepalive: keepalive.filter(|it| !it.is_zero()),
        retry: retry.max(second),
        password: password.map(Password),
        multihop: spec.ebgp_multi_hop.unwrap_or(false),
        restarts_gracefully: spec.graceful_restart.unwrap_or(false),
        one_family: single_stack || spec.disable_mp == Some(true),
        detection,
        node_selectors,
        ..plain(SocketAddr::new(address?, port), 0, local_asn)
    })
}

/// Reads what they are told.
pub(super) fn routes(
    objects: &BTreeMap<String, Named<'_, BgpAdvertisement>>,
    pools: &BTreeMap<String, Pool>,
    communities: &BTreeMap<String, Named<'_, Community>>,
    findings: &mut Findings,
) -> BTreeMap<String, RouteAdvertisement> {
    let aliases = communities.values();
    let aliases = aliases.flat_map(|it| it.object.spec.communities.iter().flatten());
    let aliases: BTreeMap<&str, &str> = aliases
        .map(|it| (it.name.as_str(), it.value.as_str()))
        .collect();
    let routes = objects.iter().map(|(name, object)| {
        let about = &mut object.about(findings);
        let spec = &object.object.spec;
        let lengths = [
            ("aggregationLength", spec.aggregation_length, 32),
            ("aggregationLengthV6", spec.aggregation_length_v6, 128),
        ];
        let lengths = lengths.map(|(field, length, most)| {
            let length = u8::try_from(length.unwrap_or(most.into())).ok();
            let length = length.filter(|it| (1..=most).contains(it)).ok_or_else(|| {
                Objection::new("out of range", format!("use a number from 1 to {most}"))
            });
            about
                .read_in(&format!("spec.{field}"), length)
                .unwrap_or(most)
        });
        let communities = spec.communities.iter().flatten().filter_map(|text| {
            let value = aliases.get(text.as_str()).copied().unwrap_or(text);
            let value = community(value).ok_or_else(|| {
                let what = format!("`{text}` is neither a community nor the name of one");
                let remedy =
                    "write it as 65535:65281 or large:65535:1:2, or name one in a Community";
                Objection::new(what, remedy)
            });
            about.read_in("spec.communities", value)
        });
        let communities = communities.collect();
        let prepends = u8::try_from(spec.as_path_prepend.unwrap_or(0)).ok();
        let prepends = prepends
            .filter(|it| *it <= 10)
            .ok_or_else(|| Objection::new("out of range", "use a number from 1 to 10"));
        let prepends = about.read_in("spec.asPathPrepend", prepends).unwrap_or(0);
        let (names, labels) = (&spec.ip_address_pools, &spec.ip_address_pool_selectors);
        let advertisement = RouteAdvertisement {
            unpooled: false,
            pools: chosen(names.as_ref(), labels.as_ref(), pools, about),
            node_selectors: selectors("nodeSelectors", spec.node_selectors.as_ref(), about),
            service_selectors: selectors(
                "serviceSelectors",
                spec.service_selectors.as_ref(),
                about,
            ),
            routers: spec.peers.iter().flatten().cloned().collect(),
            lengths,
            attributes: RouteAttributes {
                local_pref: spec.local_pref.filter(|it| *it != 0),
                prepends,
                communities,
            },
        };
        (name.clone(), advertisement)
    });
    routes.collect()
}

/// `65535:65281`, or `large:65535:1:2`.
pub(crate) fn community(text: &str) -> Option<RouteCommunity> {
    fn numbers<T: std::str::FromStr, const N: usize>(text: &str) -> Option<[T; N]> {
        let numbers: Option<Vec<T>> = text.split(':').map(|it| it.parse().ok()).collect();
        numbers?.try_into().ok()
    }
    if let Some(large) = text.strip_prefix("large:") {
        return numbers(large).map(RouteCommunity::Large);
    }
    let [asn, value]: [u16; 2] = numbers(text)?;
    let value = u32::from(asn) << 16 | u32::from(value);
    Some(RouteCommunity::Standard(value))
}

/// Reads a span of time as Go writes it, `1m30s` or `1.5h`; parts of a second are dropped,
/// as BGP knows none.
pub(super) fn seconds(text: &str) -> Option<Duration> {
    parse_duration(text).map(|duration| Duration::from_secs(duration.as_secs()))
}
