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
const MESSAGE_TYPE: u8 = 53;
const SERVER_ID: u8 = 54;
const PARAMETER_REQUEST_LIST: u8 = 55;
const RENEWAL_TIME: u8 = 58;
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
    pub(super) requested_address: Option<Ipv4Addr>,
    pub(super) server: Option<Ipv4Addr>,
}

/// A DHCP message from a server to the client.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Reply {
    pub(super) message_type: u8,
    pub(super) offered_address: Ipv4Addr,
    pub(super) server: Option<Ipv4Addr>,
    /// The lease time in seconds (DHCP option 51).
    pub(super) lease_secs: Option<u32>,
    pub(super) renew_after_secs: Option<u32>,
}

impl Request<'_> {
    pub(super) fn to_bytes(self) -> Vec<u8> {
        let expects_reply = matches!(self.message_type, DISCOVER | REQUEST);
        // op = BOOTREQUEST, htype = Ethernet, hlen = 6, hops = 0.
        let mut bytes = vec![1, 1, 6, 0];
        bytes.extend(self.transaction_id.to_be_bytes());
        // Set the broadcast flag, because no interface has the client's MAC or IP address.
        bytes.extend([0, 0, u8::from(expects_reply) << 7, 0]);
        let ciaddr = self
            .requested_address
            .filter(|_| self.message_type == RELEASE);
        bytes.extend(ciaddr.unwrap_or(Ipv4Addr::UNSPECIFIED).octets());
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
        if let Some(address) = self.requested_address.filter(|_| ciaddr.is_none()) {
            option(REQUESTED_ADDRESS, &address.octets());
        }
        if let Some(server) = self.server {
            option(SERVER_ID, &server.octets());
        }
        if expects_reply {
            option(HOST_NAME, self.host_name.as_bytes());
            option(PARAMETER_REQUEST_LIST, &[LEASE_TIME, RENEWAL_TIME]);
        }
        bytes.push(END);
        bytes.resize(bytes.len().max(MIN_MESSAGE_LEN), PAD);
        bytes
    }

    /// Parses a reply to this request. Returns `None` for any other message.
    pub(super) fn parse_reply(&self, bytes: &[u8]) -> Option<Reply> {
        let (fixed, rest) = bytes.split_first_chunk::<FIXED_HEADER_LEN>()?;
        let word = |bytes: &[u8]| Some(u32::from_be_bytes(bytes.try_into().ok()?));
        if fixed[0] != 2
            || word(&fixed[4..8])? != self.transaction_id
            || fixed[28..34] != self.client_mac
        {
            return None;
        }
        let options = rest.strip_prefix(&MAGIC_COOKIE)?;
        let number = |code| word(find_option(options, code)?);
        Some(Reply {
            message_type: *find_option(options, MESSAGE_TYPE)?.first()?,
            offered_address: word(&fixed[16..20])?.into(),
            server: number(SERVER_ID).map(Ipv4Addr::from),
            lease_secs: number(LEASE_TIME),
            renew_after_secs: number(RENEWAL_TIME),
        })
    }
}

fn find_option(mut options: &[u8], wanted_code: u8) -> Option<&[u8]> {
    loop {
        options = match options {
            [PAD, rest @ ..] => rest,
            [] | [_] | [END, ..] => return None,
            [code, length, rest @ ..] => match rest.split_at_checked(usize::from(*length))? {
                (value, _) if *code == wanted_code => return Some(value),
                (_, rest) => rest,
            },
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dhcp_parser_rejects_replies_to_other_requests_and_ignores_truncated_options() {
        let request = Request {
            message_type: REQUEST,
            transaction_id: 7,
            client_mac: [2, 0, 0, 0, 0, 1],
            host_name: "web",
            requested_address: None,
            server: None,
        };
        let mut bytes = request.to_bytes();
        assert_eq!(
            request.parse_reply(&bytes),
            None,
            "a request is not a reply"
        );
        bytes[0] = 2;
        bytes[16..20].copy_from_slice(&[10, 0, 0, 9]);
        bytes.truncate(240);
        bytes.extend([0, 53, 1, 5, 0, 0, 51, 4, 0, 0, 1, 0, 255, 58, 4, 0, 0, 0, 1]);
        let expected = Reply {
            message_type: ACK,
            offered_address: [10, 0, 0, 9].into(),
            server: None,
            lease_secs: Some(256),
            renew_after_secs: None,
        };
        assert_eq!(request.parse_reply(&bytes), Some(expected));
        for length in 0..252 {
            let truncated = request.parse_reply(&bytes[..length]);
            assert_eq!(
                truncated.and_then(|reply| reply.lease_secs),
                None,
                "{length}"
            );
        }
        for offset in [7, 33, 239] {
            let mut corrupted = bytes.clone();
            corrupted[offset] ^= 1;
            assert_eq!(request.parse_reply(&corrupted), None, "{offset}");
        }
    }
}
