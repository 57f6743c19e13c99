//! Addresses that no Service may use, because other hosts on the LAN have them.

use std::{thread::sleep, time::Duration};

use naru_lab::{ServiceSpec, UPLINK};

use crate::support::{
    capture::Capture,
    finding_queries::{wait_for_own_finding, wait_until_cleared},
    scene::{
        NODE, Scene, assert_contains_all, count_responses, json_rows, string_field, wait_until,
    },
};

/// An address that both a Service and another host use.
const CONTESTED_IP: &str = "192.168.56.50";

/// Returns a Service that requests the address `192.168.56.<last_octet>`.
fn service_requesting_ip(name: &str, last_octet: u8) -> ServiceSpec {
    ServiceSpec::new(name, [192, 168, 56, last_octet].into(), 80, 3000)
}

impl Scene {
    /// Waits until the status blames another host for [`CONTESTED_IP`], and returns the cause.
    fn wait_for_conflict(&self) -> String {
        let finding = wait_for_own_finding(&self.agent, "address-in-use", "trouble", CONTESTED_IP);
        let cause = string_field(&finding, "cause");
        assert_contains_all(cause, &["hardware address "]);
        cause.to_owned()
    }

    /// Waits until the Service's VIP resolves, then asserts that requests to it succeed.
    fn assert_served(&self, service: &ServiceSpec) {
        wait_until("the VIP is announced", || {
            self.client().resolve_mac(service.address.into()).is_ok()
        });
        count_responses(&self.lab, &service.url("/"), 6);
    }
}

#[test]
fn a_vip_is_not_announced_while_another_host_on_the_link_uses_the_address() {
    let scene = Scene::with_apps(&["web"], 1, "", &[]);
    let web = service_requesting_ip("web", 50);
    let other_host = scene.lab.netns("client");
    let capture = Capture::start(other_host);
    let node_mac = scene.node().mac_address(UPLINK).unwrap();
    let claims = || {
        let mut claims = capture.arp_frames();
        claims.retain(|frame| frame.sender_mac == node_mac && frame.sender_ip == web.address);
        claims.len()
    };
    let change_host_address = |action| {
        let line = format!("address {action} {CONTESTED_IP}/32 dev {UPLINK}");
        other_host.run_ip_batch(&line).unwrap();
    };
    change_host_address("add");
    scene.expose_service(&web);
    scene.wait_for_conflict();
    assert!(scene.announced_vips().is_empty());
    change_host_address("del");
    scene.assert_served(&web);
    wait_until_cleared(&scene.agent, "address-in-use");
    scene.manifests.remove_service("web").unwrap();
    wait_until("the VIP is released", || scene.announced_vips().is_empty());

    // A VIP that is added while the link is down is checked for conflicts when the link comes up.
    let before = claims();
    scene.lab.unplug_cable(NODE).unwrap();
    scene.expose_service(&web);
    sleep(Duration::from_secs(1));
    change_host_address("add");
    scene.lab.replug_cable(NODE).unwrap();
    scene.wait_for_conflict();
    assert_eq!(claims(), before);
    change_host_address("del");
    wait_until("the VIP is announced", || claims() > before);

    // A VIP that the node already announced is checked again too: another host may have taken it
    // during the outage.
    scene.lab.unplug_cable(NODE).unwrap();
    sleep(Duration::from_secs(1));
    let before = claims();
    change_host_address("add");
    scene.lab.replug_cable(NODE).unwrap();
    scene.wait_for_conflict();
    assert_eq!(claims(), before);
}

#[test]
fn an_address_conflict_on_one_interface_leaves_the_vip_announced_on_the_others() {
    let scene = Scene::with_apps(&["web"], 1, "", &["--interface", "eth*"]);
    let web = service_requesting_ip("web", 50);
    scene.expose_service(&web);
    scene.assert_served(&web);

    // Add a second LAN on which a host already has the address. `arp_ignore` stops that host from
    // answering for it on the first LAN.
    let other_host = scene.lab.netns("nuc03");
    let arp_ignore = [("ipv4/conf/all/arp_ignore", "1")];
    other_host.set_sysctls(&arp_ignore).unwrap();
    let peer = other_host.name();
    let add_veth = format!("link add eth9 type veth peer name far9 netns {peer}");
    scene.node().run_ip_batch(&add_veth).unwrap();
    let taken = format!("address add {CONTESTED_IP}/32 dev far9\nlink set far9 up\n");
    other_host.run_ip_batch(&taken).unwrap();
    scene.node().run_ip_batch("link set eth9 up").unwrap();
    assert_contains_all(
        &scene.wait_for_conflict(),
        &["not announced on every interface"],
    );
    let status = scene.status();
    let announced = json_rows(&status["announced"]).iter();
    let interfaces: Vec<_> = announced
        .map(|row| string_field(row, "interface"))
        .collect();
    assert_eq!(interfaces, [UPLINK], "{status}");
    count_responses(&scene.lab, &web.url("/"), 3);
}
