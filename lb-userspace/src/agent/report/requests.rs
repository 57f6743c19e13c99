//! Answers to the CLI.

use std::{collections::BTreeMap, net::SocketAddr};

use anyhow::Context;
use lb_common::{ABI_VERSION, Addr, BackendId, Port, Protocol, Verdict, path_probe};
use lb_model::{Condition, Endpoint, ServiceName};
use lb_node::{
    announce::AnnounceState,
    datapath::{DatapathError, Probe},
};

use crate::{
    agent::{
        drain::{self, Target},
        state::State,
    },
    control::{
        Announced, Backend, Drained, Explanation, Flow, Flows, Health, Question, Reply, Request,
        Service, Status, VerdictCount,
    },
};

impl State {
    pub(crate) async fn answer(&mut self, request: Request) -> Reply {
        let reply = match request {
            Request::Status => self.status().map(|status| Reply::Status(Box::new(status))),
            Request::Services => self.services().map(Reply::Services),
            Request::Backends => self.backends().map(Reply::Backends),
            Request::Pools => {
                let pools = self.addresses.pools();
                return pools.map_or_else(|error| Reply::Failed(error.to_string()), Reply::Pools);
            }
            Request::Owner { ip, nodes } => {
                return Reply::Owner(self.owner(ip, nodes.as_deref()));
            }
            Request::Flows(limit) => self.flows(limit).map(Reply::Flows),
            Request::Connections => self.datapath.connections().map(Reply::Connections),
            Request::Explain(question) => return self.explain(&question),
            Request::Drain { backend, undo } => {
                let drained = self.drain(&backend, undo).await;
                return drained
                    .map_or_else(|error| Reply::Failed(error.to_string()), Reply::Drained);
            }
        };
        reply.unwrap_or_else(|error| Reply::Failed(error.to_string()))
    }

    fn status(&self) -> Result<Status, DatapathError> {
        let verdicts = self.datapath.verdicts()?;
        let mut source = self.wanted.status.clone();
        source.age = self.in_force.since.map(|since| since.elapsed().as_secs());
        Ok(Status {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            pid: std::process::id(),
            uptime: self.cluster.started.elapsed().as_secs(),
            node: self.options.node.clone(),
            abi: ABI_VERSION,
            pin_dir: self.options.datapath.pin_dir.clone(),
            attachments: self.links.attachments.values().cloned().collect(),
            pods: self
                .pods
                .ends
                .iter()
                .map(|(name, why)| (name.clone(), why.map(str::to_owned)))
                .collect(),
            missing_interfaces: self.links.missing.clone(),
            cgroup: self.options.cgroup.clone(),
            service_proxy: (self.options.kube_proxy.as_ref())
                .map(|handle| handle.status.borrow().clone()),
            source,
            services: self.in_force.image.service_count(),
            backends: self.in_force.image.backends.len(),
            gossip: self.gossip_status(),
            announced: self.announced()?,
            routers: self.routers.status(),
            routed: self.routers.told.clone(),
            drained: self
                .memory
                .drained
                .iter()
                .map(ToString::to_string)
                .collect(),
            verdicts: verdicts
                .into_iter()
                .map(|(hook, verdict, count)| VerdictCount {
                    hook: hook.name().to_owned(),
                    verdict: verdict.name().to_owned(),
                    packets: count.packets,
                    bytes: count.bytes,
                })
                .collect(),
            warnings: self.warnings(),
            troubles: self.troubles(),
        })
    }

    fn announced(&self) -> Result<Vec<Announced>, DatapathError> {
        let counts = self.datapath.claim_counts()?;
        let status = self.announcer.status(&counts);
        let announced = status.into_iter().map(|status| Announced {
            vip: status.vip,
            interface: status.interface,
            state: match status.state {
                AnnounceState::Pending => "starting".to_owned(),
                AnnounceState::Answering => "answering".to_owned(),
                AnnounceState::Skipped(reason) => format!("silent: {reason}"),
                AnnounceState::Failed(reason) => format!("failed: {reason}"),
            },
            requests_received: status.requests_received,
            responses_sent: status.responses_sent,
            gratuitous_sent: status.gratuitous_sent,
            conflicts: status.conflicts,
        });
        Ok(announced.collect())
    }

    fn services(&self) -> Result<Vec<Service>, DatapathError> {
        let mut services = Vec::new();
        for (&index, name) in &self.in_force.image.names {
            let (Some(service), Some(table)) = (
                self.in_force.desired.services.get(name),
                self.in_force.image.services.get(&index),
            ) else {
                continue;
            };
            let slots = self.in_force.image.tables.get(&table.offset());
            let mut taking: Vec<_> = slots
                .filter(|_| !table.is_empty())
                .into_iter()
                .flat_map(|slots| slots.iter())
                .map(|slot| slot.current())
                .collect();
            taking.sort_unstable();
            taking.dedup();
            let frontends = self.in_force.image.frontends.iter();
            services.push(Service {
                name: name.to_string(),
                frontends: frontends
                    .filter(|(_, entry)| entry.service() == index)
                    .map(|(it, _)| frontend(it))
                    .collect(),
                internal: self
                    .in_force
                    .image
                    .internal_of(index)
                    // Where its node port is, too, is no news.
                    .filter(|it| !it.addr.to_ip().is_loopback())
                    .map(frontend)
                    .collect(),
                node_port: service.served_node_port().map(|node_port| node_port.port),
                algorithm: table.algorithm().name().to_owned(),
                slots: table.len(),
                backends: taking.len(),
                external_policy: service.external_policy.name().to_owned(),
                internal_policy: service.internal_policy.name().to_owned(),
                session_affinity: service.affinity.map(|it| it.as_secs()),
                health_check: service.health_check.as_ref().map(ToString::to_string),
                source_ranges: service
                    .source_ranges
                    .iter()
                    .map(ToString::to_string)
                    .collect(),
                without_address: None,
                traffic: self.datapath.service_stats(index)?.into(),
            });
        }
        let wanted = self.wanted.desired.as_ref();
        self.addresses.tell_lacking(wanted, &mut services);
        let key = |it: &Service| (it.name.clone(), it.frontends.clone(), it.internal.clone());
        services.sort_by_cached_key(key);
        Ok(services)
    }

    fn backends(&self) -> Result<Vec<Backend>, DatapathError> {
        // One endpoint may be reached in two ways, for two services.
        let mut known: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let backends = self.in_force.image.backends.iter();
        for (&index, it) in
            backends.filter(|(index, _)| !self.in_force.image.former.contains(*index))
        {
            let key = (socket(it.addr, it.port), it.protocol);
            known.entry(key).or_default().push((index, it));
        }
        let mut backends = Vec::new();
        for (name, service) in self.in_force.desired.services.iter() {
            let Some(protocol) = service.protocol() else {
                continue;
            };
            for (&address, endpoint) in &service.endpoints {
                // None where no frontend is of its family.
                let ways = known.get(&(address, protocol as u8)).into_iter().flatten();
                let mode = self.peers.remote_mode(service, endpoint);
                let Some(&(index, entry)) = ways.max_by_key(|(_, it)| it.mode() == mode) else {
                    continue;
                };
                backends.push(Backend {
                    service: name.to_string(),
                    address,
                    name: endpoint.name.clone(),
                    node: endpoint.node.clone(),
                    mode: entry.mode().name().to_owned(),
                    weight: endpoint.weight,
                    condition: self.condition(name, address, endpoint).to_owned(),
                    health: self
                        .health
                        .ledger
                        .get(&(name.clone(), address))
                        .map(|it| Health {
                            state: match (it.healthy, it.proven) {
                                (true, true) => "healthy",
                                (true, false) => "unknown",
                                (false, _) => "unhealthy",
                            }
                            .to_owned(),
                            since: it.since.elapsed().as_secs(),
                            error: it.error.clone(),
                        }),
                    id: entry.id.to_string(),
                    traffic: self.datapath.backend_stats(index)?.into(),
                });
            }
        }
        Ok(backends)
    }

    /// What an endpoint may be used for, and whose word that is.
    pub(crate) fn condition(
        &self,
        service: &ServiceName,
        address: SocketAddr,
        endpoint: &Endpoint,
    ) -> &'static str {
        let mut drained = self.memory.drained.iter();
        if drained.any(|it| it.names(service, address, endpoint)) {
            return "drained";
        }
        if endpoint
            .node
            .as_ref()
            .is_some_and(|it| self.cluster.is_lost(it))
        {
            return "lost";
        }
        let takes = |it: &Endpoint| it.condition == Condition::Ready && it.weight > 0;
        let others = || self.in_force.desired.services.get(service);
        match endpoint.condition {
            Condition::Backup if others().is_some_and(|it| it.endpoints.values().any(takes)) => {
                "backup"
            }
            Condition::Ready | Condition::Backup => "ready",
            Condition::Draining => "draining",
            Condition::Unhealthy => "unhealthy",
        }
    }

    fn flows(&self, limit: usize) -> Result<Flows, DatapathError> {
        let (entries, more) = self.datapath.flows(limit)?;
        let clients = entries.into_iter();
        let clients = clients.filter(|entry| !path_probe::has(entry.tuple.src_port));
        let mut flows: Vec<_> = clients
            .map(|entry| {
                let tuple = entry.tuple;
                let direct = entry.flow.backend == BackendId::DIRECT;
                let backend = entry.backend.map(|it| (it.addr, it.port));
                let backend = backend.or(direct.then_some((tuple.dst, tuple.dst_port)));
                Flow {
                    protocol: protocol_name(tuple.protocol),
                    client: socket(tuple.src, tuple.src_port),
                    frontend: socket(tuple.dst, tuple.dst_port),
                    backend: backend.map(|(addr, port)| socket(addr, port)),
                    snat: entry.snat.map(|(addr, port)| socket(addr, port)),
                    state: if entry.flow.backend == BackendId::FORMER {
                        Verdict::Returned.name().to_owned()
                    } else {
                        let tcp = tuple.protocol == Protocol::Tcp as u8;
                        entry.flow.state.name(tcp).to_owned()
                    },
                    idle: entry.idle,
                }
            })
            .collect();
        flows.sort_by_key(|flow| (flow.frontend, flow.client));
        Ok(Flows { flows, more })
    }

    /// Takes a backend out by hand, or back in.
    async fn drain(&mut self, backend: &str, undo: bool) -> anyhow::Result<Drained> {
        let Ok(target) = backend.parse::<Target>();
        let mut memory = self.memory.clone();
        let target = if undo {
            for entry in target.taken_back(&memory.drained)? {
                memory.drained.remove(&entry);
            }
            target
        } else {
            let wanted = self.wanted.desired.as_ref();
            let target = target.settle(wanted.context(
                "no valid configuration is in force, so there are no backends to show; see `naru \
                 status`",
            )?)?;
            memory.drained.insert(target.clone());
            target
        };
        if memory != self.memory {
            // Written first: what is in force must not be forgotten.
            memory.save(&self.options.state_dir)?;
            self.memory = memory;
            tracing::info!("{}: {target}", if undo { "taken back" } else { "drained" });
            self.reconcile().await;
            if self.wanted.desired.is_some()
                && self.effective(&self.links.attached()).as_ref() != Some(&self.in_force.desired)
            {
                anyhow::bail!(
                    "saved, but not in force yet: {}",
                    self.warnings.failures.join("; ")
                );
            }
        }
        let (backends, without) = drain::effect(&self.in_force.desired, &target);
        let all = self.datapath.connections()?;
        let of = |at: &SocketAddr| (*at, all.get(at).copied().unwrap_or_default());
        let mut services = self.in_force.desired.services.values();
        Ok(Drained {
            connections: backends.iter().map(of).collect(),
            uncounted: services.any(|it| {
                let mut named = backends.iter();
                it.algorithm.hashes() && named.any(|at| it.endpoints.contains_key(at))
            }),
            target: target.to_string(),
            undone: undo,
            backends,
            without,
        })
    }

    fn explain(&mut self, question: &Question) -> Reply {
        let wanted = question.interface.as_deref();
        let Some(attachment) = self
            .links
            .attachments
            .values()
            .filter(|it| wanted.is_none_or(|name| name == it.interface))
            .min_by_key(|attachment| !self.links.faces_clients(attachment.ifindex))
            .cloned()
        else {
            let names: Vec<_> = self.links.attachments.keys().map(String::as_str).collect();
            return Reply::Failed(format!(
                "Naru is not attached to {}; it is attached to: {}",
                wanted.unwrap_or("any interface"),
                names.join(", ")
            ));
        };
        let probe = Probe {
            client: question.client,
            frontend: question.frontend,
            protocol: question.protocol,
            ifindex: attachment.ifindex,
            mac: self
                .in_force
                .image
                .devices
                .get(&attachment.ifindex)
                .map_or([0; 6], |device| device.mac),
        };
        match self.datapath.explain(&probe) {
            Ok(explanation) => {
                let explanation = self.explanation(&attachment.interface, explanation);
                Reply::Explain(Box::new(explanation))
            }
            Err(error) => Reply::Failed(error.to_string()),
        }
    }

    fn explanation(
        &self,
        interface: &str,
        explanation: lb_node::datapath::Explanation,
    ) -> Explanation {
        let name = explanation.service.map(|index| {
            self.in_force
                .image
                .names
                .get(&index)
                .map_or_else(|| format!("service #{index}"), ToString::to_string)
        });
        let egress = explanation.egress.map(|index| {
            self.links
                .attachments
                .values()
                .find(|it| it.ifindex == index)
                .map_or_else(|| format!("interface #{index}"), |it| it.interface.clone())
        });
        let backend = explanation.backend;
        let lost = backend.and_then(|it| self.trips.reason(socket(it.addr, it.port)));
        Explanation {
            verdict: explanation.verdict.name().to_owned(),
            meaning: explanation.verdict.text().to_owned(),
            interface: interface.to_owned(),
            service: name,
            slot: explanation.slot,
            from_flow: explanation.from_flow,
            backend: backend.map(|backend| socket(backend.addr, backend.port)),
            mode: backend.map(|backend| backend.mode().name().to_owned()),
            source: explanation.rewritten.map(|to| socket(to.src, to.src_port)),
            destination: explanation.rewritten.map(|to| socket(to.dst, to.dst_port)),
            inside: explanation.outer.map(|outer| {
                [
                    socket(outer.src, outer.src_port),
                    socket(outer.dst, outer.dst_port),
                ]
            }),
            egress,
            lost: lost.map(str::to_owned),
        }
    }
}

fn socket(addr: Addr, port: Port) -> SocketAddr {
    SocketAddr::new(addr.to_ip(), port.get())
}

fn frontend(it: &lb_common::Frontend) -> String {
    let addr = socket(it.addr, it.port);
    format!("{addr}/{}", protocol_name(it.protocol))
}

fn protocol_name(number: u8) -> String {
    Protocol::from_number(number).map_or_else(|| number.to_string(), |it| it.name().to_owned())
}
