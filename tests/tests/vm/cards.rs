//! Forwards through the real drivers of the emulated cards. Each node serves an address of its own, with one
//! service on itself and one on the next node.

use std::{thread, time::Duration};

use libtest_mimic::Failed;

use crate::{guest::Guest, vm_testbed::plain_testbed};

/// The time allowed for a link to come up, or for the agent to follow a change.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

fn read_driver(node: &Guest) -> String {
    node.sh("ethtool -i eth1 | sed -n 's/^driver: //p'")
}

/// Returns whether the card on the LAN has native XDP. Without a default route, the agent also uses eth0.
fn has_native_xdp(node: &Guest) -> bool {
    let status = node.naru_json("status");
    let mut attachments = status["attachments"].as_array().expect("a list").iter();
    let card = attachments.find(|attachment| attachment["interface"] == "eth1");
    card.expect("eth1 is attached")["native"] == true
}

fn restart_agent(node: &Guest, arguments: &str) {
    node.write_file(
        "/etc/naru/naru.env",
        &format!("NARU_ARGS=\"{arguments}\"\n"),
    );
    node.sh("systemctl restart naru");
}

/// Sends large streams and fragmented datagrams to both services of the `number`th node.
fn assert_large_transfers_pass(number: usize) {
    let client = &plain_testbed().client;
    let echo = |protocol, port, size| {
        format!(
            "python3 /tmp/echo.py {protocol} 192.168.56.2{} {port} {size}",
            number + 1
        )
    };
    for port in [80, 81] {
        client.wait_for(
            "the service answers",
            SETTLE_TIMEOUT,
            &echo("tcp", port, 100),
        );
        client.sh(&echo("tcp", port, 3_000_000));
        client.sh(&echo("udp", port, 4000));
    }
}

pub(crate) fn cards_forward_with_their_default_offloads() -> Result<(), Failed> {
    let testbed = plain_testbed();
    for guest in testbed.guests() {
        guest.write_file("/tmp/echo.py", include_str!("echo.py"));
    }
    let start_node = |number: usize| {
        let node = &testbed.nodes[number];
        let next = &testbed.nodes[(number + 1) % testbed.nodes.len()];
        let services = [(80, next), (81, node)]
            .into_iter()
            .flat_map(|(port, server)| {
                ["tcp", "udp"].map(|protocol| {
                    let (vip, backend) = (
                        format!("192.168.56.2{}", number + 1),
                        server.machine.address,
                    );
                    format!(
                        "- {{frontend: '{vip}:{port}/{protocol}', backends: ['{backend}:8081']}}\n"
                    )
                })
            });
        node.sh("dpkg --status naru >/dev/null 2>&1 || dpkg --install /vagrant/naru.deb");
        node.sh("systemctl stop naru && naru detach && rm -rf /etc/naru/gossip.key /var/lib/naru");
        node.sh("systemd-run --unit=echo python3 /tmp/echo.py");
        node.write_file(
            "/etc/naru/naru.yaml",
            &format!("services:\n{}", String::from_iter(services)),
        );
        let read_state = || node.sh("ethtool -k eth1; cat /sys/class/net/eth1/carrier_changes");
        let before = read_state();
        restart_agent(node, "");
        assert!(!has_native_xdp(node));
        assert_eq!(
            read_state(),
            before,
            "the offloads and the link are left alone"
        );
    };
    thread::scope(|scope| {
        for number in 0..testbed.nodes.len() {
            scope.spawn(move || start_node(number));
        }
    });
    for (number, node) in testbed.nodes.iter().enumerate() {
        assert_large_transfers_pass(number);
        println!("{}: forwards at TC", read_driver(node));
    }
    Ok(())
}

pub(crate) fn native_xdp_forwards_and_is_left_safely() -> Result<(), Failed> {
    let [_, second, virtio] = &plain_testbed().nodes[..] else {
        return Err("the testbed has three nodes".into());
    };
    let restart_both = |arguments| {
        thread::scope(|scope| {
            for node in [second, virtio] {
                scope.spawn(move || restart_agent(node, arguments));
            }
        });
    };
    restart_both("--attach native");
    for (number, node) in [(1, second), (2, virtio)] {
        assert!(has_native_xdp(node));
        assert_large_transfers_pass(number);
        println!("{}: forwards at XDP", read_driver(node));
    }

    // virtio_net of Linux 6.1 accepts this MTU, and would then drop the large frames.
    let has_program = "ip link show eth1 | grep -q prog/xdp";
    virtio.sh("ip link set eth1 mtu 9000");
    let is_reported = format!("! ({has_program}) && naru status | grep 'large frames'");
    virtio.wait_for("XDP is removed", SETTLE_TIMEOUT, &is_reported);
    virtio.sh("ip link set eth1 mtu 1500");
    virtio.wait_for("XDP returns", SETTLE_TIMEOUT, has_program);

    // An upgrade from a release whose default was native XDP finds the same state.
    let count_resets = |node: &Guest| node.sh("cat /sys/class/net/eth1/carrier_changes");
    let before = [second, virtio].map(count_resets);
    restart_both("");
    assert_eq!([second, virtio].map(count_resets), before);
    for (number, node) in [(1, second), (2, virtio)] {
        assert_eq!(has_native_xdp(node), read_driver(node) == "igb");
        assert_large_transfers_pass(number);
    }
    Ok(())
}
