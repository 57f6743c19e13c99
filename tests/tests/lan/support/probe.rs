//! Low-level client sockets, for tests that need more control or detail than the lab's HTTP client
//! offers.

use std::{
    io::{self, Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket},
    ops::Range,
    time::Duration,
};

use naru_lab::{Lab, NetNs, Process};
use socket2::{Domain, Socket, Type};

/// Default timeout for connecting, sending and receiving.
const IO_TIMEOUT: Duration = Duration::from_secs(3);

pub fn socket_addr(address: Ipv4Addr, port: u16) -> SocketAddr {
    SocketAddr::from((address, port))
}

/// Sends a UDP query from `port` of the machine and returns the reply, which is the pod's name. The
/// socket is connected, so only a reply from `to` is accepted.
pub fn query_udp(machine: &NetNs, port: u16, to: SocketAddr) -> io::Result<String> {
    machine
        .run_inside(|| query_udp_in_current_netns(port, to, IO_TIMEOUT))
        .unwrap()
}

/// Sends one UDP query from each of `ports` in order, and returns the names of the responding pods.
pub fn udp_responders(machine: &NetNs, ports: Range<u16>, to: SocketAddr) -> Vec<String> {
    let query = |port| query_udp_in_current_netns(port, to, IO_TIMEOUT).unwrap();
    machine.run_inside(|| ports.map(query).collect()).unwrap()
}

/// Sends a UDP query from the calling thread's network namespace and returns the reply.
pub fn query_udp_in_current_netns(
    port: u16,
    to: SocketAddr,
    timeout: Duration,
) -> io::Result<String> {
    let answer = exchange_datagram(port, to, b"who?", timeout)?;
    Ok(String::from_utf8_lossy(&answer).into_owned())
}

/// Returns the wildcard address in the family of `to`, with the given port.
fn wildcard_addr(port: u16, to: SocketAddr) -> SocketAddr {
    match to {
        SocketAddr::V4(_) => ([0_u8; 4], port).into(),
        SocketAddr::V6(_) => ([0_u8; 16], port).into(),
    }
}

fn exchange_datagram(
    port: u16,
    to: SocketAddr,
    body: &[u8],
    timeout: Duration,
) -> io::Result<Vec<u8>> {
    let socket = UdpSocket::bind(wildcard_addr(port, to))?;
    socket.set_read_timeout(Some(timeout))?;
    socket.connect(to)?;
    socket.send(body)?;
    let mut buffer = vec![0; 1 << 16];
    let length = socket.recv(&mut buffer)?;
    buffer.truncate(length);
    Ok(buffer)
}

/// Sends a datagram of `size` bytes, typically large enough to be fragmented, and checks that it is
/// echoed intact. Returns the name of the responding pod.
pub fn echo_datagram(
    machine: &NetNs,
    port: u16,
    to: SocketAddr,
    size: usize,
    timeout: Duration,
) -> io::Result<String> {
    let body = pseudo_random_bytes(size);
    let answer = machine.run_inside(|| exchange_datagram(port, to, &body, timeout));
    let answer = answer.unwrap()?;
    let pod = answer
        .strip_suffix(&body[..])
        .expect("the echo ends with the sent payload");
    Ok(String::from_utf8(pod.trim_ascii().to_vec()).unwrap())
}

/// Opens a TCP connection from `port` of the machine. Port 0 selects an ephemeral port.
pub fn connect(machine: &NetNs, port: u16, to: SocketAddr) -> io::Result<TcpStream> {
    connect_with_timeout(machine, port, to, IO_TIMEOUT)
}

pub fn connect_with_timeout(
    machine: &NetNs,
    port: u16,
    to: SocketAddr,
    timeout: Duration,
) -> io::Result<TcpStream> {
    machine
        .run_inside(|| connect_in_current_netns(port, to, timeout))
        .unwrap()
}

pub fn connect_in_current_netns(
    port: u16,
    to: SocketAddr,
    timeout: Duration,
) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM, None)?;
    // Other sockets may use the same port towards other destinations.
    socket.set_reuse_address(true)?;
    socket.bind(&wildcard_addr(port, to).into())?;
    socket.connect_timeout(&to.into(), timeout)?;
    socket.set_read_timeout(Some(IO_TIMEOUT))?;
    socket.set_write_timeout(Some(IO_TIMEOUT))?;
    Ok(socket.into())
}

/// Sends a keep-alive HTTP request on the connection and returns the name of the responding pod.
pub fn query_pod_name(stream: &mut TcpStream) -> io::Result<String> {
    let answer = send_request(stream, "GET / HTTP/1.1\r\nHost: test\r\n\r\n", &[])?;
    Ok(String::from_utf8_lossy(&answer.body).trim().to_owned())
}

/// Opens one TCP connection from each of `ports` and returns the names of the responding pods. Each
/// connection is closed with a reset, so that its port is free immediately.
pub fn tcp_responders(machine: &NetNs, ports: Range<u16>, to: SocketAddr) -> Vec<String> {
    let query = |port| {
        let mut stream = connect_in_current_netns(port, to, IO_TIMEOUT).unwrap();
        let pod = query_pod_name(&mut stream).unwrap();
        let reset = Some(Duration::ZERO);
        Socket::from(stream).set_linger(reset).unwrap();
        pod
    };
    machine.run_inside(|| ports.map(query).collect()).unwrap()
}

/// An HTTP response: the name of the pod that sent it, and its body.
pub struct HttpResponse {
    pub pod: String,
    pub body: Vec<u8>,
}

/// Posts `body` to the pod's `/echo` endpoint and returns the response.
pub fn post_echo(stream: &mut TcpStream, body: &[u8]) -> io::Result<HttpResponse> {
    let head = format!(
        "POST /echo HTTP/1.1\r\nHost: test\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    send_request(stream, &head, body)
}

/// Asserts that a body of `size` bytes is echoed intact on each connection. Returns the names of
/// the responding pods.
#[track_caller]
pub fn assert_echoes(streams: impl IntoIterator<Item = TcpStream>, size: usize) -> Vec<String> {
    let body = pseudo_random_bytes(size);
    let check_echo = |mut stream| {
        let echoed = post_echo(&mut stream, &body).unwrap();
        assert!(
            echoed.body == body,
            "{} echoed {size} bytes with corruption",
            echoed.pod
        );
        echoed.pod
    };
    streams.into_iter().map(check_echo).collect()
}

/// Returns the name of the pod behind the connection, and the source address and port that the pod
/// sees.
pub fn query_pod_and_source(stream: &mut TcpStream) -> (String, SocketAddr) {
    let answer = send_request(stream, "GET /ip HTTP/1.1\r\nHost: test\r\n\r\n", &[]).unwrap();
    let text = String::from_utf8(answer.body).unwrap();
    (answer.pod, text.trim().parse().unwrap())
}

fn send_request(stream: &mut TcpStream, head: &str, body: &[u8]) -> io::Result<HttpResponse> {
    stream.write_all(head.as_bytes())?;
    stream.write_all(body)?;
    let mut received = Vec::new();
    let mut buffer = vec![0; 1 << 16];
    loop {
        if let Some(answer) = parse_response(&received) {
            return Ok(answer);
        }
        match stream.read(&mut buffer)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            length => received.extend_from_slice(&buffer[..length]),
        }
    }
}

/// Parses an HTTP response. Returns `None` until it has been received completely.
fn parse_response(received: &[u8]) -> Option<HttpResponse> {
    let end = received
        .windows(4)
        .take(4096)
        .position(|window| window == b"\r\n\r\n")?;
    let head = std::str::from_utf8(&received[..end]).ok()?;
    let field = |name: &str| {
        let lines = head.lines().filter_map(|line| line.split_once(": "));
        let mut named = lines.filter(|(key, _)| key.eq_ignore_ascii_case(name));
        named.next().map(|(_, value)| value)
    };
    let length: usize = field("content-length")?.parse().ok()?;
    let body = &received[end + 4..];
    (body.len() >= length).then(|| HttpResponse {
        pod: field("x-pod").unwrap_or_default().to_owned(),
        body: body[..length].to_vec(),
    })
}

/// Runs `attempt`, which must fail, and returns the kind of its error.
#[track_caller]
pub fn expect_failure<T>(attempt: impl FnOnce() -> io::Result<T>) -> io::ErrorKind {
    attempt().err().expect("this should have failed").kind()
}

/// Returns deterministic pseudo-random bytes, so that any corruption or reordering is detectable.
pub fn pseudo_random_bytes(length: usize) -> Vec<u8> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut next = || {
        let product = state.wrapping_mul(6_364_136_223_846_793_005);
        state = product.wrapping_add(1);
        (state >> 56) as u8
    };
    (0..length).map(|_| next()).collect()
}

/// Starts three requests a second from the machine `client`, for at most two minutes.
pub fn keep_requesting(lab: &Lab, url: &str) -> Process {
    let script = format!("for n in $(seq 400); do curl -sm 3.5 {url} & sleep 0.3; done");
    let log = lab.dir().join("curl.log");
    lab.netns("client")
        .spawn_process("sh", &["-c", &script], &log)
        .unwrap()
}
