//! Reads the packet counters for each outcome (verdict), and the counters of flows that the full flow
//! table has evicted.

use std::collections::BTreeMap;

use lb_common::{AddressRoles, Frontend, Hook, Port, Protocol, Setting, Verdict, VerdictCount};

use crate::{Stats, error::Result};

impl Stats<'_> {
    /// Returns the packet and byte counts for each hook and verdict, summed over all CPUs. Zero
    /// counts are omitted.
    pub fn verdict_counts(&self) -> Result<Vec<(Hook, Verdict, VerdictCount)>> {
        let mut counts = Vec::new();
        for hook in Hook::ALL {
            for &verdict in Verdict::ALL {
                let total = self.read_verdict_count(hook, verdict)?;
                if total.packets > 0 {
                    counts.push((hook, verdict, total));
                }
            }
        }
        Ok(counts)
    }

    /// Returns the number of packets that got `verdict` at any hook.
    pub fn count_packets_with_verdict(&self, verdict: Verdict) -> Result<u64> {
        let counts = Hook::ALL.map(|hook| self.read_verdict_count(hook, verdict));
        counts.into_iter().map(|count| Ok(count?.packets)).sum()
    }

    /// Returns a port of a VIP at which a new flow has been dropped since the last call, because no service has it.
    pub fn take_dropped_destination(&self) -> Option<lb_model::Frontend> {
        let word = Some(self.services.maps.read_setting(Setting::DroppedDestination))
            .filter(|word| *word != 0)?;
        self.services
            .maps
            .write_setting(Setting::DroppedDestination, 0);
        let (port, protocol) = (word as u16, (word >> 16) as u8);
        let (vip, _) = self.services.addresses().find(|(addr, roles)| {
            roles.contains(AddressRoles::VIP)
                && Frontend::pack_for_sample(addr, Port::new(port), protocol) == word
        })?;
        Some(lb_model::Frontend::new(
            (vip.to_ip(), port).into(),
            Protocol::from_number(protocol)?,
        ))
    }

    /// Returns a container's packet that the host's firewall has refused since the last call.
    pub fn take_refused_container(&self) -> Option<lb_common::firewall::RefusedContainer> {
        self.services.maps.agent_block.take_refused_container()
    }

    fn read_verdict_count(&self, hook: Hook, verdict: Verdict) -> Result<VerdictCount> {
        self.services
            .maps
            .verdicts
            .sum_over_cpus(verdict.counter_index(hook))
    }

    /// Returns how often a flow has got another backend since the programs were loaded.
    pub fn count_retries(&self) -> Result<u64> {
        let map = &self.services.maps.cpu_state;
        let cpus = map.add_map_name_to_error(map.map.get(&0, 0))?;
        Ok(cpus.iter().map(|cpu| cpu.retries).sum())
    }

    /// Returns the numbers of flows that the full flow table has evicted since the programs were
    /// loaded, by the name of the flow's state. Zero counts are included.
    pub fn flow_eviction_counts_by_state(&self) -> Result<BTreeMap<&'static str, u64>> {
        let mut counts = BTreeMap::new();
        let map = &self.services.maps.cpu_state;
        let cpus = map.add_map_name_to_error(map.map.get(&0, 0))?;
        for (state, count) in cpus.iter().flat_map(|cpu| cpu.evictions.by_state_name()) {
            *counts.entry(state).or_default() += count;
        }
        Ok(counts)
    }
}
