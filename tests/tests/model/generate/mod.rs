//! Generates random scenarios: a set of services, and packets that are mostly addressed to those
//! services.

mod arp_ndp;
mod build;
mod decorate;
mod errors;
mod internal;
mod mutate;
mod packets;
mod retries;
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
    /// Whether the services have cluster IPs, and most packets are those of internal clients.
    has_internal_clients: bool,
}

impl ScenarioGenerator {
    pub(crate) fn new(mut rng: Rng, has_internal_clients: bool) -> Self {
        let services = services::random_services(&mut rng);
        let clients = services::random_clients(&mut rng);
        Self {
            fragment_ids: (0..3).map(|_| rng.next_u64() as u32).collect(),
            rng,
            services,
            clients,
            has_internal_clients,
        }
    }

    /// Chooses a random number of steps for the scenario.
    pub(crate) fn choose_step_count(&mut self) -> usize {
        50 + self.rng.next_below(350)
    }

    /// Returns the step that configures the current services. A scenario begins with it.
    pub(crate) fn set_services(&mut self) -> Step {
        if self.has_internal_clients {
            internal::assign_cluster_ips(&mut self.services);
        }
        Step::SetServices(self.services.clone())
    }

    /// Generates the next step. The model's state is used to aim packets at existing flows.
    pub(crate) fn next_step(&mut self, state: &ModelState) -> Step {
        match self.rng.next_below(300) {
            0..=4 => {
                services::change_services_randomly(&mut self.rng, &mut self.services);
                return self.set_services();
            }
            5..=7 => return Step::EndDrainWindow,
            8..=11 => return Step::ScanFlowTable,
            12..=13 => return Step::TakeOverVips,
            14..=19 => {
                let millis = self.rng.choose(&[20, 110, 110, 450, 1_100, 2_500]);
                return Step::Wait(std::time::Duration::from_millis(millis));
            }
            _ => {}
        }
        if self.rng.percent_chance(25)
            && let Some(step) = retries::random_handshake_packet(self, state)
        {
            return step;
        }
        if self.has_internal_clients
            && self.rng.percent_chance(85)
            && let Some(step) = internal::random_internal_packet(self, state)
        {
            return step;
        }
        if self.rng.percent_chance(4) {
            return arp_ndp::random_arp_or_ndp_request(&mut self.rng);
        }
        packets::random_packet(self, state)
    }
}
