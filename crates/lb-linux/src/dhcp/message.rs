//! DHCP messages (RFC 2131, RFC 2132), limited to what a client needs to lease an address.

use std::net::Ipv4Addr;

pub(super) const DISCOVER: u8 = 1;
pub(super) const OFFER: u8 = 2;
pub(super) const REQUEST: u8 = 3;
pub(super) const DECLINE: u8 = 4;
pub(super) const ACK: u8 = 5;
pub(super) const NAK: u8 = 6;
pub(super) const RELEASE: u8 = 7;

const PAD: u8 = 0;
const HOST_NAME: u8 = 12;
const REQUESTED_ADDRESS: u8 = 50;
const LEASE_TIME: u8 = 51;
const OPTION_OVERLOAD: u8 = 52;
const MESSAGE_TYPE: u8 = 53;
const SERVER_ID: u8 = 54;
const PARAMETER_REQUEST_LIST: u8 = 55;
const RENEWAL_TIME: u8 = 58;
const REBINDING_TIME: u8 = 59;
const CLIENT_ID: u8 = 61;
const END: u8 = 255;

/// The length of the fixed BOOTP header, which precedes the magic cookie.
const FIXED_HEADER_LEN: usize = 236;
const MAGIC_COOKIE: [u8; 4] = [99, 130, 83, 99];
/// The minimum message length. Relays may drop shorter messages (RFC 1542).
const MIN_MESSAGE_LEN: usize = 300;

/// A DHCP message from the client to a server.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub(super) message_type: u8,
    pub(super) transaction_id: u32,
    pub(super) client_mac: [u8; 6],
    pub(super) host_name: &'a str,
    /// The address that the client holds (`ciaddr`).
    pub(super) client_address: Option<Ipv4Addr>,
    pub(super) requested_address: Option<Ipv4Addr>,
    pub(super) server: Option<Ipv4Addr>,
}

/// A DHCP message from a server to the client.
#[derive(Debug, PartialEq, Eq)]
pub struct Reply {
    transaction_id: u32,
    client_mac: [u8; 6],
    pub(super) message_type: u8,
    pub(super) offered_address: Ipv4Addr,
    pub(super) server: Option<Ipv4Addr>,
    pub(super) lease_secs: Option<u32>,
    pub(super) renew_after_secs: Option<u32>,
    pub(super) rebind_after_secs: Option<u32>,
}

impl<'a> Request<'a> {
    /// Creates a DHCPDISCOVER that names no address.
    pub(super) fn new(client_mac: [u8; 6], host_name: &'a str, transaction_id: u32) -> Self {
        Self {
            message_type: DISCOVER,
            transaction_id,
            client_mac,
            host_name,
            client_address: None,
            requested_address: None,
            server: None,
        }
    }

    pub(super) fn to_bytes(self) -> Vec<u8> {
        let expects_reply = matches!(self.message_type, DISCOVER | REQUEST);
        // op = BOOTREQUEST, htype = Ethernet, hlen = 6, hops = 0.
        let mut bytes = vec![1, 1, 6, 0];
        bytes.extend(self.transaction_id.to_be_bytes());
        // Set the broadcast flag, because no interface has the client's MAC or IP address.
        bytes.extend([0, 0, u8::from(expects_reply) << 7, 0]);
        bytes.extend(
            self.client_address
                .unwrap_or(Ipv4Addr::UNSPECIFIED)
                .octets(),
        );
        bytes.extend([0; 12]);
        bytes.extend(self.client_mac);
        bytes.resize(FIXED_HEADER_LEN, 0);
        bytes.extend(MAGIC_COOKIE);
        let mut option = |code: u8, value: &[u8]| {
            if let Ok(length @ 1..) = u8::try_from(value.len()) {
                bytes.extend([code, length].iter().chain(value));
            }
        };
        option(MESSAGE_TYPE, &[self.message_type]);
        option(CLIENT_ID, &[&[1], &self.client_mac[..]].concat());
        if let Some(address) = self.requested_address {
            option(REQUESTED_ADDRESS, &address.octets());
        }
        if let Some(server) = self.server {
            option(SERVER_ID, &server.octets());
        }
        if expects_reply {
            option(HOST_NAME, self.host_name.as_bytes());
            option(
                PARAMETER_REQUEST_LIST,
                &[LEASE_TIME, RENEWAL_TIME, REBINDING_TIME],
            );
        }
        bytes.push(END);
        bytes.resize(bytes.len().max(MIN_MESSAGE_LEN), PAD);
        bytes
    }
}

impl Reply {
    /// Parses a UDP payload. Returns `None` unless it is a DHCP message from a server.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let (fixed, rest) = bytes.split_first_chunk::<FIXED_HEADER_LEN>()?;
        let word = |bytes: &[u8]| Some(u32::from_be_bytes(bytes.try_into().ok()?));
        let options = rest.strip_prefix(&MAGIC_COOKIE).filter(|_| fixed[0] == 2)?;
        // Options can continue in the `file` and `sname` fields (RFC 2131 section 4.1).
        let (sname, file) = (&fixed[44..108], &fixed[108..]);
        let areas: &[&[u8]] = match read_concatenated_option_value(&[options], OPTION_OVERLOAD)[..]
        {
            [1] => &[options, file],
            [2] => &[options, sname],
            [3] => &[options, file, sname],
            _ => &[options],
        };
        let number = |code| word(&read_concatenated_option_value(areas, code));
        Some(Self {
            transaction_id: word(&fixed[4..8])?,
            client_mac: fixed[28..34].try_into().ok()?,
            message_type: *read_concatenated_option_value(areas, MESSAGE_TYPE).first()?,
            offered_address: word(&fixed[16..20])?.into(),
            server: number(SERVER_ID).map(Ipv4Addr::from),
            lease_secs: number(LEASE_TIME),
            renew_after_secs: number(RENEWAL_TIME),
            rebind_after_secs: number(REBINDING_TIME),
        })
    }

    pub(super) fn is_answer_to(&self, request: &Request<'_>) -> bool {
        (self.transaction_id, self.client_mac) == (request.transaction_id, request.client_mac)
    }
}

/// Returns the value of the DHCP option `wanted_code`, concatenating its parts (RFC 3396), or an empty
/// value if it is missing. `areas` are the fields of the message that hold options. Each is read only
/// up to its first truncated option.
fn read_concatenated_option_value(areas: &[&[u8]], wanted_code: u8) -> Vec<u8> {
    let mut value = Vec::new();
    for mut options in areas.iter().copied() {
        loop {
            options = match options {
                [PAD, rest @ ..] => rest,
                [] | [_] | [END, ..] => break,
                [code, length, rest @ ..] => {
                    let Some((part, rest)) = rest.split_at_checked(usize::from(*length)) else {
                        break;
                    };
                    if *code == wanted_code {
                        value.extend(part);
                    }
                    rest
                }
            };
        }
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply_to(request: &Request<'_>, options: &[u8]) -> Vec<u8> {
        let mut bytes = request.to_bytes();
        bytes[0] = 2;
        bytes[16..20].copy_from_slice(&[10, 0, 0, 9]);
        bytes.truncate(240);
        bytes.extend(options);
        bytes
    }

    #[test]
    fn dhcp_parser_rejects_replies_to_other_requests_and_ignores_truncated_options() {
        let request = Request::new([2, 0, 0, 0, 0, 1], "web", 7);
        let parse = |bytes: &[u8]| Reply::parse(bytes).filter(|reply| reply.is_answer_to(&request));
        assert_eq!(parse(&request.to_bytes()), None, "a request is not a reply");
        let options = [0, 53, 1, 5, 0, 0, 51, 4, 0, 0, 1, 0, 255, 58, 4, 0, 0, 0, 1];
        let bytes = reply_to(&request, &options);
        let expected = Reply {
            transaction_id: 7,
            client_mac: request.client_mac,
            message_type: ACK,
            offered_address: [10, 0, 0, 9].into(),
            server: None,
            lease_secs: Some(256),
            renew_after_secs: None,
            rebind_after_secs: None,
        };
        assert_eq!(parse(&bytes), Some(expected));
        for length in 0..252 {
            let lease_secs = parse(&bytes[..length]).and_then(|reply| reply.lease_secs);
            assert_eq!(lease_secs, None, "{length}");
        }
        for offset in [7, 33, 239] {
            let mut corrupted = bytes.clone();
            corrupted[offset] ^= 1;
            assert_eq!(parse(&corrupted), None, "{offset}");
        }
    }

    #[test]
    fn options_can_be_split_over_the_file_and_sname_fields() {
        let request = Request::new([2, 0, 0, 0, 0, 1], "web", 7);
        for (overload, lease_secs) in [(3, Some(0x0102)), (1, None), (0, None)] {
            let mut bytes = reply_to(&request, &[53, 1, 5, 52, 1, overload, 51, 2, 0, 0, 255]);
            bytes[108..112].copy_from_slice(&[51, 1, 1, 255]);
            bytes[44..48].copy_from_slice(&[51, 1, 2, 255]);
            assert_eq!(Reply::parse(&bytes).unwrap().lease_secs, lease_secs);
        }
    }
}
