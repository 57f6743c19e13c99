//! Plans the programs on the devices that come and go with guests: bridge ports and the pods' veths. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use lb_common::BridgePort;
use lb_datapath::Planned;
use lb_model::TcMechanism;

use super::{
    pods::{PodVethInputs, PodVeths},
    settling::SettlingDevices,
};

/// The interval of scans. No notification arrives when another program attaches beside Naru's.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// The bridge ports and the pods' veths, as of the last scan. They may be many, so their plan is kept between scans.
#[derive(Default)]
pub(super) struct GuestDevices {
    pub(super) ports: Planned<BTreeMap<u32, BridgePort>>,
    settling_ports: SettlingDevices,
    pub(super) pods: PodVeths,
    /// The time and the demand of the last scan. `None` if the devices may have changed since.
    last_scan: Option<(Instant, DeviceDemand)>,
}

/// The inputs of a scan that change without an event of the devices.
#[derive(PartialEq, Eq)]
pub(super) struct DeviceDemand {
    /// The interfaces whose programs translate the replies to the clients on their ports.
    pub(super) interfaces: BTreeSet<u32>,
    /// Whether TC programs must apply DNAT to the packets that pods and the node's processes send to services.
    pub(super) needs_service_dnat: bool,
}

impl GuestDevices {
    pub(super) fn request_scan(&mut self) {
        self.last_scan = None;
    }

    pub(super) fn is_scan_due(&self, demand: &DeviceDemand) -> bool {
        (self.last_scan.as_ref())
            .is_none_or(|(time, last)| last != demand || time.elapsed() >= SCAN_INTERVAL)
            || self.settling_ports.is_any_waiting()
            || self.pods.is_any_veth_waiting()
    }

    /// Plans the programs for the `ports` that lead to the demand's interfaces, and for the pods.
    pub(super) fn record_scan(
        &mut self,
        demand: DeviceDemand,
        mut ports: BTreeMap<u32, BridgePort>,
        pods: PodVethInputs<'_>,
        now: Instant,
    ) {
        let uses_clsact = pods.tc_mechanism == TcMechanism::Clsact;
        (self.settling_ports).record_scan(ports.keys().copied(), uses_clsact, now);
        ports.retain(|index, _| self.settling_ports.has_settled(*index));
        self.ports = Planned::Exactly(ports);
        self.pods.plan_veths(pods, demand.needs_service_dnat, now);
        self.last_scan = Some((now, demand));
    }
}
