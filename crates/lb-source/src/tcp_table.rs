//! The TCP sockets of this network namespace, from `/proc/net/tcp` and `tcp6`.

use std::{
    fs::File,
    io::{self, BufRead, BufReader},
    net::{IpAddr, SocketAddr},
};

const ESTABLISHED: u8 = 1;
const LISTEN: u8 = 10;

#[derive(Debug, PartialEq, Eq)]
struct ProcNetTcpRow {
    local: SocketAddr,
    peer: SocketAddr,
    tcp_state: u8,
}

/// Returns the addresses that sockets listen on.
pub fn listening_addresses() -> io::Result<Vec<SocketAddr>> {
    // The kernel lists listeners first, so a busy node's connections are never read.
    let rows = read_proc_net_tcp_rows_while(|row| row.tcp_state == LISTEN)?;
    Ok(rows.into_iter().map(|row| row.local).collect())
}

/// Returns the remote addresses of established connections.
pub fn established_tcp_peer_addresses() -> io::Result<Vec<SocketAddr>> {
    let rows = read_proc_net_tcp_rows_while(|_| true)?.into_iter();
    let established = rows.filter(|row| row.tcp_state == ESTABLISHED);
    Ok(established.map(|row| row.peer).collect())
}

/// Reads the IPv4 and IPv6 tables, each up to the first row that does not satisfy `predicate`.
fn read_proc_net_tcp_rows_while(
    predicate: fn(&ProcNetTcpRow) -> bool,
) -> io::Result<Vec<ProcNetTcpRow>> {
    let mut rows = Vec::new();
    for name in ["tcp", "tcp6"] {
        let file = match File::open(format!("/proc/thread-self/net/{name}")) {
            Err(error) if name == "tcp6" && error.kind() == io::ErrorKind::NotFound => continue,
            file => file?,
        };
        for line in BufReader::new(file).lines() {
            match parse_proc_net_tcp_row(&line?) {
                Some(row) if predicate(&row) => rows.push(row),
                Some(_) => break,
                // Skip the header line.
                None => {}
            }
        }
    }
    Ok(rows)
}

fn parse_proc_net_tcp_row(line: &str) -> Option<ProcNetTcpRow> {
    let mut fields = line.split_whitespace().skip(1);
    Some(ProcNetTcpRow {
        local: parse_address(fields.next()?)?,
        peer: parse_address(fields.next()?)?,
        tcp_state: u8::from_str_radix(fields.next()?, 16).ok()?,
    })
}

/// Parses `ADDRESS:PORT`, where the address is printed as 32-bit words in host byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..words.len()).step_by(8) {
        let word = u32::from_str_radix(words.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn proc_net_tcp_shows_a_listening_socket_and_an_established_connection_to_it() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert!(listening_addresses().unwrap().contains(&address));
        assert!(!established_tcp_peer_addresses().unwrap().contains(&address));
        let _connection = TcpStream::connect(address).unwrap();
        assert!(established_tcp_peer_addresses().unwrap().contains(&address));
    }

    #[test]
    fn ipv6_and_ipv4_mapped_addresses_in_proc_net_tcp6_are_parsed() {
        let row = "0: 000000FD000000000000000001000000:2810 \
                   0000000000000000FFFF00000100007F:192B 01 00000000:00000000";
        let row = parse_proc_net_tcp_row(row).unwrap();
        assert_eq!(row.local.to_string(), "[fd00::1]:10256");
        assert_eq!(row.peer.to_string(), "127.0.0.1:6443");
        assert_eq!(
            parse_proc_net_tcp_row("sl local_address rem_address st"),
            None
        );
    }
}
