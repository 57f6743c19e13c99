//! Generates random scenarios: a set of services, and packets that are mostly addressed to those
//! services.

mod arp_ndp;
mod build;
mod decorate;
mod errors;
mod mutate;
mod packets;
mod services;

use crate::{
    reference::ModelState,
    rng::Rng,
    scenario::{Service, Step},
};

/// Generates the steps of one random scenario from a pool of services, clients and fragment IDs.
pub(crate) struct ScenarioGenerator {
    rng: Rng,
    services: Vec<Service>,
    /// A small pool of client addresses and ports, so that many packets belong to existing flows.
    clients: Vec<(std::net::IpAddr, u16)>,
    /// The IP identification values of recent fragments.
    fragment_ids: Vec<u32>,
}

impl ScenarioGenerator {
    pub(crate) fn new(mut rng: Rng) -> Self {
        let services = services::random_services(&mut rng);
        let clients = services::random_clients(&mut rng);
        Self {
            fragment_ids: (0..3).map(|_| rng.next_u64() as u32).collect(),
            rng,
            services,
            clients,
        }
    }

    /// Chooses a random number of steps for the scenario.
    pub(crate) fn choose_step_count(&mut self) -> usize {
        50 + self.rng.next_below(350)
    }

    /// Returns the scenario's first step, which configures the initial services.
    pub(crate) fn first_step(&self) -> Step {
        Step::SetServices(self.services.clone())
    }

    /// Generates the next step. The model's state is used to aim packets at existing flows.
    pub(crate) fn next_step(&mut self, state: &ModelState) -> Step {
        match self.rng.next_below(300) {
            0..=4 => {
                services::change_services_randomly(&mut self.rng, &mut self.services);
                return Step::SetServices(self.services.clone());
            }
            5..=7 => return Step::EndDrainWindow,
            8..=11 => return Step::ScanFlowTable,
            12..=13 => return Step::TakeOverVips,
            _ => {}
        }
        if self.rng.percent_chance(4) {
            return arp_ndp::random_arp_or_ndp_request(&mut self.rng);
        }
        packets::random_packet(self, state)
    }
}
