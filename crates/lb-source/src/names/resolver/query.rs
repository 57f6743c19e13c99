//! Asks the name servers for the addresses of one full name, one server after the other.

use std::{
    collections::BTreeSet,
    io::{self, Read, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket},
    time::{Duration, Instant},
};

use simple_dns::{
    CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, header_buffer, rdata::RData,
};

use super::config::ResolverConfig;

/// The reason why a name has got no address, from the mildest to the worst.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(super) enum QueryError {
    #[error("DNS has no address for it")]
    NoSuchName,
    #[error("the name server {0} answers SERVFAIL")]
    ServerFailure(IpAddr),
    #[error("the name server {0} refuses the query")]
    Refused(IpAddr),
    #[error("{0}")]
    NoAnswer(String),
    #[error("the name server {0} does not answer")]
    Timeout(IpAddr),
    /// The server works, so the name may well have an address in the other family.
    #[error("the name server {0} does not answer the query for {1}")]
    LostAnswer(IpAddr, &'static str),
}

/// The number of times that a query is repeated if its server has answered only the other one, as in glibc.
const MAX_REPEATS: usize = 2;

/// The size of the largest datagram that is read. A server may send only 512 bytes, and a larger answer needs TCP.
const MAX_DATAGRAM_LEN: usize = 4096;
/// The time in which a response is read that has arrived while the other query's was awaited.
const MIN_READ_TIME: Duration = Duration::from_millis(10);

/// The addresses in a response, which are none if the name has no such record.
type Response = Result<Vec<IpAddr>, QueryError>;

/// Returns the addresses of `name` from the first server that answers one of the queries for A and AAAA.
pub(super) fn query_name_servers(
    name: &str,
    config: &ResolverConfig,
) -> Result<BTreeSet<IpAddr>, QueryError> {
    let types = [Some(TYPE::A), config.queries_ipv6.then_some(TYPE::AAAA)];
    let queries = types
        .into_iter()
        .flatten()
        .map(|kind| Query::new(name, kind));
    // A search domain may make the name too long.
    let queries: Vec<Query<'_>> = queries
        .collect::<Option<_>>()
        .ok_or(QueryError::NoSuchName)?;
    let mut last_error = QueryError::NoSuchName;
    for &server in (0..config.attempts).flat_map(|_| &config.name_servers) {
        let responses = ask_in_parallel(&queries, server, config);
        if responses.iter().any(is_answer) {
            return combine_responses(queries.iter().zip(responses), server, config);
        }
        let errors = responses.into_iter().filter_map(Result::err);
        last_error = errors.max().unwrap_or(last_error);
    }
    Err(last_error)
}

fn is_answer(response: &Response) -> bool {
    matches!(response, Ok(_) | Err(QueryError::NoSuchName))
}

/// Returns the addresses in the responses of a `server` that has answered a query. Repeats a lost one to that server,
/// because the next may have another view of the name.
///
/// Some servers and firewalls drop or deny every query for AAAA (RFC 4074). So an address or NXDOMAIN for A, which
/// comes first, is not held up by a lost answer for AAAA.
fn combine_responses<'a>(
    responses: impl Iterator<Item = (&'a Query<'a>, Response)>,
    server: SocketAddr,
    config: &ResolverConfig,
) -> Result<BTreeSet<IpAddr>, QueryError> {
    let (mut addresses, mut worst_error, mut is_settled) =
        (BTreeSet::new(), QueryError::NoSuchName, false);
    for (query, mut response) in responses {
        for _ in 0..MAX_REPEATS {
            if !is_settled && matches!(response, Err(QueryError::Timeout(_))) {
                response = query.ask_server(server, config);
            }
        }
        match response {
            Ok(found) => addresses.extend(found),
            Err(QueryError::NoSuchName) => is_settled = true,
            Err(QueryError::Timeout(_) | QueryError::NoAnswer(_)) if !is_settled => {
                let kind = if query.kind == TYPE::A { "A" } else { "AAAA" };
                worst_error = QueryError::LostAnswer(server.ip(), kind);
            }
            Err(error @ QueryError::ServerFailure(_)) => worst_error = worst_error.max(error),
            Err(_) => {}
        }
        is_settled |= !addresses.is_empty();
    }
    Some(addresses)
        .filter(|found| !found.is_empty())
        .ok_or(worst_error)
}

/// Sends all `queries` at the same time, so that a dead server costs one timeout.
fn ask_in_parallel(
    queries: &[Query<'_>],
    server: SocketAddr,
    config: &ResolverConfig,
) -> Vec<Response> {
    let deadline = Instant::now() + config.timeout;
    let sockets = Vec::from_iter(
        queries
            .iter()
            .map(|query| query.send_datagram(server, config)),
    );
    let receive = |(query, socket): (&Query<'_>, _)| {
        let deadline = deadline.max(Instant::now() + MIN_READ_TIME);
        query.receive_response(socket, (server, config), deadline)
    };
    queries.iter().zip(sockets).map(receive).collect()
}

/// One question, with its message.
struct Query<'a> {
    id: u16,
    name: Name<'a>,
    kind: TYPE,
    message: Vec<u8>,
}

impl<'a> Query<'a> {
    /// Returns `None` if `name` does not fit into a message.
    fn new(name: &'a str, kind: TYPE) -> Option<Self> {
        let (id, name) = (rand::random(), Name::new(name.trim_end_matches('.')).ok()?);
        let mut packet = Packet::new_query(id);
        packet.set_flags(PacketFlag::RECURSION_DESIRED);
        let question = Question::new(name.clone(), kind.into(), CLASS::IN.into(), false);
        packet.questions.push(question);
        let message = packet.build_bytes_vec().ok()?;
        Some(Self {
            id,
            name,
            kind,
            message,
        })
    }

    fn ask_server(&self, server: SocketAddr, config: &ResolverConfig) -> Response {
        let socket = self.send_datagram(server, config);
        self.receive_response(socket, (server, config), Instant::now() + config.timeout)
    }

    /// Sends the query from a random port of its own (RFC 5452). Returns `None` if only TCP may be used.
    fn send_datagram(
        &self,
        server: SocketAddr,
        config: &ResolverConfig,
    ) -> io::Result<Option<UdpSocket>> {
        if config.uses_only_tcp {
            return Ok(None);
        }
        let any_address: IpAddr = match server {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = UdpSocket::bind((any_address, 0))?;
        socket.connect(server)?;
        socket.send(&self.message)?;
        Ok(Some(socket))
    }

    /// Waits for the response on the `socket` of [`Self::send_datagram`], and asks over TCP if that is needed.
    fn receive_response(
        &self,
        socket: io::Result<Option<UdpSocket>>,
        (server, config): (SocketAddr, &ResolverConfig),
        deadline: Instant,
    ) -> Response {
        let exchange = || {
            let complete = match socket? {
                None => None,
                Some(socket) => self.receive_datagram(&socket, server, deadline)?,
            };
            complete.map_or_else(|| self.exchange_over_tcp(server, config.timeout), Ok)
        };
        exchange().unwrap_or_else(|error| {
            let ip = server.ip();
            Err(match error.kind() {
                io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => QueryError::Timeout(ip),
                _ => QueryError::NoAnswer(format!("asking the name server {ip}: {error}")),
            })
        })
    }

    /// Returns `None` if the response is truncated. Ignores the datagrams that answer another query.
    fn receive_datagram(
        &self,
        socket: &UdpSocket,
        server: SocketAddr,
        deadline: Instant,
    ) -> io::Result<Option<Response>> {
        let mut buffer = [0; MAX_DATAGRAM_LEN];
        loop {
            socket.set_read_timeout(Some(compute_time_left(deadline)?))?;
            let message = match socket.recv(&mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                length => &buffer[..length?],
            };
            // A truncated message may end in the middle of a record.
            if header_buffer::id(message) == Ok(self.id)
                && (header_buffer::has_flags(message, PacketFlag::TRUNCATION) == Ok(true)
                    || message.len() == MAX_DATAGRAM_LEN)
            {
                return Ok(None);
            }
            if let Some(response) = self.parse_response(message, server) {
                return Ok(Some(response));
            }
        }
    }

    fn exchange_over_tcp(&self, server: SocketAddr, timeout: Duration) -> io::Result<Response> {
        let mut stream = TcpStream::connect_timeout(&server, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        let mut length = (self.message.len() as u16).to_be_bytes();
        stream.write_all(&[&length[..], &self.message].concat())?;
        stream.read_exact(&mut length)?;
        let mut message = vec![0; u16::from_be_bytes(length).into()];
        stream.read_exact(&mut message)?;
        let response = self.parse_response(&message, server);
        response.ok_or_else(|| io::Error::other("its reply is no response to the query"))
    }

    /// Returns `None` unless `message` is the response to this query.
    fn parse_response(&self, message: &[u8], server: SocketAddr) -> Option<Response> {
        let packet = Packet::parse(message).ok()?;
        let is_own = |question: &Question<'_>| {
            are_names_equal(&question.qname, &self.name) && question.qtype == self.kind.into()
        };
        // A server may leave the question out of an error.
        if packet.id() != self.id
            || !packet.has_flags(PacketFlag::RESPONSE)
            || !packet.questions.iter().all(is_own)
        {
            return None;
        }
        let is_referral = packet.answers.is_empty()
            && packet.additional_records.is_empty()
            && !packet.has_flags(PacketFlag::AUTHORITATIVE_ANSWER)
            && !packet.has_flags(PacketFlag::RECURSION_AVAILABLE);
        let ip = server.ip();
        Some(match packet.rcode() {
            RCODE::NoError if !is_referral => Ok(self.list_addresses(&packet)),
            RCODE::NameError => Err(QueryError::NoSuchName),
            RCODE::ServerFailure => Err(QueryError::ServerFailure(ip)),
            _ => Err(QueryError::Refused(ip)),
        })
    }

    /// Returns the addresses at the end of the name's chain of CNAME records.
    fn list_addresses(&self, packet: &Packet<'_>) -> Vec<IpAddr> {
        let (mut name, mut addresses) = (&self.name, Vec::new());
        for record in &packet.answers {
            match &record.rdata {
                _ if !are_names_equal(&record.name, name) => {}
                RData::CNAME(target) => name = &target.0,
                RData::A(record) => addresses.push(Ipv4Addr::from(record.address).into()),
                RData::AAAA(record) => addresses.push(Ipv6Addr::from(record.address).into()),
                _ => {}
            }
        }
        addresses
    }
}

fn are_names_equal(left: &Name<'_>, right: &Name<'_>) -> bool {
    let lower = |label: &[u8]| label.to_ascii_lowercase();
    left.as_bytes().map(lower).eq(right.as_bytes().map(lower))
}

fn compute_time_left(deadline: Instant) -> io::Result<Duration> {
    let left = deadline.saturating_duration_since(Instant::now());
    Some(left)
        .filter(|left| !left.is_zero())
        .ok_or(io::ErrorKind::TimedOut.into())
}
