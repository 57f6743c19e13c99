//! keepalived and HAProxy on the hosts. They are the reference, so each step waits until they have settled.

use naru_lab::retry_until_ok;
use naru_tests::operator::control::peers::{Haproxy, Keepalived};

use crate::{
    plan::{FAMILIES, Family, HOSTS, Machine, virtual_ip},
    sequence::{OutageCause, State, Step},
    twin::{Balancer, SETUP_TIMEOUT, Site},
    worker::Task,
};

#[derive(Default)]
pub(crate) struct Peers {
    keepalived: [Option<Keepalived>; 2],
    haproxy: [Haproxy; 2],
}

impl Balancer for Peers {
    fn follow_step(&mut self, site: &mut Site, step: &Step, state: &State) {
        for host in HOSTS {
            if matches!(
                step,
                Step::Start | Step::NewAddress | Step::Edit(_) | Step::Detach
            ) {
                self.load_frontends(site, host, state);
            }
            // keepalived does not notice that `ip address flush` has removed its addresses.
            let needs_restart = match *step {
                Step::NewAddress | Step::Bridge => true,
                Step::Restart(changed) | Step::InterruptAddresses(changed, _) => changed == host,
                _ => false,
            };
            // A kill ends in a stop too, because the VRRP process gets SIGTERM when its parent dies.
            let is_stopped = !state.is_started()
                || state.outage.is_some_and(|(absent, cause)| {
                    absent == host && cause != OutageCause::PulledCable
                });
            if needs_restart || is_stopped {
                self.keepalived[host] = None;
            }
            if !is_stopped && self.keepalived[host].is_none() {
                self.keepalived[host] = Some(Keepalived::start_with_config(
                    &site.lab,
                    host,
                    &render_vrrp(host, state),
                ));
            }
        }
        wait_for_owner(site, state);
    }
}

impl Peers {
    fn load_frontends(&mut self, site: &mut Site, host: usize, state: &State) {
        let backend = state.backend.address();
        let proxies = Vec::from_iter(state.list_frontends(host).into_iter().flat_map(|frontend| {
            FAMILIES.map(|family| {
                (
                    family.map_socket_address(frontend),
                    family.map_socket_address(backend),
                )
            })
        }));
        // `transparent` binds an address that the host lacks, without a sysctl that the other twin would not have.
        // `Haproxy` writes the heading of the first section.
        let sections = proxies
            .iter()
            .enumerate()
            .map(|(index, (frontend, backend))| {
                let heading = if index > 0 {
                    format!("listen web{index}\n")
                } else {
                    String::new()
                };
                format!("{heading}bind {frontend} transparent\nserver only {backend}\n")
            });
        match proxies.is_empty() {
            true => self.haproxy[host] = Haproxy::default(),
            false => {
                self.haproxy[host].load_section(&site.lab, host, &String::from_iter(sections));
                self.haproxy[host].wait_until_loaded(&site.lab, host);
            }
        }
        let namespace = site.netns(Machine::Host(host)).path();
        site.workers[host].run_task(&Task::Proxy { namespace, proxies });
    }
}

fn render_vrrp(host: usize, state: &State) -> String {
    let list_vips = |family: Family| {
        String::from_iter(
            (0..state.vip_count)
                .map(|index| format!("{}\n", family.map_address(virtual_ip(index)))),
        )
    };
    format!(
        "vrrp_instance twin {{
            version 3
            advert_int 0.2
            interface {}
            virtual_router_id 11
            priority {}
            virtual_ipaddress {{\n{}}}
            virtual_ipaddress_excluded {{\n{}}}
        }}\n",
        state.uplink(),
        [250, 200][host],
        list_vips(Family::Ipv4),
        list_vips(Family::Ipv6)
    )
}

/// Waits until the expected owner has all virtual IPs, and the other host none.
fn wait_for_owner(site: &Site, state: &State) {
    let vips = Vec::from_iter((0..state.vip_count).flat_map(|index| {
        FAMILIES.map(|family| format!(" {}/", family.map_address(virtual_ip(index))))
    }));
    let check_host = |host: usize| {
        let addresses = site
            .netns(Machine::Host(host))
            .run("ip", &["-brief", "address"])
            .unwrap();
        match vips
            .iter()
            .all(|vip| addresses.contains(vip) == (host == state.owner()))
        {
            true => Ok(()),
            false => Err(format!(
                "keepalived has not settled on host {host}:\n{addresses}"
            )),
        }
    };
    retry_until_ok(SETUP_TIMEOUT, || HOSTS.into_iter().try_for_each(check_host)).unwrap();
}
