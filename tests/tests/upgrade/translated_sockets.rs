//! Holds sockets that a release has connected to a backend, in a pod and on the node.

use std::{
    io::{BufRead, BufReader, Write},
    process::{Child, Stdio},
};

use naru_lab::{Cgroup, NetNs, Protocol};

use crate::traffic::Target;

/// Joins the cgroup, and connects to a TCP and a UDP frontend. Prints the pod and the peer address of
/// both sockets, once at the start and once for each line of input.
const CLIENT: &str = r#"
import os, socket, sys
procs, *frontends = sys.argv[1:]
with open(procs, "w") as file: file.write(str(os.getpid()))
tcp_to, udp_to = [(text.split(":")[0], int(text.split(":")[1])) for text in frontends]
tcp = socket.create_connection(tcp_to, 10); responses = tcp.makefile()
udp = socket.socket(type=socket.SOCK_DGRAM); udp.settimeout(10); udp.connect(udp_to)
while True:
    tcp.send(b"GET / HTTP/1.1\r\nHost: lab\r\n\r\n"); udp.send(b"?")
    while responses.readline().strip(): pass
    name, sender = udp.recvfrom(99)
    assert (tcp.getpeername(), sender) == (tcp_to, udp_to)
    print(responses.readline().strip(), name, flush=True)
    if not sys.stdin.readline(): break
"#;

/// A process with one TCP and one UDP socket that are connected to frontends.
pub struct TranslatedSockets {
    process: Child,
    first_answer: String,
}

impl TranslatedSockets {
    /// Connects from `machine` to the first TCP target and the first UDP target.
    pub fn open(machine: &NetNs, cgroup: &Cgroup, targets: &[Target]) -> Self {
        let frontends = [Protocol::Tcp, Protocol::Udp].map(|protocol| {
            let target = targets.iter().find(|target| target.protocol == protocol);
            target.unwrap().address.to_string()
        });
        let mut command = machine.command("python3");
        command.args(["-c", CLIENT]).arg(cgroup.procs_file());
        command.args(frontends);
        let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().unwrap();
        Self {
            first_answer: read_answer(&mut process),
            process,
        }
    }

    /// Asserts that both sockets still reach their pods, and still report their frontends.
    pub fn assert_still_working(mut self) {
        writeln!(self.process.stdin.take().unwrap()).unwrap();
        assert_eq!(read_answer(&mut self.process), self.first_answer);
        assert!(self.process.wait().unwrap().success());
    }
}

fn read_answer(process: &mut Child) -> String {
    let mut answer = String::new();
    let mut output = BufReader::new(process.stdout.as_mut().unwrap());
    output.read_line(&mut answer).unwrap();
    assert!(!answer.is_empty(), "the client has failed");
    answer
}
