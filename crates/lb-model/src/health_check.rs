//! The settings of active health checks.

use std::time::Duration;

/// The settings of the active health check for a service's endpoints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthCheck {
    /// The type of probe to send.
    pub probe: HealthProbe,
    /// The port to probe. `None` means the endpoint's own port.
    pub port: Option<u16>,
    /// The time from the start of one check to the start of the next.
    pub interval: Duration,
    /// The time after which an unanswered check counts as failed.
    pub timeout: Duration,
    /// The number of consecutive successful checks that make an endpoint healthy again.
    pub rise: u32,
    /// The number of consecutive failed checks that make an endpoint unhealthy.
    pub fall: u32,
}

/// The type of probe that a health check sends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum HealthProbe {
    /// A TCP connection attempt, which succeeds if the endpoint accepts it.
    #[default]
    Tcp,
    /// An HTTP GET request, which succeeds if the response status is 200 to 399.
    Http {
        /// The path and query string of the request.
        path: String,
    },
}

impl Default for HealthCheck {
    /// Returns HAProxy's defaults, with a timeout of half the interval.
    fn default() -> Self {
        Self {
            probe: HealthProbe::default(),
            port: None,
            interval: Duration::from_secs(2),
            timeout: Duration::from_secs(1),
            rise: 2,
            fall: 3,
        }
    }
}

impl std::fmt::Display for HealthCheck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.probe {
            HealthProbe::Tcp => f.write_str("tcp")?,
            HealthProbe::Http { path } => write!(f, "http:{path}")?,
        }
        if let Some(port) = self.port {
            write!(f, " port={port}")?;
        }
        let (interval, timeout) = (self.interval.as_millis(), self.timeout.as_millis());
        write!(f, " interval={interval}ms timeout={timeout}ms")?;
        write!(f, " rise={} fall={}", self.rise, self.fall)
    }
}
