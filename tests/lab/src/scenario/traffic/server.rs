//! The server of a scenario's backend.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream, UdpSocket},
    path::Path,
    thread::{self, sleep},
};

use clap::ValueEnum;
use socket2::{Domain, Socket, Type};

use super::{CHUNK_INTERVAL, CHUNK_LEN, Greeting, Phase, build_chunk};
use crate::scenario::Value;

/// Serves TCP and UDP at `addresses` as the backend `name`, until the process is killed. Prints a
/// line when it listens.
pub fn run_server(dir: &Path, name: &str, addresses: &[SocketAddr]) -> io::Result<()> {
    let sockets = addresses.iter().map(|address| {
        let listener = bind(*address, Type::STREAM)?;
        listener.listen(1024)?;
        Ok((listener.into(), bind(*address, Type::DGRAM)?.into()))
    });
    let sockets = sockets.collect::<io::Result<Vec<(TcpListener, UdpSocket)>>>()?;
    println!("{name} listens at {addresses:?}");
    let greet = |peer| {
        let backend = name.to_owned();
        format!("{}\n", Greeting { backend, peer })
    };
    thread::scope(|scope| {
        for (listener, datagrams) in &sockets {
            // Errors concern one client, which reports them.
            scope.spawn(move || {
                for stream in listener.incoming().flatten() {
                    scope.spawn(move || serve(&stream, &greet(stream.peer_addr()?), dir));
                }
            });
            scope.spawn(move || {
                loop {
                    let received = datagrams.recv_from(&mut [0; 64]);
                    let _ =
                        received.and_then(|(_, to)| datagrams.send_to(greet(to).as_bytes(), to));
                }
            });
        }
    });
    Ok(())
}

/// Binds a socket, also to a floating address that the host does not have now.
fn bind(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    socket.set_reuse_address(true)?;
    socket.set_freebind_v4(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

fn serve(mut stream: &TcpStream, greeting: &str, dir: &Path) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let (mut reader, mut line) = (BufReader::new(stream), String::new());
    reader.read_line(&mut line)?;
    if line.starts_with("GET ") {
        return write!(stream, "HTTP/1.0 200 OK\r\n\r\n{greeting}");
    }
    stream.write_all(greeting.as_bytes())?;
    match Value::from_str(line.trim_end(), false) {
        Ok(Value::Chat) => loop {
            reader.read_exact(&mut [0])?;
            stream.write_all(b"+")?;
        },
        Ok(Value::Upload) => {
            let (expected, mut chunk) = (build_chunk(), vec![0; CHUNK_LEN]);
            loop {
                reader.read_exact(&mut chunk)?;
                stream.write_all(if chunk == expected { b"+" } else { b"-" })?;
            }
        }
        Ok(Value::Download) => {
            let chunk = build_chunk();
            while !Phase::Finish.has_begun(dir) {
                stream.write_all(&chunk)?;
                sleep(CHUNK_INTERVAL);
            }
            Ok(())
        }
        Ok(Value::BusyThenIdle | Value::HalfClosed) => {
            // The client goes idle with a full stop, or by closing its sending side.
            let mut byte = [0];
            while reader.read(&mut byte)? == 1 && byte != *b"." {
                stream.write_all(b"+")?;
            }
            Phase::Finish.wait(dir);
            stream.write_all(b"+")
        }
        _ => Ok(()),
    }
}
