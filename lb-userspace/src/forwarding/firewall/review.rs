//! Reads the host's rules, and decides for each frontend which of its new clients must ask them.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    sync::Arc,
};

use ipnet::IpNet;
use lb_common::{
    Frontend,
    firewall::{Asker, Entrance, Questions},
};
use lb_datapath::PlannedQuestions;
use lb_linux::net::nftables::{
    ClientsByEffect, DroppingRule, FilterStage, FilterTracer, ForwardEnd, PossibleEffects, Sources,
    TracedPacket,
};

use super::{
    bans::{BansOnPath, find_bans_by_frontend, select_forward_priority},
    inputs::{HostFacts, Ingress, ServedFrontend},
};
use crate::host::rule_job::RuleCheck;

/// The number of networks that the questions of one entrance may tell apart.
const MAX_NETWORKS_IN_LIST: usize = 4096;

/// The reasons for which a question would keep out clients that the rules admit, or disturb the LAN.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error("a rule hands their packets to a queue or to SYNPROXY, whose verdict comes too late")]
    LateVerdict,
    #[error("a rule changes their DSCP, by which the questions for a virtual IP get to INPUT")]
    NewDscp,
    #[error("a rule expects an address that is on an interface, which a virtual IP is not")]
    AddressTest,
    #[error(
        "an interface that --interface leaves out would then answer ARP probes for the virtual IP"
    )]
    InterfaceLeftOut,
    #[error(
        "it admits them to this node's own API server, so they may be nodes that need the address"
    )]
    OpenOnlyAtNode,
}

/// The inputs of a review.
#[derive(PartialEq)]
pub(super) struct RuleReview {
    pub(super) asker: Asker,
    pub(super) last_stage: FilterStage,
    pub(super) network: HostFacts,
    pub(super) frontends: Vec<ServedFrontend>,
    /// Whether questions end in a table. `None` until the host has had an end point.
    pub(super) ends_in_table: Option<bool>,
    /// The priority at which forward questions go on ending if no ban is left.
    pub(super) last_forward_priority: Option<i32>,
}

/// The result of a review.
#[derive(Default, PartialEq)]
pub(super) struct Reviewed {
    /// The effects of the rules on any incoming packet.
    pub(super) effects: PossibleEffects,
    /// Whether a rule of a cluster's node may drop any packet behind DNAT.
    pub(super) may_drop_behind_dnat: bool,
    /// The frontends that ask.
    pub(super) asking: BTreeSet<Frontend>,
    /// The frontends that ask nothing. One without an obstacle has no rule that can stop its clients.
    pub(super) spared: BTreeMap<Frontend, Option<Obstacle>>,
    pub(super) questions: Arc<BTreeMap<Entrance, PlannedQuestions>>,
    /// The priority at which forward questions end, if any are asked.
    pub(super) forward_priority: Option<i32>,
    /// Whether those questions apply a ban, and do not only linger.
    pub(super) has_bans: bool,
    /// Whether those questions can be planned only once the kind of the end point is known.
    pub(super) awaits_end_point: bool,
    /// For each frontend, a rule that drops clients about which it is not asked.
    pub(super) bypasses: BTreeMap<Frontend, Bypass>,
    /// The frontends that serve their ordinary clients without a question.
    pub(super) open_to_neighbours: BTreeSet<Frontend>,
}

#[derive(PartialEq)]
pub(super) struct Bypass {
    pub(super) rule: DroppingRule,
    pub(super) interface: String,
    /// `None` for a rule behind DNAT.
    pub(super) obstacle: Option<Obstacle>,
}

/// The clients of an entrance that do not get just the ordinary question.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct SpecialClients {
    exempt: Sources,
    /// The clients that get the forward question too, and its mark.
    forward: Option<(Sources, u16)>,
}

/// The lists that have been built, because most entrances have the same one.
type ListCache = BTreeMap<(SpecialClients, bool), Option<Arc<[(IpNet, Questions)]>>>;

impl Reviewed {
    /// Returns the spared frontends, without those that were spared as virtual IPs but are on `host_addresses` now.
    pub(super) fn list_spared(&self, host_addresses: &BTreeSet<IpAddr>) -> BTreeSet<Frontend> {
        let spared = self.spared.iter().filter(|(frontend, obstacle)| {
            obstacle.is_none_or(|obstacle| obstacle == Obstacle::LateVerdict)
                || !host_addresses.contains(&frontend.addr.to_ip())
        });
        spared.map(|(frontend, _)| *frontend).collect()
    }

    fn record_bypass(
        &mut self,
        frontend: Frontend,
        ingress: &Ingress,
        rule: Option<&DroppingRule>,
        obstacle: Option<Obstacle>,
    ) {
        // The rules of FORWARD for a VPN or a guest bridge mostly check that the source is one of its own.
        if let Some(rule) = rule.filter(|_| obstacle.is_some() || ingress.faces_clients) {
            self.bypasses.entry(frontend).or_insert_with(|| Bypass {
                rule: rule.clone(),
                interface: ingress.interface.name.clone(),
                obstacle,
            });
        }
    }
}

impl RuleCheck for RuleReview {
    type Output = Reviewed;

    fn check_rules(&self, tracer: &mut FilterTracer) -> io::Result<Reviewed> {
        let mut reviewed = Reviewed {
            effects: tracer.find_possible_effects(None, self.last_stage)?,
            may_drop_behind_dnat: self.last_stage == FilterStage::BeforeDnat
                && tracer.may_drop_behind_dnat(None)?,
            ..Reviewed::default()
        };
        let find_paths = |tracer: &mut _, includes_harmless| {
            find_bans_by_frontend(&self.frontends, &self.network, includes_harmless, tracer)
        };
        let mut bans_by_frontend = match reviewed.may_drop_behind_dnat {
            true => find_paths(tracer, false)?,
            false => BTreeMap::new(),
        };
        let of_bans = select_forward_priority(bans_by_frontend.values().flatten());
        let forward_priority = of_bans.or(self.last_forward_priority);
        let is_lingering = forward_priority != of_bans;
        if is_lingering {
            bans_by_frontend = find_paths(tracer, true)?;
        }
        let (mut questions, mut lists, mut asks_forward) =
            (BTreeMap::new(), ListCache::new(), false);
        for frontend in &self.frontends {
            let mut special = BTreeMap::<_, SpecialClients>::new();
            let (may_stop, obstacle) =
                self.review_ordinary_question(frontend, &mut special, &mut reviewed, tracer)?;
            let paths = bans_by_frontend
                .get(&frontend.key)
                .map_or(&[][..], Vec::as_slice);
            let mut has_forward = false;
            for paths in
                paths.chunk_by(|one, other| one.index_in_programs == other.index_in_programs)
            {
                let has_ban = paths
                    .iter()
                    .any(|path| path.bans.find_last_priority().is_some());
                let priority =
                    forward_priority.filter(|_| obstacle.is_none() && (is_lingering || has_ban));
                let forward = self.review_forward_question(
                    (frontend, paths),
                    priority,
                    &mut reviewed,
                    tracer,
                )?;
                // The kind of the end point is known only once a frontend asks.
                has_forward |=
                    forward.is_some() || priority.is_some() && self.ends_in_table.is_none();
                special
                    .entry(paths[0].index_in_programs)
                    .or_default()
                    .forward = forward;
            }
            if obstacle.is_some() || !(may_stop || has_forward) {
                reviewed.spared.insert(frontend.key, obstacle);
                continue;
            }
            asks_forward |= has_forward;
            reviewed.asking.insert(frontend.key);
            for (ifindex, clients) in special {
                let entrance = Entrance {
                    frontend: frontend.key,
                    ifindex,
                };
                questions.extend(
                    plan_questions(frontend, clients, &mut lists)
                        .map(|planned| (entrance, planned)),
                );
            }
        }
        Ok(Reviewed {
            questions: Arc::new(questions),
            forward_priority: forward_priority.filter(|_| asks_forward),
            has_bans: asks_forward && of_bans.is_some(),
            ..reviewed
        })
    }
}

impl RuleReview {
    /// Returns whether a rule may stop a client of `frontend`, and an obstacle that then concerns all of them. Adds the
    /// clients with another obstacle to `special`.
    fn review_ordinary_question(
        &self,
        frontend: &ServedFrontend,
        special: &mut BTreeMap<u32, SpecialClients>,
        reviewed: &mut Reviewed,
        tracer: &mut FilterTracer,
    ) -> io::Result<(bool, Option<Obstacle>)> {
        if !reviewed.effects.may_stop {
            return Ok((false, None));
        }
        let needs_route = frontend.is_virtual && self.last_stage == FilterStage::Input;
        let (mut may_stop, mut obstacle, mut paths) = (false, None, Vec::new());
        for ingress in &self.network.ingresses {
            let packet = frontend.build_first_packet(ingress);
            let effects = tracer.find_possible_effects(Some(&packet), self.last_stage)?;
            may_stop |= effects.may_stop;
            obstacle = obstacle.or(self
                .find_obstacle_to_route(effects, frontend.ip())
                .filter(|_| needs_route));
            let may_exempt = effects.may_defer
                || needs_route && effects.may_set_tos
                || self.asker == Asker::ApiServer && effects.may_stop;
            paths.extend(
                ingress
                    .index_in_programs
                    .filter(|_| may_exempt)
                    .map(|index| (index, ingress, packet)),
            );
        }
        if !may_stop || obstacle.is_some() {
            return Ok((may_stop, obstacle.filter(|_| may_stop)));
        }
        for (index, ingress, packet) in paths {
            let clients = tracer.sort_clients_by_effect(&packet, self.last_stage)?;
            let exemptions = [
                (Obstacle::LateVerdict, Some(clients.deferred.clone())),
                (
                    Obstacle::NewDscp,
                    needs_route.then(|| clients.with_new_tos.clone()),
                ),
                (
                    Obstacle::OpenOnlyAtNode,
                    self.find_clients_of_own_server(frontend, packet, &clients, tracer)?,
                ),
            ];
            for (obstacle, exempt) in exemptions {
                let Some(exempt) = exempt.filter(|exempt| !exempt.is_empty()) else {
                    continue;
                };
                if !can_be_listed(&exempt, frontend.ip()) {
                    return Ok((true, Some(obstacle)));
                }
                reviewed.record_bypass(
                    frontend.key,
                    ingress,
                    clients.find_drop_of(&exempt),
                    Some(obstacle),
                );
                let neighbours = ingress.list_neighbours(frontend.ip());
                if obstacle == Obstacle::OpenOnlyAtNode
                    || !neighbours.is_empty() && (&neighbours - &exempt).is_empty()
                {
                    reviewed.open_to_neighbours.insert(frontend.key);
                }
                special.entry(index).or_default().exempt |= &exempt;
            }
        }
        Ok((true, None))
    }

    /// Returns the reason for which the questions for `vip` cannot get to INPUT.
    fn find_obstacle_to_route(&self, effects: PossibleEffects, vip: IpAddr) -> Option<Obstacle> {
        let mut subnets = self.network.subnets_without_programs.iter();
        if effects.tests_address_of_interface || effects.tests_address_type && vip.is_ipv6() {
            Some(Obstacle::AddressTest)
        } else {
            (vip.is_ipv4() && subnets.any(|subnet| subnet.contains(&vip)))
                .then_some(Obstacle::InterfaceLeftOut)
        }
    }

    /// Returns the clients to which the rules open the API server's port only on the node's own address. An administrator
    /// who has written them so has not thought of the virtual IP, and shutting it would cut the workers off.
    fn find_clients_of_own_server(
        &self,
        frontend: &ServedFrontend,
        mut packet: TracedPacket,
        at_vip: &ClientsByEffect,
        tracer: &mut FilterTracer,
    ) -> io::Result<Option<Sources>> {
        let mut subnets = self
            .network
            .ingresses
            .iter()
            .flat_map(|ingress| &ingress.subnets);
        let own = subnets.find(|subnet| subnet.contains(&frontend.ip()));
        let Some(own) = own.filter(|_| self.asker == Asker::ApiServer) else {
            return Ok(None);
        };
        let port = frontend
            .remote_backend
            .map(|server| server.port())
            .filter(|port| *port != 0);
        packet.destination = (own.addr(), port.unwrap_or(packet.destination.port())).into();
        let at_node = tracer.sort_clients_by_effect(&packet, self.last_stage)?;
        // A rule that may accept anybody, as by a mark, tells nothing in the first comparison, and a policy nothing in the second.
        let mut clients = &at_node.passing - &at_vip.passing;
        clients |= &(&at_node.passing & &(&at_vip.shut_out - &at_node.shut_out));
        Ok(Some(&clients - &at_vip.singled_out))
    }

    /// Returns the clients of `frontend` that get a forward question with an end at `priority`, and its mark. The `paths`
    /// are those of one interface and its VLANs. They share a plan, whose questions must be safe on each.
    fn review_forward_question(
        &self,
        (frontend, paths): (&ServedFrontend, &[BansOnPath<'_>]),
        priority: Option<i32>,
        reviewed: &mut Reviewed,
        tracer: &mut FilterTracer,
    ) -> io::Result<Option<(Sources, u16)>> {
        reviewed.awaits_end_point |= priority.is_some() && self.ends_in_table.is_none();
        let mut planned = Vec::new();
        for path in paths {
            let end = match priority.zip(self.ends_in_table) {
                Some((priority, false)) => Some(ForwardEnd::AtPriority(priority)),
                Some((_, true)) if self.network.with_programs.contains(&path.egress) => {
                    Some(ForwardEnd::AtEgress)
                }
                _ => None,
            };
            planned.push(
                end.map(|end| tracer.plan_forward_questions(&path.bans, end))
                    .transpose()?,
            );
        }
        let each = planned.iter().map(|questions| {
            questions
                .as_ref()
                .map(|questions| (questions.clients.clone(), questions.mark))
        });
        let common = each.reduce(|common, next| {
            let ((common, mark), (next, next_mark)) = common.zip(next)?;
            (mark == next_mark).then(|| (&common & &next, mark))
        });
        let common = common
            .flatten()
            .filter(|(clients, _)| !clients.is_empty() && can_be_listed(clients, frontend.ip()));
        let nobody = Sources::default();
        let asked = common.as_ref().map_or(&nobody, |(clients, _)| clients);
        for (path, questions) in paths.iter().zip(&planned) {
            let bypassed = questions
                .as_ref()
                .and_then(|questions| questions.bypassed.as_ref());
            reviewed.record_bypass(
                frontend.key,
                path.ingress,
                bypassed.or(path.bans.find_drop_outside(asked)),
                None,
            );
        }
        Ok(common)
    }
}

/// Returns whether `clients`, or else the other addresses of the family of `ip`, are few enough networks for a list.
fn can_be_listed(clients: &Sources, ip: IpAddr) -> bool {
    let are_few = |clients: &Sources| clients.list_networks().nth(MAX_NETWORKS_IN_LIST).is_none();
    are_few(clients) || are_few(&(&Sources::cover_family_of(ip) - clients))
}

/// Returns `None` if all clients get the ordinary question.
fn plan_questions(
    frontend: &ServedFrontend,
    clients: SpecialClients,
    lists: &mut ListCache,
) -> Option<PlannedQuestions> {
    let mark = clients.forward.as_ref().map(|(_, mark)| *mark);
    let list = lists.entry((clients, frontend.ip().is_ipv4()));
    let list = list.or_insert_with_key(|(clients, _)| build_list(clients, frontend.ip()));
    Some(PlannedQuestions {
        clients: list.clone()?,
        forward: frontend.remote_backend.zip(mark),
    })
}

/// Lists the questions of all networks in the family of `ip`. The kind with the most networks becomes the default route.
fn build_list(special: &SpecialClients, ip: IpAddr) -> Option<Arc<[(IpNet, Questions)]>> {
    let forward = special
        .forward
        .as_ref()
        .map(|(clients, _)| clients - &special.exempt)
        .unwrap_or_default();
    if forward.is_empty() && special.exempt.is_empty() {
        return None;
    }
    let ordinary = &(&Sources::cover_family_of(ip) - &special.exempt) - &forward;
    let mut kinds = [
        (&special.exempt, Questions::NONE),
        (&ordinary, Questions::FIRST),
        (&forward, Questions::FIRST_AND_FORWARD),
    ]
    .map(|(clients, questions)| {
        Vec::from_iter(clients.list_networks().map(|network| (network, questions)))
    });
    kinds.sort_by_key(Vec::len);
    let [fewest, more, most] = kinds;
    let default = (IpNet::new_assert(ip, 0).trunc(), most.first()?.1);
    Some([default].into_iter().chain(fewest).chain(more).collect())
}
