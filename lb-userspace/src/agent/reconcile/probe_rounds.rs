//! Rounds of trips, see [`crate::agent::selftest::path_probe`].

use std::{net::IpAddr, sync::Arc};

use lb_common::{Family, Mode, Protocol};
use lb_node::{
    datapath::Records,
    net::Mac,
    path_probe::{self, Outcome, Trip},
};

use crate::agent::state::State;

impl State {
    /// Begins a round of trips if it is time for one.
    pub(crate) async fn travel(&mut self) {
        let there = self.announceable();
        if !self.trips.is_due(&there) {
            return;
        }
        let turn = self.trips.next(&there);
        let interfaces = self.links.client_facing();
        // Who cannot be asked for stations is asked again.
        let Ok(stations) = self.network.stations(&interfaces).await else {
            return;
        };
        let trips = turn.into_iter().filter_map(|ip| {
            let trip = self.trip(ip, &stations)?;
            let ports = self.trips.ports();
            Some(ports.map(move |port| {
                (
                    ip,
                    Trip {
                        port,
                        ..trip.clone()
                    },
                )
            }))
        });
        let trips: Vec<(IpAddr, Trip)> = trips.flatten().collect();
        if trips.is_empty() {
            return;
        }
        let records = self.datapath.records();
        let round = tokio::task::spawn_blocking(move || make(trips, &records));
        self.trips.under_way = Some(round);
    }

    /// A trip to a TCP service at this address, in the name of some station.
    fn trip(&self, ip: IpAddr, stations: &[(u32, IpAddr, Mac)]) -> Option<Trip> {
        let alone = self.peers.addresses().next().is_none();
        let mut services = self.in_force.desired.services.values();
        let frontend = services.find_map(|service| {
            let mut frontends = service.frontends.iter();
            let frontend = frontends.find(|it| it.addr.ip() == ip);
            // What is handed over to a peer does not come back.
            let returns = service.elsewhere != Mode::Dsr || alone;
            frontend.filter(|it| it.protocol == Protocol::Tcp && service.is_served() && returns)
        })?;
        let is_client = |client: &IpAddr| Family::of(*client) == Family::of(ip) && *client != ip;
        let interfaces: Vec<u32> = self.links.announcing(ip).map(|(_, index)| index).collect();
        let clients = stations
            .iter()
            .filter(|(index, client, _)| interfaces.contains(index) && is_client(client));
        // In turn: a firewall may have something against a single one.
        let count = clients.clone().count().max(1) as u64;
        let turn = (self.trips.rounds % count) as usize;
        let &(index, client, mac) = { clients }.nth(turn)?;
        let link = self.links.all.get(&index)?;
        Some(Trip {
            interface: (index, link.name.clone(), link.mac?),
            client: (client, mac),
            port: 1,
            frontend: frontend.addr,
        })
    }

    /// Goes by how trips went.
    pub(crate) fn travelled(&mut self, outcomes: Vec<(IpAddr, Outcome)>) {
        let services = self.in_force.desired.services.values();
        let backends = services.flat_map(|it| it.endpoints.keys().copied());
        let backends = backends.collect();
        self.trips
            .note(outcomes, &backends, &self.links, &self.options.interfaces);
        if self.judge_self_tests() {
            self.claim();
        }
    }
}

fn make(trips: Vec<(IpAddr, Trip)>, records: &Arc<Records>) -> Vec<(IpAddr, Outcome)> {
    let (addresses, trips): (Vec<IpAddr>, Vec<Trip>) = trips.into_iter().unzip();
    match path_probe::make(&trips, records) {
        Ok(outcomes) => addresses.into_iter().zip(outcomes).collect(),
        Err(error) => {
            // An interface that has gone; the next round goes by another.
            tracing::debug!("trying addresses as a client: {error}");
            Vec::new()
        }
    }
}
