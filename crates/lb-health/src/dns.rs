//! Sends the query of a DNS check, and reads the header of the response (RFC 1035, section 4).

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use lb_model::DnsProbe;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
};

use super::error::CheckError;

const HEADER_BYTES: usize = 12;
const FLAG_RESPONSE: u16 = 0x8000;
const FLAG_TRUNCATED: u16 = 0x0200;
const FLAG_RECURSION_DESIRED: u16 = 0x0100;
const RCODE_MASK: u16 = 0x000f;
const CLASS_IN: u16 = 1;

/// The fields of a response's header that decide the check.
struct ResponseHeader {
    flags: u16,
    answer_count: u16,
}

/// Sends one query in a datagram, and waits for its response. Other datagrams are ignored.
pub(super) async fn query_over_udp(probe: &DnsProbe, target: SocketAddr) -> Result<(), CheckError> {
    let id = rand::random();
    let any_address: IpAddr = match target {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let exchange = async {
        let socket = UdpSocket::bind((any_address, 0)).await?;
        socket.connect(target).await?;
        socket.send(&encode_query(id, probe)).await?;
        loop {
            // The kernel discards the rest of the datagram.
            let mut header = [0; HEADER_BYTES];
            if socket.recv(&mut header).await? == HEADER_BYTES
                && let Some(response) = parse_response_header(id, header)
            {
                return Ok(response);
            }
        }
    };
    check_response(exchange.await, probe, target)
}

/// Sends one query on `stream`, and reads its response.
pub(super) async fn query_over_tcp(
    mut stream: TcpStream,
    probe: &DnsProbe,
    target: SocketAddr,
) -> Result<(), CheckError> {
    let id = rand::random();
    let exchange = async {
        let query = encode_query(id, probe);
        let length = (query.len() as u16).to_be_bytes();
        stream.write_all(&[&length[..], &query].concat()).await?;
        let mut message = vec![0; usize::from(stream.read_u16().await?)];
        stream.read_exact(&mut message).await?;
        let response = message
            .first_chunk()
            .and_then(|header| parse_response_header(id, *header));
        response.ok_or_else(|| io::Error::other("the reply is not a response to the query"))
    };
    check_response(exchange.await, probe, target)
}

fn encode_query(id: u16, probe: &DnsProbe) -> Vec<u8> {
    // The header announces one question and no records.
    let header = [id, FLAG_RECURSION_DESIRED, 1, 0, 0, 0];
    let mut query = header.map(u16::to_be_bytes).concat();
    for label in probe.name.split('.').filter(|label| !label.is_empty()) {
        query.push(label.len() as u8);
        query.extend(label.bytes());
    }
    query.push(0);
    query.extend(
        [probe.record_type.code, CLASS_IN]
            .map(u16::to_be_bytes)
            .concat(),
    );
    query
}

/// Parses a header. Returns `None` unless it belongs to the response to the query `id`.
fn parse_response_header(id: u16, header: [u8; HEADER_BYTES]) -> Option<ResponseHeader> {
    let word = |index: usize| u16::from_be_bytes([header[2 * index], header[2 * index + 1]]);
    let (flags, answer_count) = (word(1), word(3));
    (word(0) == id && flags & FLAG_RESPONSE != 0).then_some(ResponseHeader {
        flags,
        answer_count,
    })
}

fn check_response(
    response: io::Result<ResponseHeader>,
    probe: &DnsProbe,
    target: SocketAddr,
) -> Result<(), CheckError> {
    let response = response
        .map_err(|error| CheckError::from_socket_error(&format!("DNS with {target}"), &error))?;
    // A server may leave all records out of a truncated response.
    let has_answer = response.answer_count > 0 || response.flags & FLAG_TRUNCATED != 0;
    let answer = match response.flags & RCODE_MASK {
        0 if has_answer => return Ok(()),
        0 => "no record".to_owned(),
        1 => "FORMERR".to_owned(),
        2 => "SERVFAIL".to_owned(),
        3 => "NXDOMAIN".to_owned(),
        4 => "NOTIMP".to_owned(),
        5 => "REFUSED".to_owned(),
        code => format!("RCODE {code}"),
    };
    let (name, record_type) = (&probe.name, probe.record_type.name);
    Err(CheckError::Backend(format!(
        "{target} answers {answer} for {name} type {record_type}"
    )))
}

#[cfg(test)]
mod tests {
    use lb_model::DnsRecordType;

    use super::*;

    fn probe(name: &str) -> DnsProbe {
        DnsProbe {
            name: name.to_owned(),
            record_type: DnsRecordType::A,
            over_tcp: false,
        }
    }

    #[test]
    fn a_query_has_the_format_of_rfc_1035() {
        let header = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0".as_slice();
        for (name, encoded) in [("a.bc", "\x01a\x02bc\0"), ("a.", "\x01a\0"), (".", "\0")] {
            let expected = [header, encoded.as_bytes(), b"\0\x01\0\x01"].concat();
            assert_eq!(encode_query(0x1234, &probe(name)), expected);
        }
    }

    #[tokio::test]
    async fn only_the_response_to_the_query_decides_the_check() {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let (target, probe) = (server.local_addr().unwrap(), probe("a"));
        for (flags, answers, expected) in [
            (0x8180, 1, None),
            (0x8380, 0, None),
            (0x8180, 0, Some("no record")),
            (0x8183, 1, Some("NXDOMAIN")),
        ] {
            let respond = async {
                let mut query = [0; 64];
                let (length, client) = server.recv_from(&mut query).await.unwrap();
                let id = u16::from_be_bytes([query[0], query[1]]);
                let header =
                    |id, flags| [id, flags, 1, answers, 0, 0].map(u16::to_be_bytes).concat();
                let (other_id, response) = (header(!id, 0x8182), header(id, flags));
                for datagram in [&query[..length], &response[..4], &other_id, &response] {
                    server.send_to(datagram, client).await.unwrap();
                }
            };
            let (outcome, ()) = tokio::join!(query_over_udp(&probe, target), respond);
            let expected = expected.map(|text| format!("{target} answers {text} for a type A"));
            assert_eq!(outcome.err(), expected.map(CheckError::Backend));
        }
    }
}
