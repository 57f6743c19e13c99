//! Tests floating addresses while their owner's agent freezes, starts or stops.

use super::*;

#[test]
fn connections_survive_a_short_freeze_of_the_owner_which_is_then_notified_again() {
    let lab = GroupBuilder::nodes(2).with_dual_stack().build_hosts();
    let _server = start_nginx(&lab, HOSTS[0], "listen 80; listen [::]:80;");
    let config =
        format!("floating_addresses: [{{addresses: [{VIP}, '{VIP6}'], priority: {{nuc01: 150}}}}]");
    let [owner, standby] = start_members(&lab, configure_agent(&lab, &config, ""), PAIR_ADDRESSES);
    wait_until_served_by(&lab, "nuc01");
    wait_until("the standby watches the owner", || {
        standby
            .run_cli(&["owner", VIP6])
            .unwrap()
            .contains("nuc01 announces it")
    });
    let mut streams = [VIP.into(), VIP6.parse().unwrap()]
        .map(|ip| probe::connect(lab.netns("client"), 0, SocketAddr::new(ip, 80)).unwrap());

    owner.pause().unwrap();
    lab.block_traffic("nuc01").unwrap();
    wait_until("the standby takes over", || {
        has_address(&lab, "nuc02", VIP6)
    });
    sleep(Duration::from_millis(200));
    for stream in &mut streams {
        stream
            .set_read_timeout(Some(Duration::from_secs(15)))
            .unwrap();
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
    }
    sleep(Duration::from_millis(500));
    let event_count = read_events(&lab, "nuc01", VIP6).len();
    lab.unblock_traffic("nuc01").unwrap();
    owner.resume().unwrap();

    for stream in streams {
        assert_contains_all(&io::read_to_string(stream).unwrap(), &["nuc01 "]);
    }
    wait_until("the owner's program has run last", || {
        read_events(&lab, "nuc01", VIP6)[event_count..] == ["address-gained"]
    });
}

#[test]
fn a_restarting_owner_may_be_silent_for_three_seconds_longer_than_its_heartbeats_allow() {
    let lab = GroupBuilder::nodes(2).with_dual_stack().build_hosts();
    let _servers = HOSTS.map(|host| start_nginx(&lab, host, "listen 80; listen [::]:80;"));
    let config =
        format!("floating_addresses: [{{addresses: [{VIP}, '{VIP6}'], priority: {{nuc01: 150}}}}]");
    let options = configure_agent(&lab, &config, "").args(["--heartbeat-interval", "1s"]);
    let [owner, standby] = start_members(&lab, options, PAIR_ADDRESSES);
    let wait_until_settled = || {
        wait_until("the standby knows the owner, and is eligible", || {
            let status = cli_json(&standby, "status");
            let row = find_row(&status["floating_addresses"], "address", &VIP.to_string());
            row["owner"] == "nuc01" && row["why"].is_null()
        });
        wait_until_served_by(&lab, "nuc01");
    };
    let restart_in_silence = || {
        let count_departures = || standby.read_log().matches("node nuc01 has left").count();
        let departures = count_departures();
        owner.terminate_for_restart().unwrap();
        sleep(Duration::from_millis(1_500));
        lab.block_traffic("nuc01").unwrap();
        wait_until("the standby misses the owner", || {
            count_departures() > departures
        });
    };
    wait_until_settled();
    // The standby may have had the address while the preferred host was still starting.
    let start_log_len = standby.read_log().len();

    // The first silence meets the standby's conflict probe, and the second one its polls.
    restart_in_silence();
    assert_stays_on(&lab, "nuc01", Duration::from_millis(3_500));
    lab.unblock_traffic("nuc01").unwrap();
    owner.restart().unwrap();
    wait_until_settled();
    restart_in_silence();
    lab.unblock_traffic("nuc01").unwrap();
    sleep(Duration::from_millis(500));
    lab.block_traffic("nuc01").unwrap();
    assert_stays_on(&lab, "nuc01", Duration::from_millis(3_500));
    lab.unblock_traffic("nuc01").unwrap();
    owner.restart().unwrap();
    wait_until_settled();
    let log = standby.read_log().split_off(start_log_len);
    assert!(!log.contains("gained"), "{log}");
    assert!(!log.contains("elections-differ"), "{log}");

    restart_in_silence();
    wait_until("the standby takes over from a host that has died", || {
        has_address(&lab, "nuc02", &VIP.to_string()) && has_address(&lab, "nuc02", VIP6)
    });
}

#[test]
fn an_owner_that_is_stopped_while_it_discovers_its_peers_hands_its_address_over() {
    let lab = GroupBuilder::nodes(2).build_hosts();
    let service_vip = "192.168.56.12";
    let config = format!(
        "floating_addresses: [{{addresses: [{VIP}], priority: {{nuc01: 150}}}}]
services: [{{frontend: '{service_vip}:80', backends: ['{CLIENT_ADDRESS}:8080']}}]"
    );
    let [owner, standby] = start_members(&lab, configure_agent(&lab, &config, ""), PAIR_ADDRESSES);
    let address = VIP.to_string();
    let list_holders = || HOSTS.map(|host| has_address(&lab, host, &address));
    let restart_owner = || owner.restart_like_systemd().unwrap();
    let suspend_owner = || {
        let log_len = owner.read_log().len();
        owner.pause().unwrap();
        sleep(Duration::from_millis(700));
        owner.resume().unwrap();
        wait_until("the owner listens for its peers", || {
            owner.read_log()[log_len..].contains("was suspended")
        });
    };
    let wait_until_settled = || {
        wait_until("the standby knows the owner, and is eligible", || {
            let status = cli_json(&standby, "status");
            let row = find_row(&status["floating_addresses"], "address", &address);
            row["owner"] == "nuc01" && row["why"].is_null()
        });
    };

    for start_discovery in [&restart_owner as &dyn Fn(), &suspend_owner] {
        wait_until_settled();
        start_discovery();
        owner.stop().unwrap();
        assert_eq!(list_holders(), [false, true], "{}", owner.read_log());
        let last_event = read_events(&lab, "nuc01", &address).pop();
        assert_eq!(last_event.as_deref(), Some("address-lost"));
        owner.restart().unwrap();
    }

    // Two quick restarts hand nothing over.
    wait_until_settled();
    restart_owner();
    restart_owner();
    assert_eq!(list_holders(), [true, false]);

    // Both kinds of address outlive the agent if no other host can take them.
    let is_service_reachable = || {
        let script = format!("ip neighbour flush all && ping -c1 -W1 {service_vip}");
        lab.netns("client").run("sh", &["-c", &script]).is_ok()
    };
    wait_until_settled();
    standby.detach().unwrap();
    wait_until("the last host has the service", is_service_reachable);
    restart_owner();
    owner.stop().unwrap();
    assert_eq!(list_holders(), [true, false]);
    assert!(is_service_reachable());
}

#[test]
fn a_stopping_owner_waits_for_a_member_that_is_not_eligible_yet() {
    let lab = GroupBuilder::nodes(2).build_hosts();
    let config = format!("floating_addresses: [{{addresses: [{VIP}], priority: {{nuc01: 150}}}}]");
    let [owner, standby] = start_members(&lab, configure_agent(&lab, &config, ""), PAIR_ADDRESSES);
    let list_holders = || HOSTS.map(|host| has_address(&lab, host, &VIP.to_string()));
    wait_until("the preferred host has the address", || {
        list_holders() == [true, false]
    });
    standby.run_cli(&["maintenance", "on"]).unwrap();
    wait_until("the owner has no successor", || {
        let ranking = owner.run_cli(&["owner", &VIP.to_string()]).unwrap();
        ranking.contains("maintenance")
    });

    owner.terminate().unwrap();
    sleep(Duration::from_millis(500));
    standby.run_cli(&["maintenance", "off"]).unwrap();
    owner.stop().unwrap();
    assert_eq!(list_holders(), [false, true], "{}", owner.read_log());
    let last_event = read_events(&lab, "nuc01", &VIP.to_string()).pop();
    assert_eq!(last_event.as_deref(), Some("address-lost"));
}

/// The verifier can keep the only CPU from the heartbeats, and from the replies to `naru status`.
#[test]
fn on_one_cpu_the_verifier_has_finished_when_the_agent_is_ready() {
    let lab = GroupBuilder::nodes(1).build_hosts();
    let cpu = nix::sched::sched_getcpu().unwrap().to_string();
    let launcher = ["taskset", "--cpu-list", &cpu].map(String::from);
    let config = format!("floating_addresses: [{{addresses: [{VIP}]}}]");
    let options = write_config(&lab, &config).with_launcher(launcher.into());
    let agent = lab.start_agent("nuc01", options).unwrap();

    let threads = fs::read_dir(format!("/proc/{}/task", agent.pid().unwrap())).unwrap();
    let names: String = threads
        .filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("comm")).ok())
        .collect();
    assert!(names.contains("floating"), "{names}");
    assert!(!names.contains("verifier"), "{names}");
}
