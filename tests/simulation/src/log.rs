//! One log for the agents and the test, in which each line has the simulated time and its host.

use std::{fmt::Write as _, io};

use etherparse::{LaxNetSlice, LaxSlicedPacket, TransportSlice};
use tracing_subscriber::EnvFilter;

use crate::kernel::{Kernel, is_thread_simulated, with_kernel};

struct LogWriter;

impl io::Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if is_thread_simulated() {
            with_kernel(|kernel| {
                let host = kernel
                    .scheduler
                    .current_host()
                    .map(|host| kernel.hosts[host].name.clone());
                kernel.append_to_log(
                    host.as_deref().unwrap_or("test"),
                    String::from_utf8_lossy(line).trim_end(),
                );
            });
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Kernel {
    pub(crate) fn append_to_log(&mut self, author: &str, text: &str) {
        let text = text.replace(self.root.to_str().unwrap(), "");
        writeln!(
            self.log,
            "{:10.6} {author:8} {text}",
            self.now.as_secs_f64()
        )
        .unwrap();
    }

    /// Logs a frame that a host sends, if `RUST_LOG` has `frames=trace`.
    pub(crate) fn log_frame(&mut self, sender: usize, frame: &[u8]) {
        if tracing::enabled!(target: "frames", tracing::Level::TRACE) {
            let line = format!("> {:02x} {}", frame[5], describe_frame(frame));
            self.append_to_log(&self.hosts[sender].name.clone(), &line);
        }
    }
}

fn describe_frame(frame: &[u8]) -> String {
    let packet = LaxSlicedPacket::from_ethernet(frame).unwrap();
    let (source, destination) = match &packet.net {
        Some(LaxNetSlice::Ipv4(ip)) => (ip.header().source_addr(), ip.header().destination_addr()),
        Some(LaxNetSlice::Arp(arp)) => {
            let (sender, target) = (arp.sender_protocol_addr(), arp.target_protocol_addr());
            return format!("ARP {} {sender:?} > {target:?}", arp.operation().0);
        }
        _ => return format!("{} bytes", frame.len()),
    };
    match packet.transport {
        Some(TransportSlice::Tcp(tcp)) => {
            let flags = [
                (tcp.syn(), 'S'),
                (tcp.fin(), 'F'),
                (tcp.rst(), 'R'),
                (tcp.ack(), '.'),
            ];
            let flags = String::from_iter(flags.iter().filter(|flag| flag.0).map(|flag| flag.1));
            let (from, to) = (tcp.source_port(), tcp.destination_port());
            format!(
                "TCP {source}:{from} > {destination}:{to} [{flags}] {}",
                tcp.payload().len()
            )
        }
        Some(TransportSlice::Udp(udp)) => {
            format!(
                "UDP {source}:{} > {destination}:{}",
                udp.source_port(),
                udp.destination_port()
            )
        }
        _ => format!("IP {source} > {destination}"),
    }
}

/// Sends the agents' messages to the log. `RUST_LOG` selects them.
pub(crate) fn capture_messages() {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| "info,notify=warn".into());
    let format = tracing_subscriber::fmt()
        .without_time()
        .with_target(false)
        .with_ansi(false);
    format
        .with_env_filter(filter)
        .with_writer(|| LogWriter)
        .init();
}

/// Adds a line of the test to the log.
pub fn note(text: impl AsRef<str>) {
    with_kernel(|kernel| kernel.append_to_log("test", &format!("===== {}", text.as_ref())));
}

/// Returns the log so far.
pub fn read_log() -> String {
    with_kernel(|kernel| kernel.log.clone())
}
