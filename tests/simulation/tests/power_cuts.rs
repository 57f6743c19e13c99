//! Each allocation is on disk before it takes effect, so no power cut moves the address of a Service.

use std::{
    net::{Ipv4Addr, SocketAddrV4},
    time::Duration,
};

use lb_api::{Reply, Request};
use naru_simulation::{Host, now, sleep_ms, wait_until};

use crate::group::{Group, NodeFields};

crate::list_tests! {
    an_allocation_survives_a_power_cut_at_the_moment_when_it_takes_effect: 1,
}

const POOL: &str = "{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {name: lan},
    spec: {addresses: [10.0.0.11-10.0.0.14]}}";
const ALLOCATION_TIMEOUT: Duration = Duration::from_secs(5);

fn write_service(node: Host, name: &str) {
    let text = format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: {name}}}, spec: {{type: LoadBalancer, ports: [{{port: 80}}]}}}}"
    );
    node.write_file(&format!("manifests/{name}.yaml"), &text);
}

/// Returns the address at which `node` serves the Service `name`.
fn query_address(node: Host, name: &str) -> Option<Ipv4Addr> {
    let Ok(Reply::Services(services)) = node.request(&Request::Services) else {
        return None;
    };
    let prefix = format!("default/{name}:");
    let service = services
        .iter()
        .find(|service| service.name.starts_with(&prefix))?;
    let (frontend, _) = service.frontends.first()?.split_once('/').unwrap();
    Some(*frontend.parse::<SocketAddrV4>().unwrap().ip())
}

/// Waits until `node` serves the Service `name`, and returns its address. Polls faster than the disk can save a file.
fn wait_for_address(node: Host, name: &str) -> Ipv4Addr {
    let deadline = now() + ALLOCATION_TIMEOUT;
    loop {
        if let Some(address) = query_address(node, name) {
            return address;
        }
        assert!(now() < deadline, "{name} gets no address");
        sleep_ms(1);
    }
}

fn an_allocation_survives_a_power_cut_at_the_moment_when_it_takes_effect() {
    let group = Group::new(1);
    let node = group.nodes[0];
    let boot = || {
        let manifests = format!("--manifests={}", node.path("manifests").display());
        node.start_agent(&[manifests, "--max-flows=1024".to_owned()]);
        wait_until("the agent answers", 5000, || node.status().is_some());
    };
    group.write_manifests(node, &[], |_| NodeFields::default());
    node.write_file("manifests/pool.yaml", POOL);
    boot();
    // The first round creates the state file, and the second replaces it.
    for (name, rival) in [("web1", "api1"), ("web2", "api2")] {
        write_service(node, name);
        let address = wait_for_address(node, name);
        node.power_off();
        // The rival sorts first by name, so it gets the address if the agent has forgotten the allocation.
        write_service(node, rival);
        boot();
        assert_ne!(wait_for_address(node, rival), address, "{name} loses it");
        assert_eq!(wait_for_address(node, name), address);
    }
}
