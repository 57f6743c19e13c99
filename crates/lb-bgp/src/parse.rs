//! Parses the BGP messages that a peer sends, and checks them as RFC 4271 section 6 requires.
//!
//! Only the fields that this speaker uses are read. Unknown capabilities and address families are
//! ignored (RFC 5492), and so are the peer's routes.

use std::net::Ipv4Addr;

use super::notification::{self, Notification};

/// Length of the BGP message header in bytes: marker, length and type.
pub(super) const HEADER_LEN: usize = 19;
/// Maximum length of a BGP message in bytes.
pub(super) const MAX_MESSAGE_LEN: usize = 4096;
pub(super) const MARKER: [u8; 16] = [0xff; 16];

pub(super) const OPEN: u8 = 1;
pub(super) const UPDATE: u8 = 2;
pub(super) const NOTIFICATION: u8 = 3;
pub(super) const KEEPALIVE: u8 = 4;
pub(super) const ROUTE_REFRESH: u8 = 5;

const BGP_VERSION: u8 = 4;
const CAPABILITIES_PARAMETER: u8 = 2;
/// The parameter type that introduces parameters with 2-octet lengths (RFC 9072).
const EXTENDED_PARAMETERS: u8 = 255;
const MULTIPROTOCOL_CAPABILITY: u8 = 1;
const EXTENDED_NEXT_HOP_CAPABILITY: u8 = 5;
const GRACEFUL_RESTART_CAPABILITY: u8 = 64;
const FOUR_OCTET_AS_CAPABILITY: u8 = 65;
/// The entry of the extended next hop capability for IPv4 unicast routes with IPv6 next hops.
const IPV4_UNICAST_VIA_IPV6: [u8; 6] = [0, 1, 0, 1, 0, 2];

/// A message from the peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerMessage {
    /// An OPEN message.
    Open(PeerOpen),
    /// An UPDATE message, whose routes are discarded.
    Update,
    /// A NOTIFICATION message.
    Notification(Notification),
    /// A KEEPALIVE message.
    KeepAlive,
    /// A ROUTE-REFRESH message (RFC 2918). The first flag requests the IPv4 unicast routes, and the
    /// second the IPv6 unicast routes.
    RouteRefresh([bool; 2]),
}

/// The contents of the peer's OPEN message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerOpen {
    /// The peer's AS number, from the 4-octet AS capability if there is one.
    pub asn: u32,
    /// The proposed hold time in seconds: zero, or at least three.
    pub hold_time_secs: u16,
    /// The peer's BGP identifier, which is not zero.
    pub router_id: Ipv4Addr,
    /// Whether the peer supports 4-octet AS numbers (RFC 6793).
    pub supports_four_octet_asn: bool,
    /// Two flags: whether the peer accepts IPv4 unicast routes, and whether it accepts IPv6 unicast
    /// routes.
    pub accepts_unicast_by_family: [bool; 2],
    /// Whether the peer accepts IPv4 routes with IPv6 next hops (RFC 8950).
    pub accepts_ipv6_next_hop_for_ipv4: bool,
    /// Whether the peer keeps the routes of a session that ends without a NOTIFICATION (RFC 4724).
    pub supports_graceful_restart: bool,
}

impl PeerMessage {
    pub(super) fn message_type(&self) -> u8 {
        match self {
            Self::Open(_) => OPEN,
            Self::Update => UPDATE,
            Self::Notification(_) => NOTIFICATION,
            Self::KeepAlive => KEEPALIVE,
            Self::RouteRefresh(_) => ROUTE_REFRESH,
        }
    }
}

/// Parses the first message of a byte stream. Returns the message and its length, or `None` if it
/// is incomplete.
///
/// # Errors
/// Returns the NOTIFICATION with which to answer an invalid message.
pub fn parse_message(stream: &[u8]) -> Result<Option<(PeerMessage, usize)>, Notification> {
    let Some((header, rest)) = stream.split_first_chunk::<HEADER_LEN>() else {
        return Ok(None);
    };
    let [marker @ .., length_high, length_low, message_type] = *header;
    if marker != MARKER {
        return Err(Notification::new(notification::CONNECTION_NOT_SYNCHRONIZED));
    }
    let length_field = [length_high, length_low];
    let length = usize::from(u16::from_be_bytes(length_field));
    let bad_length = || Notification::with_data(notification::BAD_MESSAGE_LENGTH, &length_field);
    if !(HEADER_LEN..=MAX_MESSAGE_LEN).contains(&length) {
        return Err(bad_length());
    }
    if !(OPEN..=ROUTE_REFRESH).contains(&message_type) {
        let code = notification::BAD_MESSAGE_TYPE;
        return Err(Notification::with_data(code, &[message_type]));
    }
    let Some(body) = rest.get(..length - HEADER_LEN) else {
        return Ok(None);
    };
    let message = match (message_type, body) {
        (OPEN, _) => {
            let (fixed, parameters) = body.split_first_chunk().ok_or_else(bad_length)?;
            PeerMessage::Open(parse_open(*fixed, parameters)?)
        }
        (UPDATE, [_, _, _, _, ..]) => {
            let after_withdrawn = split_length_prefixed::<2>(body).map(|(_, rest)| rest);
            let attributes = after_withdrawn.and_then(split_length_prefixed::<2>);
            attributes.ok_or(Notification::new(notification::MALFORMED_ATTRIBUTE_LIST))?;
            PeerMessage::Update
        }
        (NOTIFICATION, [code, subcode, data @ ..]) => {
            PeerMessage::Notification(Notification::with_data((*code, *subcode), data))
        }
        (KEEPALIVE, []) => PeerMessage::KeepAlive,
        (ROUTE_REFRESH, [_, _, _, _, ..]) => {
            PeerMessage::RouteRefresh(parse_afi_safi_as_unicast_flags(body))
        }
        _ => return Err(bad_length()),
    };
    Ok(Some((message, length)))
}

fn parse_open(fixed: [u8; 10], parameters: &[u8]) -> Result<PeerOpen, Notification> {
    let [
        version,
        asn_high,
        asn_low,
        hold_high,
        hold_low,
        router_id @ ..,
        parameters_len,
    ] = fixed;
    if version != BGP_VERSION {
        let code = notification::UNSUPPORTED_VERSION;
        return Err(Notification::with_data(code, &[0, BGP_VERSION]));
    }
    let mut open = PeerOpen {
        asn: u16::from_be_bytes([asn_high, asn_low]).into(),
        hold_time_secs: u16::from_be_bytes([hold_high, hold_low]),
        router_id: router_id.into(),
        supports_four_octet_asn: false,
        accepts_unicast_by_family: [false; 2],
        accepts_ipv6_next_hop_for_ipv4: false,
        supports_graceful_restart: false,
    };
    if matches!(open.hold_time_secs, 1 | 2) {
        return Err(Notification::new(notification::UNACCEPTABLE_HOLD_TIME));
    }
    if open.router_id.is_unspecified() {
        return Err(Notification::new(notification::BAD_BGP_IDENTIFIER));
    }
    let malformed = || Notification::new(notification::MALFORMED_OPEN);
    let parameters = match parameters {
        [EXTENDED_PARAMETERS, extended @ ..] if parameters_len != 0 => {
            let list = split_length_prefixed::<2>(extended).filter(|(_, rest)| rest.is_empty());
            list.and_then(|(list, _)| split_tlvs::<2>(list))
        }
        _ if parameters.len() == usize::from(parameters_len) => split_tlvs::<1>(parameters),
        _ => None,
    };
    let mut is_multiprotocol = false;
    for (parameter_type, capabilities) in parameters.ok_or_else(malformed)? {
        if parameter_type != CAPABILITIES_PARAMETER {
            let code = notification::UNSUPPORTED_OPTIONAL_PARAMETER;
            return Err(Notification::new(code));
        }
        for (code, value) in split_tlvs::<1>(capabilities).ok_or_else(malformed)? {
            match (code, value) {
                (MULTIPROTOCOL_CAPABILITY, &[afi_high, afi_low, _reserved, safi]) => {
                    let [ipv4, ipv6] =
                        parse_afi_safi_as_unicast_flags(&[afi_high, afi_low, 0, safi]);
                    open.accepts_unicast_by_family[0] |= ipv4;
                    open.accepts_unicast_by_family[1] |= ipv6;
                    is_multiprotocol = true;
                }
                (FOUR_OCTET_AS_CAPABILITY, _) => {
                    open.asn = u32::from_be_bytes(value.try_into().map_err(|_| malformed())?);
                    open.supports_four_octet_asn = true;
                }
                (GRACEFUL_RESTART_CAPABILITY, _) => open.supports_graceful_restart = true,
                (EXTENDED_NEXT_HOP_CAPABILITY, _) => {
                    let (entries, _) = value.as_chunks();
                    open.accepts_ipv6_next_hop_for_ipv4 |= entries.contains(&IPV4_UNICAST_VIA_IPV6);
                }
                _ => {}
            }
        }
    }
    // A peer without the multiprotocol capability supports only IPv4 unicast.
    open.accepts_unicast_by_family[0] |= !is_multiprotocol;
    Ok(open)
}

/// Decodes an address family that is given as AFI, zero octet and SAFI. Returns two flags: whether it
/// is IPv4 unicast, and whether it is IPv6 unicast.
fn parse_afi_safi_as_unicast_flags(family: &[u8]) -> [bool; 2] {
    [1, 2].map(|afi| family.starts_with(&[0, afi, 0, 1]))
}

/// Splits off a value that is preceded by its length in `N` octets. Returns it and the rest.
fn split_length_prefixed<const N: usize>(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<N>()?;
    let octets = length.iter();
    rest.split_at_checked(octets.fold(0, |sum, octet| sum << 8 | usize::from(*octet)))
}

/// Splits `bytes` into TLV entries, each with a one-octet type and an `N`-octet length. Returns the types
/// and values, or `None` if an entry is truncated.
fn split_tlvs<const N: usize>(mut bytes: &[u8]) -> Option<Vec<(u8, &[u8])>> {
    let mut entries = Vec::new();
    while let Some((entry_type, rest)) = bytes.split_first() {
        let (value, rest) = split_length_prefixed::<N>(rest)?;
        entries.push((*entry_type, value));
        bytes = rest;
    }
    Some(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    const IPV4_AND_AS_70000: [u8; 12] = [1, 4, 0, 1, 0, 1, 65, 4, 0, 1, 0x11, 0x70];

    fn encode_frame(message_type: u8, body: &[u8]) -> Vec<u8> {
        let length = ((HEADER_LEN + body.len()) as u16).to_be_bytes();
        [&MARKER[..], &length, &[message_type], body].concat()
    }

    /// Builds an OPEN message from AS 64513. `parameters` begins with their length.
    fn encode_open(parameters: &[u8]) -> Vec<u8> {
        encode_frame(
            OPEN,
            &[&[4, 0xfc, 1, 0, 90, 10, 0, 0, 1], parameters].concat(),
        )
    }

    fn open_with_capabilities(capabilities: &[u8]) -> Vec<u8> {
        let length = capabilities.len() as u8;
        encode_open(&[&[length + 2, 2, length], capabilities].concat())
    }

    fn parse_valid_open(bytes: &[u8]) -> PeerOpen {
        match parse_message(bytes) {
            Ok(Some((PeerMessage::Open(open), length))) if length == bytes.len() => open,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn unknown_families_and_capabilities_and_extended_parameters_change_nothing() {
        let plain = parse_valid_open(&open_with_capabilities(&IPV4_AND_AS_70000));
        assert_eq!(
            (plain.asn, plain.accepts_unicast_by_family),
            (70_000, [true, false])
        );
        for unknown in [
            &[1, 4, 0, 1, 0, 5][..],
            &[1, 4, 0, 2, 0, 73],
            &[1, 4, 0x40, 4, 0, 240],
            &[200, 3, 1, 2, 3],
            // ADD-PATH and extended next hop for unknown families.
            &[69, 4, 0, 1, 66, 3],
            &[5, 6, 0, 1, 0, 128, 0, 2],
        ] {
            let bytes = open_with_capabilities(&[unknown, &IPV4_AND_AS_70000].concat());
            assert_eq!(parse_valid_open(&bytes), plain, "{unknown:?}");
        }
        let long_list = [&IPV4_AND_AS_70000[..], &[200, 255], &[7; 255]].concat();
        for non_extended_len in [1, 255] {
            let header = [non_extended_len, 255, 1, 16, 2, 1, 13];
            let bytes = encode_open(&[&header[..], &long_list].concat());
            assert_eq!(parse_valid_open(&bytes), plain);
        }
    }

    /// The families in the capability concern the peer's own restart (RFC 4724, section 3).
    #[test]
    fn a_peer_supports_graceful_restart_whatever_families_its_capability_lists() {
        let plain = parse_valid_open(&open_with_capabilities(&IPV4_AND_AS_70000));
        assert!(!plain.supports_graceful_restart);
        let expected = PeerOpen {
            supports_graceful_restart: true,
            ..plain
        };
        for capability in [&[64, 2, 0, 120][..], &[64, 6, 0, 120, 0, 25, 70, 0]] {
            let bytes = open_with_capabilities(&[capability, &IPV4_AND_AS_70000].concat());
            assert_eq!(parse_valid_open(&bytes), expected, "{capability:?}");
        }
    }

    #[test]
    fn ipv4_unicast_is_implied_only_without_the_multiprotocol_capability() {
        assert_eq!(
            parse_valid_open(&encode_open(&[0])).accepts_unicast_by_family,
            [true, false]
        );
        let only_mvpn = open_with_capabilities(&[1, 4, 0, 1, 0, 5]);
        assert_eq!(
            parse_valid_open(&only_mvpn).accepts_unicast_by_family,
            [false; 2]
        );
    }

    #[test]
    fn each_invalid_message_gets_the_notification_of_rfc_4271() {
        let changed = |offset: usize, value: &[u8]| {
            let mut bytes = encode_open(&[0]);
            bytes[offset..offset + value.len()].copy_from_slice(value);
            bytes
        };
        let cases: [(_, _, &[u8]); 15] = [
            (changed(3, &[0]), (1, 1), &[]),
            (changed(16, &[0, 18]), (1, 2), &[0, 18]),
            (changed(16, &[16, 1]), (1, 2), &[16, 1]),
            (changed(16, &[0, 28]), (1, 2), &[0, 28]),
            (encode_frame(KEEPALIVE, &[0]), (1, 2), &[0, 20]),
            (encode_frame(UPDATE, &[0; 3]), (1, 2), &[0, 22]),
            (encode_frame(NOTIFICATION, &[6]), (1, 2), &[0, 20]),
            (encode_frame(9, &[]), (1, 3), &[9]),
            (changed(19, &[5]), (2, 1), &[0, 4]),
            (changed(22, &[0, 1]), (2, 6), &[]),
            (changed(22, &[0, 2]), (2, 6), &[]),
            (changed(24, &[0; 4]), (2, 3), &[]),
            (encode_open(&[2, 1, 0]), (2, 4), &[]),
            (open_with_capabilities(&[1, 4, 0]), (2, 0), &[]),
            (encode_frame(UPDATE, &[0, 0, 0, 1]), (3, 1), &[]),
        ];
        for (bytes, code, data) in cases {
            let expected = Notification::with_data(code, data);
            assert_eq!(parse_message(&bytes), Err(expected), "{bytes:?}");
        }
    }
}
