//! Opens TCP sockets that test whether a server listens, without the server accepting a connection.
//!
//! Some servers count a connection that closes before the login as an error, and MariaDB blocks a host
//! after 100 of them.

use std::{io, net::SocketAddr, time::Duration};

use socket2::{Domain, Socket, Type};

/// Opens a non-blocking socket for `server` that answers the SYN-ACK with a reset, provided that it is
/// closed within the 200 ms for which the kernel then delays the handshake's ACK.
fn open_half_open_socket(server: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(server), Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.set_tcp_quickack(false)?;
    socket.set_linger(Some(Duration::ZERO))?;
    Ok(socket)
}

/// Waits until `server` has answered a SYN with a SYN-ACK.
pub async fn connect_half_open(server: SocketAddr) -> io::Result<()> {
    let socket = tokio::net::TcpSocket::from_std_stream(open_half_open_socket(server)?.into());
    socket.connect(server).await.map(drop)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_listening_server_accepts_nothing_and_a_closed_port_refuses() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        connect_half_open(server).await.unwrap();
        listener.set_nonblocking(true).unwrap();
        let accepted = listener.accept().map_err(|error| error.kind());
        assert_eq!(accepted.err(), Some(io::ErrorKind::WouldBlock));
        drop(listener);
        let error = connect_half_open(server).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }
}
