//! The LAN of the VMs: an Ethernet hub that floods every frame to all other VMs. It uses Unix
//! datagram sockets, so it is isolated from the host's network.

use std::{
    io::ErrorKind,
    os::unix::net::UnixDatagram,
    path::{Path, PathBuf},
    sync::mpsc::{self, Receiver, SyncSender},
    thread,
};

/// The size of the largest frame that QEMU sends, in bytes.
const MAX_FRAME_LEN: usize = 1 << 16;
/// The number of frames that wait for one VM. Further frames for it are dropped, as by a switch.
const PORT_QUEUE_LEN: usize = 1024;

/// The pair of Unix socket paths that connects one VM to the hub.
pub(crate) struct HubPort {
    pub(crate) vm_socket: PathBuf,
    pub(crate) hub_socket: PathBuf,
}

/// Starts a hub with `count` ports. The hub runs until the process exits.
///
/// Each port has its own queue. An emulated VM takes no frames for seconds while its kernel loads BPF
/// programs, and if that delayed the frames between the other VMs, those would count each other as down.
pub(crate) fn start_hub(dir: &Path, count: usize) -> Vec<HubPort> {
    let ports: Vec<HubPort> = (0..count)
        .map(|number| HubPort {
            vm_socket: dir.join(format!("machine{number}")),
            hub_socket: dir.join(format!("hub{number}")),
        })
        .collect();
    let (queues, receivers): (Vec<_>, Vec<_>) = (0..count)
        .map(|_| mpsc::sync_channel(PORT_QUEUE_LEN))
        .unzip();
    for (number, (port, frames)) in ports.iter().zip(receivers).enumerate() {
        let socket = UnixDatagram::bind(&port.hub_socket).expect("a socket of the hub");
        let mut other_queues = queues.clone();
        other_queues.remove(number);
        thread::spawn(move || flood_frames(&socket, &other_queues));
        let vm_socket = port.vm_socket.clone();
        thread::spawn(move || deliver_frames(frames, &vm_socket));
    }
    ports
}

/// Copies every frame received on one hub port into the queues of all other ports.
fn flood_frames(socket: &UnixDatagram, queues: &[SyncSender<Vec<u8>>]) {
    let mut frame = vec![0; MAX_FRAME_LEN];
    loop {
        let length = match socket.recv(&mut frame) {
            Ok(length) => length,
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(error) => panic!("the hub: {error}"),
        };
        for queue in queues {
            // A full queue drops the frame.
            let _ = queue.try_send(frame[..length].to_vec());
        }
    }
}

/// Sends the frames of one port's queue to its VM, and waits while the VM takes none.
fn deliver_frames(frames: Receiver<Vec<u8>>, vm_socket: &Path) {
    let socket = UnixDatagram::unbound().expect("a socket of the hub");
    for frame in frames {
        // Drop the frame for a VM that is not started yet or has exited.
        let _ = socket.send_to(&frame, vm_socket);
    }
}
