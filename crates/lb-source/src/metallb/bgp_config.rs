//! Translates BGPPeers into [`BgpPeerConfig`]s and BGPAdvertisements into
//! [`BgpAdvertisementConfig`]s. Community names are resolved to their values.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use lb_model::{
    BfdConfig, BgpAdvertisementConfig, BgpCommunity, BgpPeerConfig, InvalidPassword, Password,
    PeerAsn, Pool, RouteAttributes,
};

use super::{
    NAMESPACE, ObjectWithNameAndOrigin,
    advertisements::pools_selected_by_advertisement,
    bgp::{BfdProfile, BfdProfileSpec, BgpAdvertisement, BgpPeer, BgpPeerSpec, Community},
    parse_selectors,
    password_secret::{PasswordSecret, SECRET_TYPE},
};
use crate::{
    Diagnostics, ObjectDiagnostics,
    duration::parse_duration,
    object::{KubeObject, ObjectKey, WithOrigin},
    rules::ValidationError,
};

/// The default TCP port of a BGP peer.
pub(crate) const BGP_PORT: u16 = 179;
/// The default BGP hold time.
const DEFAULT_HOLD_TIME: Duration = Duration::from_secs(90);
/// The minimum BGP hold time other than zero, which disables the timer (RFC 4271 section 4.2).
const MIN_HOLD_TIME: Duration = Duration::from_secs(3);
/// The maximum BGP hold time: the OPEN message carries it as a 16-bit number of seconds.
const MAX_HOLD_TIME: Duration = Duration::from_secs(u16::MAX as u64);
/// The default delay before reconnecting to a BGP peer after a failure.
const DEFAULT_CONNECT_RETRY: Duration = Duration::from_secs(10);

/// Validates and translates the BGPPeers, and resolves the BFDProfiles and Secrets that they refer
/// to.
pub(super) fn translate_peers(
    objects: &BTreeMap<String, ObjectWithNameAndOrigin<'_, BgpPeer>>,
    profiles: &BTreeMap<String, ObjectWithNameAndOrigin<'_, BfdProfile>>,
    password_secrets: &[&WithOrigin<PasswordSecret>],
    diagnostics: &mut Diagnostics,
) -> BTreeMap<String, BgpPeerConfig> {
    let profiles: BTreeMap<&str, Option<BfdConfig>> = profiles
        .iter()
        .map(|(name, profile)| {
            let bfd_profile =
                translate_bfd_profile(&profile.object.spec, &mut profile.reporter(diagnostics));
            (name.as_str(), bfd_profile)
        })
        .collect();
    let peers = objects.iter().filter_map(|(name, object)| {
        let peer = translate_peer(
            &object.object.spec,
            &profiles,
            password_secrets,
            &mut object.reporter(diagnostics),
        )?;
        Some((name.clone(), peer))
    });
    peers.collect()
}

/// Validates a BFDProfile and fills in MetalLB's defaults for unset fields. Returns `None` if a
/// value is out of range.
fn translate_bfd_profile(
    spec: &BfdProfileSpec,
    reporter: &mut ObjectDiagnostics<'_>,
) -> Option<BfdConfig> {
    let mut number = |field: &str, number: Option<u32>, default: u32, min: u32, max: u32| {
        let number = number.unwrap_or(default);
        let in_range = (min..=max).contains(&number);
        let number = in_range.then_some(number).ok_or_else(|| {
            let remedy = format!("use a number from {min} to {max}");
            ValidationError::new(format!("{number} is out of range"), remedy)
        });
        reporter.ok_or_report_field(&format!("spec.{field}"), number)
    };
    let receive = number("receiveInterval", spec.receive_interval, 300, 10, 60_000);
    let transmit = number("transmitInterval", spec.transmit_interval, 300, 10, 60_000);
    let multiplier = number("detectMultiplier", spec.detect_multiplier, 3, 2, 255);
    let minimum_ttl = number("minimumTtl", spec.minimum_ttl, 1, 1, 254);
    if spec.echo_mode == Some(true) {
        reporter.warn(
            "spec.echoMode and spec.echoInterval are not supported, so failures are detected by control \
             packets alone; lower spec.receiveInterval and spec.transmitInterval instead",
        );
    }
    Some(BfdConfig {
        min_tx_interval: Duration::from_millis(transmit?.into()),
        min_rx_interval: Duration::from_millis(receive?.into()),
        detect_multiplier: multiplier? as u8,
        passive: spec.passive_mode.unwrap_or(false),
        minimum_ttl: minimum_ttl? as u8,
    })
}

/// Returns a BGP peer with the given address and AS numbers, and defaults for all other settings.
pub(crate) fn peer_with_defaults(address: SocketAddr, asn: u32, local_asn: u32) -> BgpPeerConfig {
    BgpPeerConfig {
        address,
        asn: PeerAsn::Number(asn),
        local_asn,
        interface: None,
        vrf: None,
        source_address: None,
        router_id: None,
        hold_time: DEFAULT_HOLD_TIME,
        keepalive: None,
        connect_retry: DEFAULT_CONNECT_RETRY,
        password: None,
        multihop: false,
        graceful_restart: None,
        advertise_only_session_family: false,
        bfd: None,
        node_selectors: Vec::new(),
    }
}

/// Rejects an unspecified, multicast or broadcast address as the address of a BGP peer.
pub(crate) fn validate_bgp_peer_ip(ip: IpAddr) -> Result<IpAddr, ValidationError> {
    let canonical = ip.to_canonical();
    if canonical.is_unspecified() || canonical.is_multicast() || canonical == Ipv4Addr::BROADCAST {
        let message = format!("{ip} is not the address of a single host");
        return Err(ValidationError::new(
            message,
            "write the router's own address",
        ));
    }
    Ok(ip)
}

/// Describes why TCP MD5 cannot use a password. `subject` names the password in the message.
pub(crate) fn describe_invalid_password(subject: &str, error: InvalidPassword) -> ValidationError {
    let cause = match error {
        InvalidPassword::Empty => "is empty",
        InvalidPassword::TooLong => "is too long for TCP MD5",
    };
    let remedy = format!("use 1 to {} bytes", Password::MAX_BYTES);
    ValidationError::new(format!("{subject} {cause}"), remedy)
}

/// The default BFD settings, with the same timers as MetalLB. The minimum TTL is 1, so a multihop peer may
/// be any number of hops away.
pub(crate) const DEFAULT_BFD_PROFILE: BfdConfig = BfdConfig {
    min_tx_interval: Duration::from_millis(300),
    min_rx_interval: Duration::from_millis(300),
    detect_multiplier: 3,
    passive: false,
    minimum_ttl: 1,
};

fn translate_peer(
    spec: &BgpPeerSpec,
    profiles: &BTreeMap<&str, Option<BfdConfig>>,
    password_secrets: &[&WithOrigin<PasswordSecret>],
    reporter: &mut ObjectDiagnostics<'_>,
) -> Option<BgpPeerConfig> {
    let profile = spec.bfd_profile.as_deref().filter(|name| !name.is_empty());
    let bfd = profile.and_then(|name| {
        let found = profiles.get(name).copied().ok_or_else(|| {
            let message = format!("there is no BFDProfile {name}");
            ValidationError::new(message, "add it, or name another profile")
        });
        reporter.ok_or_report_field("spec.bfdProfile", found)?
    });
    if bfd.is_some() && spec.graceful_restart == Some(true) {
        reporter.warn(
            "BFD ends the routes that the router keeps while an agent restarts: leave out spec.bfdProfile or \
             spec.enableGracefulRestart, unless the router has `bfd graceful`",
        );
    }
    let parse_ip = |field: &str, text: &Option<String>, reporter: &mut ObjectDiagnostics<'_>| {
        let text = text.as_ref().filter(|text| !text.is_empty())?;
        let ip = text.parse::<IpAddr>().map_err(|_| {
            let message = format!("`{text}` is not an IP address");
            ValidationError::new(message, "write it as 192.168.56.1")
        });
        reporter.ok_or_report_field(&format!("spec.{field}"), ip)
    };
    let is_set = |text: &&String| !text.is_empty();
    let interface = spec.interface.as_ref().filter(is_set);
    let address = match (spec.peer_address.as_ref().filter(is_set), interface) {
        (Some(_), None) => parse_ip("peerAddress", &spec.peer_address, reporter).and_then(|ip| {
            reporter.ok_or_report_field("spec.peerAddress", validate_bgp_peer_ip(ip))
        }),
        (None, Some(_)) => Some(Ipv6Addr::UNSPECIFIED.into()),
        (Some(_), Some(_)) => {
            let message = "it has both spec.peerAddress and spec.interface";
            reporter.add_problem(message, "leave one of them out");
            None
        }
        (None, None) => {
            let message = "spec.peerAddress is missing";
            reporter.add_problem(message, "write the router's address, or spec.interface");
            None
        }
    };
    let source = parse_ip("sourceAddress", &spec.source_address, reporter);
    let id = match parse_ip("routerID", &spec.router_id, reporter) {
        Some(IpAddr::V4(id)) => Some(id),
        Some(IpAddr::V6(_)) => {
            let message = "spec.routerID is an IPv6 address";
            reporter.add_problem(message, "write an IPv4 address, or leave it out");
            None
        }
        None => None,
    };
    let asn = match (spec.peer_asn.unwrap_or(0), spec.dynamic_asn.as_deref()) {
        (1.., None | Some("")) => Some(PeerAsn::Number(spec.peer_asn.unwrap_or(0))),
        (0, Some("internal")) => Some(PeerAsn::Internal),
        (0, Some("external")) => Some(PeerAsn::External),
        _ => {
            let message = "it needs one of spec.peerASN and spec.dynamicASN";
            reporter.add_problem(message, "write a number, or `internal` or `external`");
            None
        }
    };
    if spec.my_asn == 0 {
        reporter.add_problem("spec.myASN is 0", "write the nodes' autonomous system");
    }
    let parse_timer = |field: &str,
                       text: &Option<String>,
                       min: Duration,
                       reporter: &mut ObjectDiagnostics<'_>| {
        let text = text.as_ref().filter(|text| !text.is_empty())?;
        let in_range = |time: &Duration| time.is_zero() || (min..=MAX_HOLD_TIME).contains(time);
        let duration = parse_go_duration(text).filter(in_range).ok_or_else(|| {
            let message = format!("`{text}` is not a valid duration here");
            ValidationError::new(message, format!("write it as 90s or 1m30s, from {min:?}"))
        });
        reporter.ok_or_report_field(&format!("spec.{field}"), duration)
    };
    let second = Duration::from_secs(1);
    let hold_time = parse_timer("holdTime", &spec.hold_time, MIN_HOLD_TIME, reporter)
        .unwrap_or(DEFAULT_HOLD_TIME);
    let keepalive = parse_timer("keepaliveTime", &spec.keepalive_time, second, reporter);
    let retry = parse_timer("connectTime", &spec.connect_time, second, reporter)
        .unwrap_or(DEFAULT_CONNECT_RETRY);
    let secret = spec.password_secret.as_ref();
    let secret = secret.filter(|secret| secret.name.as_ref().is_some_and(|name| !name.is_empty()));
    let plain_text = spec
        .password
        .clone()
        .filter(|password| !password.is_empty());
    let mut password_source = "spec.password".to_owned();
    let password = match secret {
        None => plain_text.map(Password::new),
        Some(secret) => {
            let key = ObjectKey {
                namespace: secret.namespace.clone().unwrap_or(NAMESPACE.to_owned()),
                name: secret.name.clone().unwrap_or_default(),
            };
            let mut secrets = password_secrets.iter();
            let found = secrets.find(|secret| secret.object.key() == key);
            let password = found.and_then(|found| found.object.password.clone());
            let password = password.ok_or_else(|| {
                let message =
                    format!("there is no Secret {key} of type {SECRET_TYPE} with a password");
                ValidationError::new(message, "add it, and allow the agent to list Secrets there")
            });
            password_source = format!("the password of Secret {key}");
            Some(reporter.ok_or_report_field("spec.passwordSecret", password)?)
        }
    };
    let password = password.and_then(|password| {
        reporter.ok_or_report(
            password.map_err(|error| describe_invalid_password(&password_source, error)),
        )
    });
    let node_selectors = parse_selectors("nodeSelectors", spec.node_selectors.as_ref(), reporter);
    let port = spec.peer_port.filter(|port| *port != 0).unwrap_or(BGP_PORT);
    let local_asn = spec
        .local_asn
        .filter(|asn| *asn != 0)
        .unwrap_or(spec.my_asn);
    // An unnumbered session always runs over IPv6, whichever address families it carries.
    let single_stack = spec.dual_stack == Some(false) && interface.is_none();
    Some(BgpPeerConfig {
        asn: asn?,
        interface: interface.cloned(),
        vrf: spec.vrf.clone().filter(|vrf| !vrf.is_empty()),
        source_address: source,
        router_id: id,
        hold_time,
        keepalive: keepalive.filter(|interval| !interval.is_zero()),
        connect_retry: retry.max(second),
        password,
        multihop: spec.ebgp_multi_hop.unwrap_or(false),
        graceful_restart: spec.graceful_restart,
        advertise_only_session_family: single_stack || spec.disable_mp == Some(true),
        bfd,
        node_selectors,
        ..peer_with_defaults(SocketAddr::new(address?, port), 0, local_asn)
    })
}

/// Validates and translates the BGPAdvertisements, and resolves their pools and community names.
pub(super) fn translate_bgp_advertisements(
    objects: &BTreeMap<String, ObjectWithNameAndOrigin<'_, BgpAdvertisement>>,
    pools: &BTreeMap<String, Pool>,
    communities: &BTreeMap<String, ObjectWithNameAndOrigin<'_, Community>>,
    diagnostics: &mut Diagnostics,
) -> BTreeMap<String, BgpAdvertisementConfig> {
    let aliases = communities.values();
    let aliases = aliases.flat_map(|resource| resource.object.spec.communities.iter().flatten());
    let aliases: BTreeMap<&str, &str> = aliases
        .map(|alias| (alias.name.as_str(), alias.value.as_str()))
        .collect();
    let routes = objects.iter().map(|(name, object)| {
        let reporter = &mut object.reporter(diagnostics);
        let spec = &object.object.spec;
        let lengths = [
            ("aggregationLength", spec.aggregation_length, 32),
            ("aggregationLengthV6", spec.aggregation_length_v6, 128),
        ];
        let lengths = lengths.map(|(field, length, max)| {
            let length = u8::try_from(length.unwrap_or(max.into())).ok();
            let length = length
                .filter(|length| (1..=max).contains(length))
                .ok_or_else(|| {
                    ValidationError::new("out of range", format!("use a number from 1 to {max}"))
                });
            reporter
                .ok_or_report_field(&format!("spec.{field}"), length)
                .unwrap_or(max)
        });
        let communities = spec.communities.iter().flatten().filter_map(|text| {
            let value = aliases.get(text.as_str()).copied().unwrap_or(text);
            let value = parse_community(value).ok_or_else(|| {
                let message = format!("`{text}` is neither a community nor the name of one");
                let remedy =
                    "write it as 65535:65281 or large:65535:1:2, or name one in a Community";
                ValidationError::new(message, remedy)
            });
            reporter.ok_or_report_field("spec.communities", value)
        });
        let communities = communities.collect();
        let prepends = u8::try_from(spec.as_path_prepend.unwrap_or(0)).ok();
        let prepends = prepends
            .filter(|count| *count <= 10)
            .ok_or_else(|| ValidationError::new("out of range", "use a number from 1 to 10"));
        let prepends = reporter
            .ok_or_report_field("spec.asPathPrepend", prepends)
            .unwrap_or(0);
        let (names, labels) = (&spec.ip_address_pools, &spec.ip_address_pool_selectors);
        let advertisement = BgpAdvertisementConfig {
            covers_addresses_outside_pools: false,
            pools: pools_selected_by_advertisement(
                names.as_ref(),
                labels.as_ref(),
                pools,
                reporter,
            ),
            node_selectors: parse_selectors(
                "nodeSelectors",
                spec.node_selectors.as_ref(),
                reporter,
            ),
            service_selectors: parse_selectors(
                "serviceSelectors",
                spec.service_selectors.as_ref(),
                reporter,
            ),
            peers: spec.peers.iter().flatten().cloned().collect(),
            aggregation_lengths: lengths,
            attributes: RouteAttributes {
                local_pref: spec.local_pref.filter(|local_pref| *local_pref != 0),
                as_path_prepends: prepends,
                communities,
            },
        };
        (name.clone(), advertisement)
    });
    routes.collect()
}

/// Parses a standard BGP community (`65535:65281`) or a large community (`large:65535:1:2`).
pub(crate) fn parse_community(text: &str) -> Option<BgpCommunity> {
    fn parse_colon_separated<T: std::str::FromStr, const N: usize>(text: &str) -> Option<[T; N]> {
        let numbers: Option<Vec<T>> = text.split(':').map(|part| part.parse().ok()).collect();
        numbers?.try_into().ok()
    }
    if let Some(large) = text.strip_prefix("large:") {
        return parse_colon_separated(large).map(BgpCommunity::Large);
    }
    let [asn, value]: [u16; 2] = parse_colon_separated(text)?;
    let value = u32::from(asn) << 16 | u32::from(value);
    Some(BgpCommunity::Standard(value))
}

/// Parses a duration in Go's format, such as `1m30s` or `1.5h`. Rounds down to whole seconds, the
/// unit of BGP timers.
pub(super) fn parse_go_duration(text: &str) -> Option<Duration> {
    parse_duration(text).map(|duration| Duration::from_secs(duration.as_secs()))
}
