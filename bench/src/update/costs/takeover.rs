//! The costs of replicated flows: on a quiet pair, and on the node that takes them over.

use std::{
    net::{Ipv4Addr, SocketAddrV4, TcpListener},
    os::fd::AsRawFd,
    path::Path,
};

use anyhow::{Result, ensure};
use naru_lab::{Lab, Topology};
use nix::sys::socket::{
    self, AddressFamily, SockFlag, SockType, SockaddrIn, setsockopt, sockopt::TcpRepair,
};
use serde_json::json;

use super::{Costs, meter, write_group_config};
use crate::failover::wait_for_stable_vip_owner;

const PAIR: [&str; 2] = ["nuc01", "nuc02"];
const SERVER: &str = "nuc03";
const VIP: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 11);
/// The flows of one frontend and its backend, for which the ports of one client and of one source address suffice.
const FLOWS_PER_PORT: u32 = 20_000;
const FIRST_CLIENT_PORT: u16 = 2_000;
const IDLE_SECONDS: u32 = 10;
/// The time in which the new owner looks for flows that cannot go on.
const TAKEOVER_SECONDS: u32 = 40;

pub(super) fn measure_takeover(naru: &Path, flow_count: u32) -> Result<Costs> {
    let lab = Lab::build(Topology::with_node_count(3))?;
    let find_address = |machine| lab.topology().machine_address(machine);
    let server = find_address(SERVER)?;
    let ports = Vec::from_iter((8080_u16..).take(flow_count.div_ceil(FLOWS_PER_PORT) as usize));
    let services = ports.iter().map(|port| {
        json!({"frontend": format!("{VIP}:{port}"), "backends": [format!("{server}:{port}")], "snat_source": "vip"})
    });
    let config = json!({
        "nodes": {PAIR[0]: find_address(PAIR[0])?, PAIR[1]: find_address(PAIR[1])?},
        "services": Vec::from_iter(services),
    });
    let options = write_group_config(&lab, naru, &config)?;
    let [mut owner, mut standby] = [
        lab.start_agent(PAIR[0], options.clone())?,
        lab.start_agent(PAIR[1], options)?,
    ];
    if wait_for_stable_vip_owner(&lab, VIP)? != owner.node_name() {
        std::mem::swap(&mut owner, &mut standby);
    }
    for (&port, first) in ports.iter().zip((0..).step_by(FLOWS_PER_PORT as usize)) {
        let listener = (lab.netns(SERVER)).run_inside(|| TcpListener::bind((server, port)))??;
        let count = FLOWS_PER_PORT.min(flow_count - first);
        (lab.netns("client")).run_inside(|| open_quiet_flows(&listener, count))??;
    }
    meter::measure_load(&owner, IDLE_SECONDS)?;
    let idle = meter::measure_load(&owner, IDLE_SECONDS)?;

    owner.pause()?;
    lab.unplug_cable(owner.node_name())?;
    let takeover = meter::measure_load(&standby, TAKEOVER_SECONDS)? * f64::from(TAKEOVER_SECONDS);
    owner.kill()?;
    let flows = standby.run_cli_json(&["flows", "--limit", &flow_count.to_string()])?;
    let taken_count = flows.to_string().matches(r#""client""#).count();
    ensure!(
        taken_count >= flow_count as usize / 100 * 99,
        "{taken_count} of {flow_count} flows were taken over"
    );
    Ok(vec![
        ("the idle owner, ms/s", idle),
        ("the new owner in the 40 s after a takeover, ms", takeover),
    ])
}

/// Opens connections through the virtual IP. Both ends close in repair mode, which sends nothing, so the flows stay.
fn open_quiet_flows(listener: &TcpListener, count: u32) -> Result<()> {
    let frontend = SockaddrIn::from(SocketAddrV4::new(VIP, listener.local_addr()?.port()));
    for port in (FIRST_CLIENT_PORT..).take(count as usize) {
        let client = socket::socket(
            AddressFamily::Inet,
            SockType::Stream,
            SockFlag::SOCK_CLOEXEC,
            None,
        )?;
        socket::bind(client.as_raw_fd(), &SockaddrIn::new(0, 0, 0, 0, port))?;
        socket::connect(client.as_raw_fd(), &frontend)?;
        setsockopt(&listener.accept()?.0, TcpRepair, &1)?;
        setsockopt(&client, TcpRepair, &1)?;
    }
    Ok(())
}
