//! Merges the replies of several agents into one for their cluster.

use std::{collections::BTreeMap, net::SocketAddr};

use itertools::Itertools;

use crate::{Backend, Flow, FlowTableListing, Service, TrafficCounters, VerdictCount};

/// A row that each node has, with counters of its own.
pub trait NodeRow: Clone {
    /// The values that identify the row on every node.
    type Key: Ord;

    /// Returns the key of this row.
    fn key(&self) -> Self::Key;

    /// Adds what another node knows of the same row.
    fn absorb(&mut self, other: &Self);
}

/// Returns one row for each key of `rows`, in the order of the keys.
pub fn merge_rows<'a, T: NodeRow + 'a>(rows: impl IntoIterator<Item = &'a T>) -> Vec<T> {
    let mut merged: BTreeMap<T::Key, T> = BTreeMap::new();
    for row in rows {
        let entry = merged.entry(row.key());
        entry
            .and_modify(|known| known.absorb(row))
            .or_insert_with(|| row.clone());
    }
    merged.into_values().collect()
}

/// Returns up to `limit` flows, each with its node. The nodes share the limit evenly.
pub fn merge_flows(listings: Vec<(String, FlowTableListing)>, limit: usize) -> FlowTableListing {
    let is_any_truncated = listings.iter().any(|(_, listing)| listing.truncated);
    let ranked = listings.into_iter().flat_map(|(node, listing)| {
        let flows = listing.flows.into_iter().map(move |flow| Flow {
            node: Some(node.clone()),
            ..flow
        });
        flows.enumerate()
    });
    let ranked = ranked.sorted_by_key(|(rank, _)| *rank);
    let truncated = is_any_truncated || ranked.len() > limit;
    let flows = ranked.take(limit).map(|(_, flow)| flow);
    let flows = flows.sorted_by_key(|flow| (flow.frontend, flow.client));
    FlowTableListing {
        flows: flows.collect(),
        truncated,
    }
}

impl TrafficCounters {
    const fn add(&mut self, other: &Self) {
        self.packets_in = self.packets_in.saturating_add(other.packets_in);
        self.bytes_in = self.bytes_in.saturating_add(other.bytes_in);
        self.packets_out = self.packets_out.saturating_add(other.packets_out);
        self.bytes_out = self.bytes_out.saturating_add(other.bytes_out);
        self.new_flows = self.new_flows.saturating_add(other.new_flows);
    }
}

impl Service {
    /// Returns `frontend` with `*` for its address if it is the node port, which each node has on addresses of its own.
    fn generalize_frontend(&self, frontend: &str) -> String {
        let port = self.node_port.map(|port| format!(":{port}/"));
        match port.and_then(|port| frontend.rfind(&port)) {
            Some(start) => format!("*{}", &frontend[start..]),
            None => frontend.to_owned(),
        }
    }

    /// Replaces the frontends of the node port with one for all addresses, such as `*:30080/tcp`.
    pub fn collapse_node_port(&mut self) {
        let collapse = |frontends: &[String]| {
            let general = frontends
                .iter()
                .map(|frontend| self.generalize_frontend(frontend));
            general
                .unique()
                .sorted_by_key(|frontend| frontend.starts_with('*'))
                .collect()
        };
        (self.frontends, self.in_cluster_frontends) = (
            collapse(&self.frontends),
            collapse(&self.in_cluster_frontends),
        );
    }

    /// Returns whether this entry has only the backends of its own node. The policy `Local` gives a service a second
    /// entry, for the clients to which that policy does not apply.
    fn has_only_local_backends(&self) -> bool {
        let policies = [&self.external_traffic_policy, &self.internal_traffic_policy];
        match policies.map(|policy| policy == "Local") {
            [true, true] => !self.frontends.is_empty(),
            [true, false] => self.in_cluster_frontends.is_empty(),
            [false, true] => self.frontends.is_empty(),
            [false, false] => false,
        }
    }
}

impl NodeRow for Service {
    /// The name, and whether the entry is for IPv6 and has the backends of all nodes. The frontends cannot identify
    /// it, because some are on each node's own addresses.
    type Key = (String, bool, bool);

    fn key(&self) -> Self::Key {
        let mut frontends = self.frontends.iter().chain(&self.in_cluster_frontends);
        let is_ipv6 = frontends.any(|frontend| frontend.starts_with('['));
        (self.name.clone(), is_ipv6, !self.has_only_local_backends())
    }

    fn absorb(&mut self, other: &Self) {
        self.ready_backends = match other.has_only_local_backends() {
            true => self.ready_backends.saturating_add(other.ready_backends),
            false => self.ready_backends.max(other.ready_backends),
        };
        self.backend_table_size = self.backend_table_size.max(other.backend_table_size);
        self.node_port = self.node_port.or(other.node_port);
        for (own, others) in [
            (&mut self.frontends, &other.frontends),
            (&mut self.in_cluster_frontends, &other.in_cluster_frontends),
        ] {
            for frontend in others {
                if !own.contains(frontend) {
                    own.push(frontend.clone());
                }
            }
        }
        self.traffic.add(&other.traffic);
    }
}

impl NodeRow for Backend {
    type Key = (String, SocketAddr);

    fn key(&self) -> Self::Key {
        (self.service.clone(), self.address)
    }

    /// Keeps the mode in which other nodes reach the backend, and the worst that any node says of it.
    fn absorb(&mut self, other: &Self) {
        let rank_mode = |backend: &Self| match backend.forwarding_mode.as_str() {
            "none" => 0,
            "local" => 1,
            _ => 2,
        };
        if rank_mode(other) > rank_mode(self) {
            self.forwarding_mode.clone_from(&other.forwarding_mode);
            self.id.clone_from(&other.id);
        }
        if self.condition == "ready" {
            self.condition.clone_from(&other.condition);
        }
        let rank_health = |backend: &Self| {
            let state = backend.health.as_ref().map(|health| health.state.as_str());
            state.map(|state| (state == "unhealthy", state == "healthy"))
        };
        if rank_health(other) > rank_health(self) {
            self.health.clone_from(&other.health);
        }
        if other.avoided_by.is_some() && self.avoided_by.as_deref() != Some("all-clients") {
            self.avoided_by.clone_from(&other.avoided_by);
        }
        self.weight = self.weight.max(other.weight);
        self.traffic.add(&other.traffic);
    }
}

impl NodeRow for VerdictCount {
    type Key = (String, String);

    fn key(&self) -> Self::Key {
        (self.hook.clone(), self.verdict.clone())
    }

    fn absorb(&mut self, other: &Self) {
        self.packets = self.packets.saturating_add(other.packets);
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde::de::DeserializeOwned;
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Builds a service or a backend that has counted `flows`, and has `fields` in place of the usual ones.
    fn build_row<T: DeserializeOwned>(flows: u64, fields: Value) -> T {
        let mut row = json!({
            "name": "shop/web:80", "frontends": [], "node_port": 30080, "algorithm": "round-robin", "slots": 2,
            "backends": 2, "external_policy": "Cluster", "internal_policy": "Cluster", "source_ranges": [],
            "service": "shop/web:80", "address": "10.244.1.2:80", "weight": 1, "condition": "ready", "id": "1.1",
            "flows": flows, "packets_in": 3 * flows, "bytes_in": 0, "packets_out": 0, "bytes_out": 0,
        });
        let Value::Object(fields) = fields else {
            panic!("no object");
        };
        row.as_object_mut().unwrap().extend(fields);
        from_value(row).unwrap()
    }

    #[test]
    fn a_service_has_one_row_for_each_family_with_the_counters_of_all_nodes() {
        let rows: [Service; 4] = [
            (0, ["10.0.0.1:30080/tcp", "192.0.2.1:80/tcp"]),
            (5, ["10.0.0.2:30080/tcp", "192.0.2.1:80/tcp"]),
            (1, ["[fd00::1]:30080/tcp", "[2001:db8::1]:80/tcp"]),
            (2, ["[fd00::2]:30080/tcp", "[2001:db8::1]:80/tcp"]),
        ]
        .map(|(flows, frontends)| build_row(flows, json!({ "frontends": frontends })));
        let mut merged = merge_rows(&rows);
        let counts = merged.iter().map(|row| {
            (
                row.traffic.new_flows,
                row.traffic.packets_in,
                row.ready_backends,
                row.frontends.len(),
            )
        });
        assert_eq!(Vec::from_iter(counts), [(5, 15, 2, 3), (3, 9, 2, 3)]);
        merged[0].collapse_node_port();
        assert_eq!(merged[0].frontends, ["192.0.2.1:80/tcp", "*:30080/tcp"]);
    }

    #[test]
    fn backends_add_up_only_in_the_entry_with_the_policy_local() {
        let build_entry = |list: &str, backends: usize| -> Service {
            let fields = json!({ "external_policy": "Local", list: ["192.0.2.1:80/tcp"], "backends": backends });
            build_row(0, fields)
        };
        let rows = [
            ("frontends", 1),
            ("internal", 3),
            ("frontends", 2),
            ("internal", 3),
        ];
        let merged = merge_rows(&rows.map(|(list, backends)| build_entry(list, backends)));
        assert_eq!(
            Vec::from_iter(merged.iter().map(|row| row.ready_backends)),
            [3, 3]
        );
    }

    #[test]
    fn a_backend_shows_its_remote_mode_and_the_failure_that_one_node_sees() {
        let build_backend = |flows, mode: &str, state: &str, condition: &str| -> Backend {
            let health = json!({ "state": state, "since": 1 });
            build_row(
                flows,
                json!({ "mode": mode, "health": health, "condition": condition }),
            )
        };
        let mut rows = [
            build_backend(1, "local", "healthy", "ready"),
            build_backend(2, "nat", "unhealthy", "unhealthy"),
            build_backend(4, "nat", "unknown", "ready"),
        ];
        for _ in 0..rows.len() {
            rows.rotate_left(1);
            let [merged] = &merge_rows(&rows)[..] else {
                panic!("not one row");
            };
            let health = &merged.health.as_ref().unwrap().state;
            assert_eq!(
                [&merged.forwarding_mode, &merged.condition, health],
                ["nat", "unhealthy", "unhealthy"]
            );
            assert_eq!(merged.traffic.new_flows, 7);
        }
    }

    #[test]
    fn a_busy_node_does_not_crowd_out_the_flows_of_another() {
        let build_listing = |node: &str, ports: &[u16]| {
            let flows = ports.iter().map(|port| {
                json!({
                    "protocol": "tcp", "client": format!("192.0.2.9:{port}"), "frontend": "192.0.2.1:80",
                    "state": "established", "idle": 0,
                })
            });
            let listing = json!({ "flows": Vec::from_iter(flows), "more": false });
            (node.to_owned(), from_value(listing).unwrap())
        };
        let merge = |limit| {
            let merged = merge_flows(
                vec![build_listing("a", &[1, 2, 3]), build_listing("b", &[4])],
                limit,
            );
            let nodes = merged.flows.iter().flat_map(|flow| &flow.node);
            (nodes.cloned().collect::<String>(), merged.truncated)
        };
        assert_eq!(merge(3), ("aab".to_owned(), true));
        assert_eq!(merge(4), ("aaab".to_owned(), false));
    }
}
