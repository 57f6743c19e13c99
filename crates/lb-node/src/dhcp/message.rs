//! DHCP's messages (RFC 2131, RFC 2132), as far as a client needs them that wants only an address.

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
const TYPE: u8 = 53;
const SERVER: u8 = 54;
const PARAMETERS: u8 = 55;
const RENEWAL_TIME: u8 = 58;
const CLIENT_ID: u8 = 61;
const END: u8 = 255;

/// Bytes before the cookie.
const FIXED: usize = 236;
const COOKIE: [u8; 4] = [99, 130, 83, 99];
/// Relays may drop shorter messages (RFC 1542).
const SHORTEST: usize = 300;

/// From a client.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub(super) kind: u8,
    pub(super) transaction: u32,
    pub(super) mac: [u8; 6],
    pub(super) host: &'a str,
    pub(super) address: Option<Ipv4Addr>,
    pub(super) server: Option<Ipv4Addr>,
}

/// From a server.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Reply {
    pub(super) kind: u8,
    pub(super) address: Ipv4Addr,
    pub(super) server: Option<Ipv4Addr>,
    /// Seconds until the lease ends, and until it is to be renewed.
    pub(super) seconds: Option<u32>,
    pub(super) renewal: Option<u32>,
}

impl Request<'_> {
    pub(super) fn bytes(&self) -> Vec<u8> {
        let asks = matches!(self.kind, DISCOVER | REQUEST);
        // BOOTREQUEST, Ethernet, 6 bytes of address, no hops.
        let mut bytes = vec![1, 1, 6, 0];
        bytes.extend(self.transaction.to_be_bytes());
        // Replies must be broadcast: no interface has the client's addresses.
        bytes.extend([0, 0, u8::from(asks) << 7, 0]);
        let own = self.address.filter(|_| self.kind == RELEASE);
        bytes.extend(own.unwrap_or(Ipv4Addr::UNSPECIFIED).octets());
        bytes.extend([0; 12]);
        bytes.extend(self.mac);
        bytes.resize(FIXED, 0);
        bytes.extend(COOKIE);
        let mut option = |code: u8, value: &[u8]| {
            if let Ok(length @ 1..) = u8::try_from(value.len()) {
                bytes.extend([code, length].iter().chain(value));
            }
        };
        option(TYPE, &[self.kind]);
        option(CLIENT_ID, &[&[1], &self.mac[..]].concat());
        if let Some(address) = self.address.filter(|_| own.is_none()) {
            option(REQUESTED_ADDRESS, &address.octets());
        }
        if let Some(server) = self.server {
            option(SERVER, &server.octets());
        }
        if asks {
            option(HOST_NAME, self.host.as_bytes());
            option(PARAMETERS, &[LEASE_TIME, RENEWAL_TIME]);
        }
        bytes.push(END);
        bytes.resize(bytes.len().max(SHORTEST), PAD);
        bytes
    }

    /// Reads a reply to this request; none for all else.
    pub(super) fn reply(&self, bytes: &[u8]) -> Option<Reply> {
        let (fixed, rest) = bytes.split_first_chunk::<FIXED>()?;
        let word = |bytes: &[u8]| Some(u32::from_be_bytes(bytes.try_into().ok()?));
        if fixed[0] != 2 || word(&fixed[4..8])? != self.transaction || fixed[28..34] != self.mac {
            return None;
        }
        let options = rest.strip_prefix(&COOKIE)?;
        let number = |code| word(option(options, code)?);
        Some(Reply {
            kind: *option(options, TYPE)?.first()?,
            address: word(&fixed[16..20])?.into(),
            server: number(SERVER).map(Ipv4Addr::from),
            seconds: number(LEASE_TIME),
            renewal: number(RENEWAL_TIME),
        })
    }
}

fn option(mut options: &[u8], wanted: u8) -> Option<&[u8]> {
    loop {
        options = match options {
            [PAD, rest @ ..] => rest,
            [] | [_] | [END, ..] => return None,
            [code, length, rest @ ..] => match rest.split_at_checked(usize::from(*length))? {
                (value, _) if *code == wanted => return Some(value),
                (_, rest) => rest,
            },
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_counts_for_its_own_request_and_as_far_as_it_is_whole() {
        let request = Request {
            kind: REQUEST,
            transaction: 7,
            mac: [2, 0, 0, 0, 0, 1],
            host: "web",
            address: None,
            server: None,
        };
        let mut bytes = request.bytes();
        assert_eq!(request.reply(&bytes), None, "it is no reply");
        bytes[0] = 2;
        bytes[16..20].copy_from_slice(&[10, 0, 0, 9]);
        bytes.truncate(240);
        bytes.extend([0, 53, 1, 5, 0, 0, 51, 4, 0, 0, 1, 0, 255, 58, 4, 0, 0, 0, 1]);
        let expected = Reply {
            kind: ACK,
            address: [10, 0, 0, 9].into(),
            server: None,
            seconds: Some(256),
            renewal: None,
        };
        assert_eq!(request.reply(&bytes), Some(expected));
        for length in 0..252 {
            let cut = request.reply(&bytes[..length]);
            assert_eq!(cut.and_then(|it| it.seconds), None, "{length}");
        }
        for at in [7, 33, 239] {
            let mut other = bytes.clone();
            other[at] ^= 1;
            assert_eq!(request.reply(&other), None, "{at}");
        }
    }
}
