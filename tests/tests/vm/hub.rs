//! The LAN of the VMs: an Ethernet hub that floods every frame to all other VMs. It uses Unix
//! datagram sockets, so it is isolated from the host's network.

use std::{
    io::ErrorKind,
    os::unix::net::UnixDatagram,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

/// The size of the largest frame that QEMU sends, in bytes.
const MAX_FRAME_LEN: usize = 1 << 16;
/// The time that the hub waits for a VM to accept a frame. After that the frame is dropped, as on a
/// real network.
const SEND_TIMEOUT: Duration = Duration::from_millis(50);

/// The pair of Unix socket paths that connects one VM to the hub.
pub(crate) struct HubPort {
    pub(crate) vm_socket: PathBuf,
    pub(crate) hub_socket: PathBuf,
}

/// Starts a hub with `count` ports. The hub runs until the process exits.
pub(crate) fn start_hub(dir: &Path, count: usize) -> Vec<HubPort> {
    let ports: Vec<HubPort> = (0..count)
        .map(|number| HubPort {
            vm_socket: dir.join(format!("machine{number}")),
            hub_socket: dir.join(format!("hub{number}")),
        })
        .collect();
    let sockets: Vec<UnixDatagram> = ports
        .iter()
        .map(|port| UnixDatagram::bind(&port.hub_socket).expect("a socket of the hub"))
        .collect();
    for (number, socket) in sockets.into_iter().enumerate() {
        let peer_sockets: Vec<PathBuf> = (0..count)
            .filter(|peer| *peer != number)
            .map(|peer| dir.join(format!("machine{peer}")))
            .collect();
        thread::spawn(move || flood_frames(&socket, &peer_sockets));
    }
    ports
}

/// Forwards every frame received on one hub port to the VMs on all other ports.
fn flood_frames(socket: &UnixDatagram, destinations: &[PathBuf]) {
    socket
        .set_write_timeout(Some(SEND_TIMEOUT))
        .expect("a write timeout");
    let mut frame = vec![0; MAX_FRAME_LEN];
    loop {
        let length = match socket.recv(&mut frame) {
            Ok(length) => length,
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(error) => panic!("the hub: {error}"),
        };
        for machine in destinations {
            // Drop the frame for a VM that is not started yet, has exited, or is too slow.
            let _ = socket.send_to(&frame[..length], machine);
        }
    }
}
