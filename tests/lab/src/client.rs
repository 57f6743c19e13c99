//! Sends HTTP requests and resolves MAC addresses from a lab namespace, using real sockets.

use std::net::{IpAddr, UdpSocket};
use std::time::{Duration, Instant};

use crate::error::{Error, Result};
use crate::netns::NetNs;
use crate::topology::UPLINK;
use crate::wait::retry_until_ok;

/// Default timeout for a client request.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3);

/// An HTTP and ARP client that runs in one network namespace of the lab.
#[derive(Clone, Debug)]
pub struct Client {
    namespace: NetNs,
    timeout: Duration,
}

/// An HTTP response from a pod, with the pod's name and the request latency.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodResponse {
    /// The name of the responding pod, from the `x-pod` header.
    pub pod: String,
    /// The response body, without trailing whitespace.
    pub body: String,
    /// The time from the start of the request to the last byte of the body.
    pub latency: Duration,
}

impl Client {
    /// Creates a client in any lab namespace: that of a client machine, a node or a pod.
    pub fn new(namespace: NetNs) -> Self {
        Self {
            namespace,
            timeout: DEFAULT_TIMEOUT,
        }
    }

    /// Sets the timeout for each request.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Returns the network namespace from which requests are sent.
    pub fn namespace(&self) -> &NetNs {
        &self.namespace
    }

    /// Sends one GET request on a new connection.
    pub fn get(&self, url: &str) -> Result<PodResponse> {
        self.namespace.run_inside(|| http_get(url, self.timeout))?
    }

    /// Sends `count` GET requests sequentially, each on a new connection.
    pub fn get_many(&self, url: &str, count: usize) -> Result<Vec<Result<PodResponse>>> {
        self.namespace.run_inside(|| {
            let http = HttpClient::without_keep_alive(self.timeout);
            (0..count).map(|_| http.get(url)).collect()
        })
    }

    /// Resolves an IP address on the LAN to a MAC address. Deletes any cached neighbour entry
    /// first, to force a new ARP request.
    pub fn resolve_mac(&self, address: IpAddr) -> Result<[u8; 6]> {
        let neighbour = |verb: &str| {
            let line = format!("ip neigh {verb} {address} dev {UPLINK}");
            self.namespace.run_shell(&line)
        };
        // Deleting fails if there is no neighbour entry, which is fine.
        let _ = neighbour("del");
        self.namespace.run_inside(|| {
            // Sending a datagram triggers address resolution. Port 9 is the discard service.
            let socket = UdpSocket::bind("0.0.0.0:0");
            let _ = socket.and_then(|socket| socket.send_to(&[0], (address, 9)));
        })?;
        let machine = self.namespace.name();
        let no_reply = || Error::new(address, format!("no ARP reply on {UPLINK} of {machine}"));
        retry_until_ok(self.timeout, || {
            parse_neighbour_mac(&neighbour("show")?).ok_or_else(no_reply)
        })
    }
}

/// An HTTP client that connects from the calling thread's network namespace.
#[derive(Debug)]
pub struct HttpClient(ureq::Agent);

impl HttpClient {
    /// Creates a client that opens a new connection for every request.
    pub fn without_keep_alive(timeout: Duration) -> Self {
        Self::with_max_idle_connections(timeout, 0)
    }

    /// Creates a client that reuses one connection for sequential requests.
    pub fn with_keep_alive(timeout: Duration) -> Self {
        Self::with_max_idle_connections(timeout, 1)
    }

    fn with_max_idle_connections(timeout: Duration, max_idle: usize) -> Self {
        let config = ureq::Agent::config_builder()
            .timeout_global(Some(timeout))
            .max_idle_connections(max_idle)
            .max_idle_connections_per_host(max_idle)
            // Each connection zeroes its buffers, and the default size of 128 KiB makes that slow.
            .input_buffer_size(4096)
            .output_buffer_size(4096)
            // Ignore the host's proxy settings, which do not apply inside the lab.
            .proxy(None)
            .user_agent("naru-lab");
        Self(config.build().into())
    }

    /// Sends one GET request and reads the whole response.
    pub fn get(&self, url: &str) -> Result<PodResponse> {
        let start_time = Instant::now();
        let to_error = |error: ureq::Error| Error::new(url, error);
        let mut response = self.0.get(url).call().map_err(to_error)?;
        let body = response.body_mut().read_to_string().map_err(to_error)?;
        let pod = response.headers().get("x-pod");
        let pod = pod.and_then(|value| value.to_str().ok());
        Ok(PodResponse {
            pod: pod.unwrap_or("(no pod)").to_owned(),
            body: body.trim_end().to_owned(),
            latency: start_time.elapsed(),
        })
    }
}

/// Sends one GET request on a new connection from the calling thread's network namespace.
pub fn http_get(url: &str, timeout: Duration) -> Result<PodResponse> {
    HttpClient::without_keep_alive(timeout).get(url)
}

/// Parses the MAC address from `ip neigh show` output, such as `192.168.56.11 lladdr
/// 02:00:00:00:00:01 REACHABLE`.
fn parse_neighbour_mac(output: &str) -> Option<[u8; 6]> {
    let text = output.split_once("lladdr ")?.1.split_whitespace().next()?;
    let byte = |text| u8::from_str_radix(text, 16).ok();
    let bytes: Vec<u8> = text.split(':').map_while(byte).collect();
    bytes.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mac_is_parsed_from_ip_neigh_output_only_for_a_resolved_entry() {
        let output = "192.168.56.11 lladdr 02:00:5e:00:00:0b REACHABLE \n";
        assert_eq!(parse_neighbour_mac(output), Some([2, 0, 0x5e, 0, 0, 11]));
        assert_eq!(parse_neighbour_mac("192.168.56.11 FAILED"), None);
        assert_eq!(parse_neighbour_mac(""), None);
    }
}
