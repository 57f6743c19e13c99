//! Sends the query of a DNS check, and reads the header of the response (RFC 1035, section 4).

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use lb_model::DnsProbe;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, header_buffer};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
};

use super::error::CheckError;

const HEADER_BYTES: usize = 12;

/// The fields of a response's header that decide the check.
struct ResponseHeader {
    code: RCODE,
    has_answer: bool,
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
        socket.send(&encode_query(id, probe)?).await?;
        loop {
            // The kernel discards the rest of the datagram.
            let mut header = [0; HEADER_BYTES];
            let length = socket.recv(&mut header).await?;
            if let Some(response) = parse_response_header(id, &header[..length]) {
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
        let query = encode_query(id, probe)?;
        let length = (query.len() as u16).to_be_bytes();
        stream.write_all(&[&length[..], &query].concat()).await?;
        let mut message = vec![0; usize::from(stream.read_u16().await?)];
        stream.read_exact(&mut message).await?;
        let response = parse_response_header(id, &message);
        response.ok_or_else(|| io::Error::other("the reply is not a response to the query"))
    };
    check_response(exchange.await, probe, target)
}

fn encode_query(id: u16, probe: &DnsProbe) -> io::Result<Vec<u8>> {
    let name = Name::new(&probe.name).map_err(io::Error::other)?;
    let record_type = TYPE::from(probe.record_type.code);
    let question = Question::new(name, record_type.into(), CLASS::IN.into(), false);
    let mut query = Packet::new_query(id);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(question);
    query.build_bytes_vec().map_err(io::Error::other)
}

/// Parses the header of `message`. Returns `None` unless it belongs to the response to the query `id`.
/// The records are not parsed, because a truncated response may end within one.
fn parse_response_header(id: u16, message: &[u8]) -> Option<ResponseHeader> {
    let has_flag = |flag| header_buffer::has_flags(message, flag).ok();
    if header_buffer::id(message).ok()? != id || !has_flag(PacketFlag::RESPONSE)? {
        return None;
    }
    Some(ResponseHeader {
        code: header_buffer::rcode(message).ok()?,
        // A server may leave all records out of a truncated response.
        has_answer: header_buffer::answers(message).ok()? > 0 || has_flag(PacketFlag::TRUNCATION)?,
    })
}

fn check_response(
    response: io::Result<ResponseHeader>,
    probe: &DnsProbe,
    target: SocketAddr,
) -> Result<(), CheckError> {
    let response = response
        .map_err(|error| CheckError::from_socket_error(&format!("DNS with {target}"), &error))?;
    let answer = match response.code {
        RCODE::NoError if response.has_answer => return Ok(()),
        RCODE::NoError => "no record".to_owned(),
        RCODE::FormatError => "FORMERR".to_owned(),
        RCODE::ServerFailure => "SERVFAIL".to_owned(),
        RCODE::NameError => "NXDOMAIN".to_owned(),
        RCODE::NotImplemented => "NOTIMP".to_owned(),
        RCODE::Refused => "REFUSED".to_owned(),
        code => format!("RCODE {}", u16::from(code)),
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
        for (name, encoded) in [
            ("a.bc", "\x01a\x02bc\0"),
            ("_a._B", "\x02_a\x02_B\0"),
            ("a.", "\x01a\0"),
            (".", "\0"),
        ] {
            let expected = [header, encoded.as_bytes(), b"\0\x01\0\x01"].concat();
            assert_eq!(encode_query(0x1234, &probe(name)).unwrap(), expected);
        }
    }

    #[test]
    fn a_name_of_the_maximum_length_can_be_queried() {
        let name = [63, 63, 63, 61].map(|length| "a".repeat(length)).join(".");
        let query = encode_query(0, &probe(&name)).unwrap();
        assert_eq!(query.len(), HEADER_BYTES + 255 + 4);
    }

    #[tokio::test]
    async fn only_the_response_to_the_query_decides_the_check() {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let (target, probe) = (server.local_addr().unwrap(), probe("a"));
        for (flags, answers, expected) in [
            (0x8180, 1, None),
            (0x8380, 0, None),
            // The reserved bit and an unassigned opcode.
            (0xf9c0, 1, None),
            (0x8180, 0, Some("no record")),
            (0x8189, 0, Some("RCODE 9")),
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
