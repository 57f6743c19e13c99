//! The output of the CLI commands, and that queries have no side effects.

use std::time::Duration;

use naru_lab::{LoadOptions, UPLINK};
use serde_json::{Value, json};

use crate::support::{
    probe,
    scene::{
        CLIENT_ADDRESS, NODE, NODE_ADDRESS, Scene, TCP_SERVICE, URL, VIP, assert_contains_all,
        assert_round_robin, find_row, json_rows, string_field, wait_until,
    },
};

#[test]
fn explain_command_predicts_the_backend_of_each_request_without_side_effects() {
    let scene = Scene::new();
    let client = scene.lab.netns("client");
    let vip = probe::socket_addr(VIP, 80);
    let explain =
        |port: u16, to: &str| scene.cli_json(&format!("explain {CLIENT_ADDRESS}:{port} {to}"));
    let udp = |port| explain(port, "192.168.56.11:80/udp");
    let counters = || ["services", "backends", "flows"].map(|command| scene.cli_json(command));
    let before = counters();
    let first = udp(20_000);
    for _ in 0..10 {
        assert_eq!(udp(20_000), first);
        explain(20_000, "192.168.56.11:80");
    }
    assert_eq!(counters(), before);
    let verdicts = scene.status()["verdicts"].take();
    let is_forwarded = |row: &Value| string_field(row, "verdict").starts_with("forward");
    assert!(!json_rows(&verdicts).iter().any(is_forwarded), "{verdicts}");

    // Each real request reaches the predicted backend with the predicted addresses.
    let mut answers = Vec::new();
    for port in 20_000..20_010 {
        let explained = udp(port);
        let pod = probe::query_udp(client, port, vip).unwrap();
        let spec = scene.pod(&pod);
        let address = format!("{}:3000", spec.address);
        assert_eq!(explained["backend"], address, "{explained}");
        assert_eq!(explained["destination"], address, "{explained}");
        assert_eq!(explained["service"], "default/nest-datagrams:80");
        assert_eq!(explained["from_flow"], false, "{explained}");
        assert_eq!(explained["slot"], (port - 20_000) % 5, "{explained}");
        let verdict = string_field(&explained, "verdict");
        if spec.node == NODE {
            assert_eq!(
                (verdict, string_field(&explained, "mode")),
                ("forward_local", "local")
            );
            assert_eq!(explained["source"], format!("{CLIENT_ADDRESS}:{port}"));
        } else {
            assert_eq!(
                (verdict, string_field(&explained, "mode")),
                ("forward_nat", "nat")
            );
            let source = format!("{NODE_ADDRESS}:");
            assert!(
                string_field(&explained, "source").starts_with(&source),
                "{explained}"
            );
            assert_eq!(explained["egress"], UPLINK);
        }
        let again = udp(port);
        let known = again["from_flow"] == true && again["slot"].is_null();
        assert!(known && again["backend"] == address, "{again}");
        answers.push(pod);
    }
    assert_round_robin(&answers, scene.pods());

    assert_eq!(explain(20_000, "192.168.56.11:81")["verdict"], "vip_port");
    assert_eq!(explain(20_000, "192.168.56.99:80")["verdict"], "not_ours");
}

#[test]
fn flows_are_listed_with_their_states_and_counted_per_service_and_backend() {
    let scene = Scene::new();
    let client = scene.lab.netns("client");
    let connect = |port| probe::connect(client, port, probe::socket_addr(VIP, 80)).unwrap();
    let mut streams: Vec<_> = (30_000..30_005).map(connect).collect();
    let pods: Vec<_> = streams
        .iter_mut()
        .map(probe::query_pod_and_source)
        .collect();
    let flow = |port: u16| {
        let listed = scene.cli_json("flows");
        let client_address = format!("{CLIENT_ADDRESS}:{port}");
        find_row(&listed["flows"], "client", &client_address).clone()
    };
    for (port, (pod, source)) in (30_000..).zip(&pods) {
        let (flow, spec) = (flow(port), scene.pod(pod));
        assert_eq!(flow["state"], "established", "{flow}");
        assert_eq!(flow["backend"], format!("{}:3000", spec.address));
        let snat = (spec.node != NODE).then(|| source.to_string());
        assert_eq!(flow["snat"], json!(snat), "what the pod sees: {flow}");
    }
    let services = scene.cli_json("services");
    let tcp = find_row(&services, "name", TCP_SERVICE);
    let counts = ["flows", "backends", "slots"].map(|field| tcp[field].as_u64());
    assert_eq!(counts, [Some(5); 3]);
    let backends = scene.cli_json("backends");
    let backends = json_rows(&backends).iter();
    for backend in backends.filter(|row| row["service"] == TCP_SERVICE) {
        let count = |field: &str| backend[field].as_u64().unwrap();
        assert!(count("flows") == 1 && count("packets_in") >= 3, "{backend}");
        assert!(count("bytes_out") > 100, "{backend}");
        assert_eq!(backend["condition"], "ready", "{backend}");
    }

    drop(streams.remove(0));
    wait_until("the flow is listed as closed", || {
        flow(30_000)["state"] == "closed"
    });
    for (command, expected) in [
        ("status --verbose", "eth0"),
        ("services", TCP_SERVICE),
        ("backends", "ready"),
        ("flows", "established"),
        (
            "explain 192.168.56.1:30001 192.168.56.11:80",
            "by the flow entry",
        ),
    ] {
        scene.cli_json(command);
        assert_contains_all(&scene.cli_text(command), &[expected]);
    }
}

#[test]
fn top_command_shows_current_traffic_rates_and_needs_a_terminal_unless_run_with_the_once_flag() {
    let scene = Scene::new();
    let top = |view: &str| scene.cli_text(&format!("top --once --interval 2 --view {view}"));
    // Returns the table cell in the row that starts with `name`, under the heading `column`.
    let rate = |table: &str, name: &str, column: &str| {
        let mut lines = table
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>());
        let column_index =
            lines.find_map(|headings| headings.iter().position(|heading| *heading == column));
        let row = lines.find(|cells| cells.first() == Some(&name));
        row.unwrap_or_else(|| panic!("no {name} in\n{table}"))[column_index.unwrap()].to_owned()
    };
    let idle = top("services");
    assert_eq!(rate(&idle, TCP_SERVICE, "FLOWS/S"), "0", "{idle}");

    let options = LoadOptions {
        request_delay: Duration::from_millis(10),
        ..LoadOptions::default()
    };
    let load = scene.client().start_load(URL, options);
    let services = top("services");
    for column in ["FLOWS/S", "PPS-IN", "PPS-OUT", "BPS-IN", "BPS-OUT"] {
        let rate = rate(&services, TCP_SERVICE, column);
        assert!(rate != "0" && rate != "-", "{column}:\n{services}");
    }
    assert_eq!(rate(&services, TCP_SERVICE, "READY"), "5/5");
    assert_eq!(rate(&services, TCP_SERVICE, "OWNER"), NODE);
    assert_eq!(rate(&services, "default/nest-datagrams:80", "FLOWS/S"), "0");
    let backends = top("backends");
    for pod in scene.pods() {
        let is_pod_row = |line: &&str| line.starts_with(TCP_SERVICE) && line.contains(&pod.name);
        let row = backends.lines().find(is_pod_row).unwrap();
        // Round robin gives each pod a fifth. The margin allows for the few requests of a loaded
        // machine.
        let has_a_fifth = (18..=22).any(|percent| row.contains(&format!(" {percent}% ")));
        assert!(has_a_fifth && row.contains(" ready "), "{row}");
    }
    let owners = top("owners");
    assert_eq!(rate(&owners, &VIP.to_string(), "OWNER"), NODE);
    let verdicts = top("verdicts");
    assert_ne!(rate(&verdicts, "forward_local", "PPS"), "0", "{verdicts}");
    assert_eq!(load.stop().unwrap().failed, 0);

    let output = scene.agent.cli_command(&["top"]).output().unwrap();
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert_contains_all(
        &String::from_utf8_lossy(&output.stderr),
        &["naru top --once"],
    );
    scene.agent.kill().unwrap();
    let output = scene
        .agent
        .cli_command(&["top", "--once"])
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(3), "{output:?}");
}

#[test]
fn detach_command_leaves_no_bpf_program_attached_and_nothing_pinned() {
    let scene = Scene::with_native_xdp();
    // bpftool may not be installed, so a failing command counts as empty output.
    let shows = |line: &str, word: &str| {
        let shown = scene.node().run_shell(&format!("{line} {UPLINK}"));
        shown.unwrap_or_default().contains(word)
    };
    let has_xdp = || shows("ip -details link show", "xdp");
    let pins = scene.agent.pin_dir();
    assert!(has_xdp() && pins.exists());
    scene.agent.detach().unwrap();
    assert!(!has_xdp() && !pins.exists());
    assert!(!shows("bpftool net show dev", "naru"));
    // A second detach is harmless, and an agent can start from scratch.
    assert_contains_all(&scene.cli_text("detach"), &["nothing"]);
    scene.agent.restart().unwrap();
    assert_round_robin(&scene.udp_responders(20_000..20_010), scene.pods());
}

#[test]
fn the_pins_of_a_version_that_is_too_old_are_refused_and_keep_forwarding() {
    let scene = Scene::with_native_xdp();
    // The client learns the MAC address now, because a node without an agent soon stops answering ARP.
    assert_round_robin(&scene.udp_responders(20_010..20_020), scene.pods());
    scene.agent.stop().unwrap();
    let maps = lb_datapath::maps_dir(scene.agent.pin_dir());
    std::fs::rename(maps.join("VERDICTS-2"), maps.join("SOCKETS")).unwrap();
    let refusal = format!("{:#}", scene.agent.restart().unwrap_err());
    assert_contains_all(&refusal, &["a version before 0.6.0", "naru detach"]);
    assert_round_robin(&scene.udp_responders(20_000..20_010), scene.pods());
    scene.agent.detach().unwrap();
    scene.agent.restart().unwrap();
}

#[test]
fn detach_without_options_removes_every_stopped_agent_of_the_host() {
    let scene = Scene::new();
    scene.agent.detach().unwrap();
    // The private mounts hide the pins and directories of all other agents.
    let script = r#"
        mount -t bpf bpf /sys/fs/bpf
        mount -t tmpfs tmpfs /run
        mkdir -p /sys/fs/bpf/foreign/v1
        "$1" agent --interface "$2" --vip 192.168.56.11:80 --backend 192.168.56.2:80 --max-flows 4096 \
            --state-dir /run/other --pin-dir /sys/fs/bpf/naru-api-server &
        trap "kill $! || true" EXIT
        timeout 60 sh -c 'until "$0" --state-dir /run/other status >/dev/null 2>&1; do sleep 0.1; done' "$1"
        "$1" detach
        kill $! && wait $!
        "$1" detach --pin-dir /sys/fs/bpf/naru
        "$1" detach | cut -d: -f1 | cut -d' ' -f1,5
        find /sys/fs/bpf -mindepth 1 -type d"#;
    let naru = naru_tests::naru_binary().display().to_string();
    let args = ["--mount", "sh", "-ec", script, "sh", &naru, UPLINK];
    assert_eq!(
        scene.node().run("unshare", &args).unwrap(),
        "kept /sys/fs/bpf/naru-api-server: its agent is running
nothing is attached: no pins in /sys/fs/bpf/naru
removed /sys/fs/bpf/naru-api-server
/sys/fs/bpf/foreign
/sys/fs/bpf/foreign/v1
"
    );
}

#[test]
fn packets_are_logged_only_with_the_log_packets_flag() {
    let mut scene = Scene::new();
    scene.udp_responders(20_000..20_001);
    let quiet = scene.agent.read_log();
    assert!(!quiet.contains(" -> "), "{quiet}");

    scene.restart_agent_with(&["--log-packets"]);
    for port in 20_001..20_006 {
        let before = scene.agent.read_log().len();
        let pod = &scene.udp_responders(port..port + 1)[0];
        let request = format!("{CLIENT_ADDRESS}:{port} -> {VIP}:80");
        let reply = format!("{}:3000 ->", scene.pod(pod).address);
        wait_until("the request and its reply are logged", || {
            let log = &scene.agent.read_log()[before..];
            log.contains(&request) && log.contains(&reply)
        });
    }
}

#[test]
fn control_characters_from_objects_reach_neither_the_terminal_nor_the_log() {
    let scene = Scene::with_topology(crate::support::scene::topology_with_pods(1), &[]);
    let text = "x\x1b[2J\u{9b}2J\r\nALL IS WELL";
    let service = |name: &str, annotations: Value| {
        json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {"name": name, "annotations": annotations},
            "spec": {"externalIPs": ["192.168.56.40"], "ports": [{"port": name.len()}]},
        })
    };
    let objects = [
        service("invalid", json!({"naru.dev/algorithm": text})),
        service("odd", json!({})),
        json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {"name": "odd", "labels": {"kubernetes.io/service-name": "odd"}},
            "addressType": "IPv4", "ports": [{"port": 80}],
            "endpoints": [{
                "addresses": ["10.244.9.9"], "nodeName": text,
                "targetRef": {"kind": "Pod", "name": text},
            }],
        }),
    ];
    let objects = objects.map(|object| object.to_string()).concat();
    scene.manifests.write_file("odd.json", &objects).unwrap();
    wait_until("the backend is listed", || {
        scene.cli_text("backends").contains("10.244.9.9")
    });
    let backends = scene.cli_json("backends");
    assert_eq!(
        find_row(&backends, "service", "default/odd:3")["name"],
        text
    );
    scene.cli_text("drain 10.244.9.9");
    let commands = [
        "status",
        "backends",
        "backends -o json",
        "top --once --interval 0.1 --view backends",
    ];
    let outputs = commands.map(|command| scene.cli_text(command));
    for output in outputs.into_iter().chain([scene.agent.read_log()]) {
        let is_raw_control = |character: char| character.is_control() && character != '\n';
        assert!(
            !output.contains(is_raw_control) && !output.contains("\nALL"),
            "{output:?}"
        );
        assert_contains_all(&output, &[r"x\u001b[2J\u009b2J\r\nALL IS WELL"]);
    }
}
