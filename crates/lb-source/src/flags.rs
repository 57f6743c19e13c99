//! `--vip` and `--backend`: a service in one line.

use std::{collections::BTreeMap, net::SocketAddr, str::FromStr};

use lb_common::Algorithm;
use lb_model::{Frontend, Service};

use super::{Findings, Origin, Outcome, rules, standalone};

/// What the flags ask for: every `--vip` with all backends behind it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flags {
    /// `--vip`, repeated.
    pub vips: Vec<Vip>,
    /// `--backend`, repeated.
    pub backends: Vec<Backend>,
    /// `--algorithm`.
    pub algorithm: Algorithm,
}

/// The value of `--vip`: `IP:PORT`, `IP:PORT/tcp` or `IP:PORT/udp`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Vip(pub Frontend);

/// The value of `--backend`: `IP:PORT`, `IP:PORT=WEIGHT`, or `IP:PORT=backup`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backend {
    /// Where it listens.
    pub addr: SocketAddr,
    /// Its share of new flows, 1 unless said otherwise.
    pub weight: u32,
    /// Whether it serves only where no other one does.
    pub backup: bool,
}

/// A value that is not what its flag asks for.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct FlagError(String);

impl FromStr for Vip {
    type Err = FlagError;

    fn from_str(text: &str) -> Result<Self, FlagError> {
        rules::frontend(text).map(Self).map_err(told)
    }
}

impl FromStr for Backend {
    type Err = FlagError;

    fn from_str(text: &str) -> Result<Self, FlagError> {
        let (addr, weight, backup) = match text.split_once('=') {
            Some((addr, "backup")) => (addr, 1, true),
            Some((addr, weight)) => (addr, rules::weight(weight).map_err(told)?, false),
            None => (text, 1, false),
        };
        let addr = rules::backend(addr).map_err(told)?;
        Ok(Self {
            addr,
            weight,
            backup,
        })
    }
}

fn told(objection: rules::Objection) -> FlagError {
    FlagError(objection.to_string())
}

impl Flags {
    /// What the flags ask for.
    pub fn desired(&self) -> Outcome {
        let backends = self.backends.iter().map(|it| {
            let endpoint = standalone::endpoint(it.weight, it.backup, None);
            (Origin::CommandLine, it.addr, endpoint)
        });
        let entry = |vip: &Vip| standalone::Entry {
            origin: Origin::CommandLine,
            name: None,
            frontend: vip.0,
            service: Service {
                algorithm: self.algorithm,
                ..Service::default()
            },
            backends: backends.clone().collect(),
        };
        let entries = self.vips.iter().map(entry).collect();
        standalone::translate(entries, BTreeMap::new(), Findings::default())
    }
}

#[cfg(test)]
mod tests {
    use lb_model::Condition;

    use super::*;

    fn flags(vips: &[&str], backends: &[&str]) -> Flags {
        Flags {
            vips: vips.iter().map(|v| v.parse().expect("vip")).collect(),
            backends: backends
                .iter()
                .map(|b| b.parse().expect("backend"))
                .collect(),
            algorithm: Algorithm::RoundRobin,
        }
    }

    #[test]
    fn all_virtual_ips_share_the_backends() {
        let flags = flags(
            &["192.168.56.11:53", "192.168.56.11:53/udp"],
            &["10.0.0.11:53", "10.0.0.12:53=3"],
        );
        let desired = flags.desired().expect("valid").desired;
        let names: Vec<_> = desired.services.keys().map(ToString::to_string).collect();
        assert_eq!(names, ["-/192.168.56.11:53", "-/192.168.56.11:53/udp"]);
        for service in desired.services.values() {
            let weights: Vec<_> = service.endpoints.values().map(|e| e.weight).collect();
            assert_eq!(weights, [1, 3]);
        }
    }

    #[test]
    fn a_backup_is_marked() {
        let flags = flags(
            &["192.168.56.11:80"],
            &["10.0.0.11:80", "10.0.0.12:80=backup"],
        );
        let desired = flags.desired().expect("valid").desired;
        let endpoints = desired
            .services
            .values()
            .flat_map(|it| it.endpoints.values());
        let conditions: Vec<_> = endpoints.map(|it| it.condition).collect();
        assert_eq!(conditions, [Condition::Ready, Condition::Backup]);
    }

    #[test]
    fn mistakes_are_explained() {
        let says = |text: &str| text.parse::<Backend>().expect_err("refused").to_string();
        assert_eq!(
            says("10.0.0.11"),
            "10.0.0.11: the port is missing; write 10.0.0.11:8080"
        );
        assert_eq!(
            says("10.0.0.11:80=x"),
            "`x` is not a weight; use a number from 0 (takes no new flows) to 1000"
        );
        let twice = flags(&["192.168.56.11:80"], &["10.0.0.1:80", "10.0.0.1:80"]).desired();
        assert_eq!(
            twice.expect_err("refused").to_string(),
            "command line: service 192.168.56.11:80/tcp: backend 10.0.0.1:80 is named twice; \
             name it once, with a larger weight if it is to get more flows"
        );
    }
}
