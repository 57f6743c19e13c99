//! The `lan` test tier: black-box tests of the real agent between real servers and clients. Each
//! test builds its own LAN of network namespaces (`naru_lab`), so the tests run in parallel.
//! Components that need a private network are tested here as well: the lab itself, the ARP/NDP
//! announcer and netlink notifications.
//!
//! `NARU_BIN` and `NARU_LAB_BIN` give the paths of the binaries under test. By default they are
//! looked up next to the test binary.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    missing_docs,
    unreachable_pub
)]

mod busy_agent;
mod capture;
mod cgroup;
mod cgroup_discovery;
mod filter_rules;
mod finding_queries;
mod group;
mod probe;
mod scene;

mod agent_restart;
mod agreement;
mod announce_mode;
mod announcer;
mod announcing;
mod api_server_address;
mod backup;
mod balancing;
mod bgp;
mod bgp_sessions;
mod bridged_uplink;
mod cluster_ips;
mod command_line;
mod conflicts;
mod daemon;
mod discovery;
mod drain;
mod drivers;
mod dsr;
mod dynamic_pools;
mod ecmp;
mod endpoints;
mod errors;
mod external_access;
mod failover;
mod false_witnesses;
mod findings;
mod firewall_remedies;
mod floating_addresses;
mod flow_limits;
mod graceful_restart;
mod group_changes;
mod health;
mod host_address;
mod host_changes;
mod host_faults;
mod icmp_and_mtu;
mod interfaces;
mod internal_clients;
mod internal_scene;
mod kernel_features;
mod l3_interfaces;
mod lab;
mod lab_up;
mod least_connections;
mod local_policy;
mod lost_hooks;
mod manifest_changes;
mod map_growth;
mod memory_limit;
mod mode_changes;
mod moving_connections;
mod netlink;
mod offload;
mod operator;
mod outage_measurement;
mod own_packets;
mod plain_cards;
mod plain_servers;
mod pools;
mod port_collisions;
mod port_ranges;
mod privileges;
mod problems;
mod real_hosts;
mod remedies;
mod renamed_ports;
mod reply_path;
mod routed_cluster_ips;
mod routine_changes;
mod self_test;
mod server_link;
mod shared_addresses;
mod shared_resources;
mod sharing;
mod side_interfaces;
mod sockets;
mod speaker;
mod start_pages;
mod status_page;
mod suspicion;
mod tenants;
mod terminal;
mod traffic_matrix;
mod vlan_offload;
mod vxlan;
