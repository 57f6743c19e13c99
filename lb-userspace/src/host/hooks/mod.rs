//! Checks on every tick that packets still reach the attached programs, and repairs their hooks.
//!
//! The kernel reports whether Naru's program is attached, and which TC programs run before it. Only a
//! test frame shows whether one of those ends the chain, so that Naru's never runs. Naru moves its
//! program to the front only in that case, because the other program may be a firewall or a monitor
//! that must see the packets first.

mod history;

use std::collections::BTreeMap;

use anyhow::Context;
use lb_common::hook_probe::HookProbeToken;
use lb_datapath::{Datapath, Direction, HookPosition};
use lb_findings::{Finding, FindingId};
use lb_linux::{hook_probe::HookProbeSender, net::Link};
use lb_model::InterfaceAttachment;

use self::history::{HookCheckResult, HookDefect, HookHistory};
use super::links::HostInterfaces;

/// The number of ticks between two checks of the pod veths and bridge ports, which may be many.
const TICKS_PER_VETH_CHECK: u32 = 10;

/// Checks that the packets of each attached interface still reach Naru's BPF programs, which other
/// software may remove or bypass.
#[derive(Default)]
pub(crate) struct HookMonitor {
    by_ifindex: BTreeMap<u32, InterfaceMonitor>,
    tick_count: u32,
    /// The reasons why the last checks could not be made.
    errors: Vec<String>,
}

#[derive(Default)]
struct InterfaceMonitor {
    history: HookHistory,
    /// The packet socket that sends test frames through the TC hooks. It is opened on first use.
    probe_sender: Option<HookProbeSender>,
    /// The identifier of the test frame that the last check has sent through the TC hooks.
    pending_probe: Option<HookProbeToken>,
}

impl HookMonitor {
    /// Checks that packets reach Naru's programs on every attached interface, and moves them ahead of
    /// any TC program that ends the chain. Updates [`HostInterfaces::hook_faults`]. Returns whether a
    /// reconcile must follow, to attach missing programs or to move VIPs.
    pub(crate) fn check_hooks(
        &mut self,
        links: &mut HostInterfaces,
        datapath: &mut Datapath,
    ) -> bool {
        self.errors.clear();
        let mut previous_monitors = std::mem::take(&mut self.by_ifindex);
        let attached_count = links.bpf_attachments.len();
        let mut faults = BTreeMap::new();
        links.bpf_attachments.retain(|name, attachment| {
            let Some(link) = links.by_index.get(&attachment.ifindex) else {
                return true;
            };
            let monitor = previous_monitors.remove(&link.index).unwrap_or_default();
            let monitor = self.by_ifindex.entry(link.index).or_insert(monitor);
            let defect = monitor
                .check_and_repair(link, attachment, datapath)
                .unwrap_or_else(|error| {
                    self.errors
                        .push(format!("{name}: checking the hooks failed: {error:#}"));
                    None
                });
            if let Some((defect, cause)) = &monitor.history.unrepairable_defect {
                faults.insert(link.index, report_fault(name, *defect, cause));
            }
            defect != Some(HookDefect::Removed)
        });
        // The probes of interfaces that are no longer attached would stay in their map.
        let abandoned = previous_monitors
            .into_values()
            .filter_map(|monitor| monitor.pending_probe);
        let failures =
            abandoned.filter_map(|token| datapath.finish_probe_and_find_missed_hook(token).err());
        self.errors.extend(failures.map(|error| error.to_string()));
        let have_veths_lost_programs = self.check_veths_and_ports_if_due(datapath);
        let have_faults_changed =
            std::mem::replace(&mut links.hook_faults, faults) != links.hook_faults;
        links.bpf_attachments.len() < attached_count
            || have_faults_changed
            || have_veths_lost_programs
    }

    /// Returns a finding for each check that could not be made.
    pub(crate) fn list_findings(&self) -> impl Iterator<Item = Finding> {
        let errors = self.errors.iter();
        errors.map(|error| Finding::from_error(FindingId::TaskFailed, "hooks", error))
    }

    /// Returns whether a pod veth or a bridge port has lost a program.
    fn check_veths_and_ports_if_due(&mut self, datapath: &mut Datapath) -> bool {
        self.tick_count = (self.tick_count + 1) % TICKS_PER_VETH_CHECK;
        if self.tick_count != 0 {
            return false;
        }
        let names = datapath
            .links
            .find_veths_and_ports_without_programs()
            .unwrap_or_else(|error| {
                self.errors.push(format!(
                    "checking the hooks of pods and bridge ports failed: {error}"
                ));
                Vec::new()
            });
        if !names.is_empty() {
            tracing::warn!(
                "the programs on {} were removed; attaching them again",
                names.join(", ")
            );
        }
        !names.is_empty()
    }
}

impl InterfaceMonitor {
    /// Checks that the packets of one interface reach Naru's programs. If another TC program ends the
    /// chain first, moves Naru's in front of it. Returns the defect that needed a repair. Attaching a
    /// removed program is left to the caller.
    fn check_and_repair(
        &mut self,
        link: &Link,
        attachment: &InterfaceAttachment,
        datapath: &mut Datapath,
    ) -> anyhow::Result<Option<HookDefect>> {
        let probe_result = self
            .pending_probe
            .take()
            .map(|token| datapath.finish_probe_and_find_missed_hook(token));
        let probe_result = probe_result.transpose()?;
        let mut positions = Vec::new();
        for direction in Direction::BOTH {
            positions.push(datapath.links.locate_tc_program(link.index, direction)?);
        }
        // A probe is an Ethernet frame, and a link that is down does not take it.
        let probe_mac = link
            .mac
            .filter(|_| link.carrier && positions.contains(&HookPosition::Behind));
        let observation = match probe_result {
            _ if positions.contains(&HookPosition::Missing)
                || datapath.links.has_lost_xdp(attachment) =>
            {
                HookCheckResult::Defective(HookDefect::Removed)
            }
            _ if probe_mac.is_none() => HookCheckResult::Working,
            None => HookCheckResult::Unknown,
            Some(None) => HookCheckResult::Working,
            Some(Some(direction)) => HookCheckResult::Defective(HookDefect::Bypassed(direction)),
        };
        let defect = self.history.record_check(observation);
        if let Some(defect) = defect {
            self.repair_defect(defect, link, datapath);
        }
        if let Some(mac) = probe_mac.filter(|_| defect != Some(HookDefect::Removed)) {
            let sender = match self.probe_sender.take() {
                Some(sender) => sender,
                None => HookProbeSender::open(link).context("opening a packet socket")?,
            };
            let token = datapath.register_probe_packet_token()?;
            if let Err(error) = sender.send(mac, token) {
                datapath.finish_probe_and_find_missed_hook(token)?;
                return Err(error).context("sending a probe");
            }
            (self.probe_sender, self.pending_probe) = (Some(sender), Some(token));
        }
        Ok(defect)
    }

    fn repair_defect(&mut self, defect: HookDefect, link: &Link, datapath: &mut Datapath) {
        let name = &link.name;
        let is_news = self.history.unrepairable_defect.is_none();
        match defect {
            HookDefect::Removed if is_news => {
                tracing::warn!("the programs on {name} were removed; attaching them again");
            }
            HookDefect::Removed => {}
            HookDefect::Bypassed(direction) => {
                match datapath
                    .links
                    .move_tc_program_to_front(link.index, direction)
                {
                    Ok(()) if is_news => tracing::warn!(
                        "{name}: another TC {} program ended the chain; Naru now runs before it",
                        direction.name()
                    ),
                    Ok(()) => {}
                    Err(error) => {
                        self.history.unrepairable_defect = Some((defect, error.to_string()));
                    }
                }
            }
        }
    }
}

fn report_fault(interface: &str, defect: HookDefect, cause: &str) -> Finding {
    let (symptom, remedy) = match defect {
        HookDefect::Removed => (
            "another program keeps removing Naru's programs".to_owned(),
            "find it with `tc monitor`, and exclude the interface in its configuration".to_owned(),
        ),
        HookDefect::Bypassed(direction) => {
            let direction = direction.name();
            (
                format!("another TC {direction} program ends the chain before Naru's"),
                format!(
                    "find it with `bpftool net show dev {interface}` or `tc filter show dev \
                     {interface} {direction}`, and remove it or let it continue the chain"
                ),
            )
        }
    };
    let cause = format!("{interface} serves no virtual IP, because {symptom} ({cause})");
    Finding::new(FindingId::HookLost, interface, cause).with_remedy(remedy)
}
