//! Seeded sequences of what an operator does to a group: drains, maintenance, edits on one host or on
//! all, typos, restarts, reboots, and hosts that come and go.
//!
//! One rule judges them: while a usable backend exists, new clients are served, and no connection hangs.
//! [`model`] runs a sequence through `compile` without root, and [`agents`] with real agents. [`control`] lets
//! keepalived and HAProxy judge instead.

pub mod agents;
pub mod control;
mod files;
pub mod model;

use std::{collections::BTreeSet, net::Ipv4Addr, ops::Range};

use fastrand::Rng;

use self::files::{Config, Edit};

/// The number of hosts. The last one may be outside the group.
const HOST_COUNT: usize = 3;
/// The number of servers. Server `n` runs on host `n % HOST_COUNT`.
const SERVER_COUNT: usize = 2 * HOST_COUNT;
const STEP_COUNT: usize = 8;
const VIP: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 11);

/// A group's start, and the things that its operator then does.
#[derive(Clone, Debug)]
pub struct Sequence {
    /// Whether the hosts read Kubernetes manifests, in kube-proxy's place, or a configuration file.
    uses_manifests: bool,
    first_config: Config,
    steps: Vec<Step>,
}

/// One thing that the operator does. Hosts and servers are numbered from 0.
#[derive(Clone, Debug)]
enum Step {
    /// `naru drain`, with `--undo` unless `is_drained`.
    Drain {
        host: usize,
        server: usize,
        is_drained: bool,
        is_local: bool,
    },
    Maintenance {
        host: usize,
        is_on: bool,
    },
    /// An edit of these hosts' files, which also corrects a typo there.
    Edit(Range<usize>, Edit),
    Typo(Range<usize>),
    /// A restart of these hosts' agents, one after the other.
    Restart(Range<usize>),
    Reboot(Range<usize>),
    /// The last host gets the first one's configuration and starts its agent.
    AddHost,
    /// The last host's agent stops for good, and its programs are removed.
    RemoveHost,
}

/// The configuration, drains and maintenance that the operator has given each member of the group.
#[derive(Clone, Debug)]
struct Intent {
    members: Vec<MemberIntent>,
}

#[derive(Clone, Debug)]
struct MemberIntent {
    /// The last valid version of the host's file.
    config: Config,
    has_typo: bool,
    drained_servers: BTreeSet<usize>,
    is_in_maintenance: bool,
}

impl Sequence {
    /// Draws the sequence of a seed.
    pub fn generate(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let mut sequence = Self {
            uses_manifests: rng.bool(),
            first_config: Config::draw(&mut rng),
            steps: Vec::new(),
        };
        let mut intent = Intent::new(&sequence.first_config);
        while sequence.steps.len() < STEP_COUNT {
            for step in intent.draw_steps(&mut rng) {
                intent.apply(&step);
                sequence.steps.push(step);
            }
        }
        sequence
    }

    /// Returns the sequence without the steps after the first `count`.
    #[must_use]
    fn keep_first_steps(mut self, count: usize) -> Self {
        self.steps.truncate(count);
        self
    }

    fn describe_violation(&self, step_count: usize, violation: &str) -> String {
        format!(
            "{violation}, after {:#?}",
            self.clone().keep_first_steps(step_count)
        )
    }
}

impl Intent {
    fn new(config: &Config) -> Self {
        Self {
            members: vec![MemberIntent::new(config.clone()); config.host_count],
        }
    }

    /// Draws the next step, or the few that belong together.
    fn draw_steps(&self, rng: &mut Rng) -> Vec<Step> {
        let (host, all) = (rng.usize(..self.members.len()), 0..self.members.len());
        let member = &self.members[host];
        let hosts = if rng.bool() {
            all.clone()
        } else {
            host..host + 1
        };
        let step = match rng.u8(..16) {
            0..3 => {
                let drained = rng.choice(&member.drained_servers).filter(|_| rng.bool());
                let Some(&server) = drained.or(rng.choice(member.config.weight_by_server.keys()))
                else {
                    return Vec::new();
                };
                Step::Drain {
                    host,
                    server,
                    is_drained: drained.is_none(),
                    is_local: rng.u8(..3) == 0,
                }
            }
            3..5 => match self
                .members
                .iter()
                .position(|member| member.is_in_maintenance)
            {
                Some(host) => Step::Maintenance { host, is_on: false },
                None => Step::Maintenance { host, is_on: true },
            },
            5..10 => Step::Edit(hosts, Edit::draw(rng, self.members.len())),
            10..12 => Step::Typo(hosts),
            12 => Step::Restart(hosts),
            13..15 => Step::Reboot(hosts),
            _ if self.members.len() < HOST_COUNT => {
                return vec![
                    Step::AddHost,
                    Step::Edit(0..HOST_COUNT, Edit::HostCount(HOST_COUNT)),
                ];
            }
            _ => {
                return vec![
                    Step::Edit(all, Edit::HostCount(HOST_COUNT - 1)),
                    Step::RemoveHost,
                ];
            }
        };
        vec![step]
    }

    fn apply(&mut self, step: &Step) {
        match *step {
            Step::Drain {
                host,
                server,
                is_drained,
                is_local,
            } => {
                let members = self.members.iter_mut().enumerate();
                for (_, member) in members.filter(|(other, _)| !is_local || *other == host) {
                    match is_drained {
                        true => member.drained_servers.insert(server),
                        false => member.drained_servers.remove(&server),
                    };
                }
            }
            Step::Maintenance { host, is_on } => self.members[host].is_in_maintenance = is_on,
            Step::Edit(ref hosts, ref edit) => {
                for member in &mut self.members[hosts.clone()] {
                    member.config.apply(edit);
                    member.has_typo = false;
                }
            }
            Step::Typo(ref hosts) => {
                (self.members[hosts.clone()].iter_mut()).for_each(|member| member.has_typo = true);
            }
            Step::Restart(_) | Step::Reboot(_) => {}
            Step::AddHost => {
                let mut member = MemberIntent::new(self.members[0].config.clone());
                member.config.apply(&Edit::HostCount(HOST_COUNT));
                // The new host learns the group's drains, whichever those are.
                let drained = self.members.iter().flat_map(|other| &other.drained_servers);
                member.drained_servers = drained.copied().collect();
                self.members.push(member);
            }
            Step::RemoveHost => drop(self.members.pop()),
        }
    }

    /// Returns whether every member has a usable backend for `port`, so that it does not matter which of
    /// them has the address.
    fn must_any_owner_serve(&self, port: u16) -> bool {
        self.members.iter().all(|member| member.must_serve(port))
    }
}

impl MemberIntent {
    const fn new(config: Config) -> Self {
        Self {
            config,
            has_typo: false,
            drained_servers: BTreeSet::new(),
            is_in_maintenance: false,
        }
    }

    /// Returns whether this host has `port`, with a backend that may take new connections.
    fn must_serve(&self, port: u16) -> bool {
        let mut servers = self.config.weight_by_server.iter();
        self.config.list_ports().contains(&port)
            && servers.any(|(server, weight)| *weight > 0 && !self.drained_servers.contains(server))
    }
}
