//! HTTPS, DNS and command checks, against nginx, dnsmasq and real programs.

use std::{fs, net::Ipv4Addr, path::Path};

use naru_lab::{AgentOptions, Lab, Manifests, PodKind, Process, ServiceSpec, Topology};
use nix::libc::{PR_SET_CHILD_SUBREAPER, SYS_prctl};

use crate::support::scene::{
    self, NODE, Scene, URL, VIP, assert_contains_all, json_rows, naru_binary, string_field,
    wait_until,
};

/// The thresholds of all checks. The timeout stays at its default, because a test machine is busy.
const THRESHOLDS: &str = "rise: 1, fall: 1";

/// Creates two CAs, a server certificate for `web.test` and `$ADDRESS`, a client certificate, a
/// self-signed certificate, and certificates with algorithms that the check cannot verify.
const CREATE_CERTIFICATES: &str = "
    create() {
        name=$1; shift
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 \
            -subj /CN=$name -keyout $name.key -out $name.crt $@
    }
    signed='-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE'
    create ca
    create other-ca
    create server $signed -addext subjectAltName=DNS:web.test,IP:$ADDRESS
    create client $signed
    create self-signed -addext subjectAltName=IP:$ADDRESS
    create sha1 $signed -sha1 -addext subjectAltName=IP:$ADDRESS
    create p521 $signed -pkeyopt ec_paramgen_curve:P-521 -addext subjectAltName=IP:$ADDRESS";

const NGINX_CONFIG: &str = "
    daemon off;
    master_process off;
    pid DIR/nginx.pid;
    events {}
    http {
        access_log off;
        client_body_temp_path DIR/body;
        proxy_temp_path DIR/proxy;
        fastcgi_temp_path DIR/fastcgi;
        uwsgi_temp_path DIR/uwsgi;
        scgi_temp_path DIR/scgi;
        ssl_protocols TLSv1.2 TLSv1.3;
        ssl_certificate DIR/server.crt;
        ssl_certificate_key DIR/server.key;
        server {
            listen 80;
            listen 443 ssl;
            ssl_client_certificate DIR/ca.crt;
            ssl_verify_client optional;
            location / { return 200 'all is well: host $host, sni $ssl_server_name.'; }
            location /readyz {
                if ($ssl_client_verify != SUCCESS) { return 401; }
                return 200 ok;
            }
        }
        server {
            listen 444 ssl;
            ssl_protocols TLSv1.2;
            ssl_certificate DIR/self-signed.crt;
            ssl_certificate_key DIR/self-signed.key;
            return 204;
        }
        server {
            listen 445 ssl;
            ssl_certificate DIR/p521.crt;
            ssl_certificate_key DIR/p521.key;
            return 204;
        }
        server {
            listen 446 ssl;
            ssl_protocols TLSv1.2;
            ssl_ciphers ECDHE-ECDSA-AES256-SHA384;
            return 204;
        }
        server {
            listen 447 ssl;
            ssl_ciphers DEFAULT:@SECLEVEL=0;
            ssl_certificate DIR/sha1.crt;
            ssl_certificate_key DIR/sha1.key;
            return 204;
        }
        server {
            listen 448 ssl;
            ssl_protocols TLSv1.3;
            ssl_ecdh_curve secp384r1;
            return 204;
        }
    }";

/// Builds a lab whose only pod also runs nginx, on the ports 80 and 443 to 448. The certificates are
/// in the lab's directory.
fn build_lab_with_nginx() -> (Lab, Manifests, Process) {
    let (lab, manifests) = scene::build_lab(scene::topology_with_pods(1));
    let (dir, pod) = (lab.dir().display().to_string(), &lab.topology().pods[0]);
    let netns = lab.netns(&pod.name);
    let script = format!("cd {dir}; ADDRESS={}{CREATE_CERTIFICATES}", pod.address);
    netns.run_shell(&script).unwrap();
    let config = format!("{dir}/nginx.conf");
    fs::write(&config, NGINX_CONFIG.replace("DIR", &dir)).unwrap();
    let args = ["-e", "stderr", "-c", &config];
    let nginx = netns
        .spawn_process("nginx", &args, &lab.dir().join("nginx.log"))
        .unwrap();
    wait_until("nginx listens", || lab.dir().join("nginx.pid").exists());
    (lab, manifests, nginx)
}

/// Returns the entry of a service whose backends are port `backend_port` of all pods.
fn service_entry(lab: &Lab, name: &str, port: &str, backend_port: u16, check: &str) -> String {
    let pods = lab.topology().pods.iter();
    let backends: Vec<_> = pods
        .map(|pod| format!("{}:{backend_port}", pod.address))
        .collect();
    // One nginx process answers all HTTPS checks. Over 100 handshakes a second would overload it on a busy core.
    let interval = if check.contains("https:") {
        "1s"
    } else {
        "200ms"
    };
    let check = check.replace("DIR", lab.dir().to_str().unwrap());
    format!(
        "- name: {name}\n  frontend: {VIP}:{port}\n  backends: {backends:?}\n  \
         health_check: {{{check}, interval: {interval}, {THRESHOLDS}}}\n"
    )
}

fn start_with_config(
    lab: Lab,
    manifests: Manifests,
    services: &str,
    launcher: Vec<String>,
) -> Scene {
    let file = lab.dir().join("naru.yaml");
    fs::write(&file, format!("services:\n{services}")).unwrap();
    let options = AgentOptions::new(naru_binary()).with_launcher(launcher);
    let options = options.args(["--max-flows", "16384", "--config"]).arg(file);
    Scene {
        agent: lab.start_agent(NODE, options).unwrap(),
        manifests,
        lab,
    }
}

/// Waits until the backends of the service `name`, in the order of the pods, have the `expected`
/// results: `healthy`, or a part of the error of an unhealthy backend.
fn wait_for_results(scene: &Scene, name: &str, expected: &[&str]) {
    wait_until(&format!("{name} has the results {expected:?}"), || {
        let backends = scene.cli_json("backends");
        scene.pods().iter().zip(expected).all(|(pod, expected)| {
            let row = json_rows(&backends).iter().find(|row| {
                string_field(row, "service").contains(&format!("/{name}:"))
                    && string_field(row, "address").starts_with(&format!("{}:", pod.address))
            });
            let Some(health) = row.map(|row| &row["health"]) else {
                return false;
            };
            println!("{name}: {health}");
            match health["error"].as_str() {
                Some(error) => health["state"] == "unhealthy" && error.contains(expected),
                None => health["state"] == "healthy" && *expected == "healthy",
            }
        })
    });
}

#[test]
fn https_checks_verify_the_certificate_the_status_and_the_body() {
    // Each line has the backend's port, the check and its result.
    let cases = "\
        443 | check: 'https:/', ca_file: DIR/ca.crt, body: 'sni .' | healthy
        443 | check: 'https:/', ca_file: DIR/other-ca.crt | give the check the CA that signed
        443 | check: 'https:/', verify: false | healthy
        443 | check: 'https:/', ca_file: DIR/ca.crt, server_name: web.test, body: 'host web.test, sni web.test' | healthy
        443 | check: 'https:/', ca_file: DIR/ca.crt, server_name: other.test | set server_name to a name in
        443 | check: 'https:/', verify: false, body: ready | answers without `ready` in the body
        443 | check: 'https:/readyz', ca_file: DIR/ca.crt | answers 401 Unauthorized
        443 | check: 'https:/readyz', ca_file: DIR/ca.crt, status: [200, 401] | healthy
        443 | check: 'https:/readyz', ca_file: DIR/ca.crt, client_cert_file: DIR/client.crt, client_key_file: DIR/client.key | healthy
        443 | check: 'https:/', ca_file: DIR/server.crt | healthy
        443 | check: 'https:/', ca_file: DIR/server.crt, server_name: other.test | set server_name to a name in
        443 | check: 'https:/', ca_file: DIR/client.crt | give the check the CA that signed
        445 | check: 'https:/', verify: false | healthy
        445 | check: 'https:/', ca_file: DIR/ca.crt | a P-521 or Ed448 key
        446 | check: 'https:/', verify: false | a CBC cipher
        447 | check: 'https:/', ca_file: DIR/ca.crt | cannot verify signatures with SHA-1
        447 | check: 'https:/', ca_file: DIR/sha1.crt | healthy
        448 | check: 'https:/', ca_file: DIR/ca.crt | healthy
        444 | check: 'https:/', ca_file: DIR/self-signed.crt | healthy
        444 | check: 'https:/', ca_file: DIR/ca.crt | give the check the CA that signed
        444 | check: 'https:/', verify: false, status: 200 | answers 204 No Content instead of 200
        80 | check: 'https:/', verify: false | use an http check
        80 | check: 'http:/', server_name: web.test, body: host web.test | healthy";
    let cases: Vec<Vec<&str>> = cases
        .lines()
        .map(|line| line.trim().split(" | ").collect())
        .collect();
    let (lab, manifests, _nginx) = build_lab_with_nginx();
    let services = cases.iter().enumerate().map(|(index, case)| {
        let (name, port) = (format!("case{index}"), (1000 + index).to_string());
        service_entry(&lab, &name, &port, case[0].parse().unwrap(), case[1])
    });
    let services: String = services.collect();
    let scene = start_with_config(lab, manifests, &services, Vec::new());
    for (index, case) in cases.iter().enumerate() {
        wait_for_results(&scene, &format!("case{index}"), &[case[2]]);
    }

    // A replaced CA applies without a reload, and a missing one does not count against the backend.
    let (ca, other_ca) = (
        scene.lab.dir().join("ca.crt"),
        scene.lab.dir().join("other-ca.crt"),
    );
    fs::rename(ca, other_ca).unwrap();
    wait_for_results(&scene, "case1", &["healthy"]);
    wait_until("the status names the missing file", || {
        scene
            .status()
            .to_string()
            .contains("/ca.crt cannot be used: No such file")
    });
    wait_for_results(&scene, "case0", &["healthy"]);
}

#[test]
fn an_annotation_may_hold_a_ca_but_may_not_name_a_file_or_a_command() {
    let (lab, manifests, _nginx) = build_lab_with_nginx();
    let scene = Scene::start_agent(lab, manifests, &[]);
    let dir = scene.lab.dir().display().to_string();
    let annotate = |name: &str, host: u8, check: &str| {
        let service = ServiceSpec::new(name, Ipv4Addr::new(192, 168, 56, host), 443, 443);
        let service = service.with_annotation("naru.dev/health-check", check);
        scene
            .manifests
            .write_endpoints(&service, scene.pods())
            .unwrap();
        scene.manifests.write_service(&service).unwrap();
    };
    let encode = |file: &str| {
        scene
            .node()
            .run_shell(&format!("base64 -w0 {dir}/{file}"))
            .unwrap()
    };
    annotate(
        "command",
        21,
        &format!("command:/usr/bin/touch {dir}/touched"),
    );
    annotate("file", 22, &format!("https:/ ca_file={dir}/ca.crt"));
    annotate(
        "trusted",
        23,
        &format!("https:/ port=443 body='is well' ca={}", encode("ca.crt")),
    );
    annotate(
        "untrusted",
        24,
        &format!("https:/ port=443 ca={}", encode("other-ca.crt")),
    );
    wait_for_results(&scene, "trusted", &["healthy"]);
    wait_for_results(&scene, "untrusted", &["UnknownIssuer"]);
    assert_contains_all(
        &scene.status().to_string(),
        &[
            "default/command: annotation naru.dev/health-check: a command is allowed only in",
            "default/file: annotation naru.dev/health-check: ca_file names a file of the host",
        ],
    );
    assert!(!scene.lab.dir().join("touched").exists());
}

#[test]
fn a_dns_check_takes_a_dead_server_out_of_a_udp_service() {
    let mut topology = Topology::three_nodes_no_pods();
    topology.add_pods("dns", PodKind::Dns, 53, 2);
    let (lab, manifests) = scene::build_lab(topology);
    let services = [
        ("udp", "53/udp", "check: 'dns:who.test'"),
        (
            "tcp",
            "53",
            "check: 'dns:who.test', type: TXT, transport: tcp",
        ),
        ("unknown", "54/udp", "check: 'dns:other.test'"),
    ];
    let services = services.map(|(name, port, check)| service_entry(&lab, name, port, 53, check));
    let scene = start_with_config(lab, manifests, &services.concat(), Vec::new());
    let wait_for_both_transports = |expected: [&str; 2]| {
        wait_for_results(&scene, "udp", &expected);
        wait_for_results(&scene, "tcp", &expected);
    };
    wait_for_both_transports(["healthy"; 2]);
    wait_for_results(
        &scene,
        "unknown",
        &["answers REFUSED for other.test type A"; 2],
    );

    let [dead, alive] = [0, 1].map(|index| &scene.pods()[index].name);
    scene.lab.pod(dead).kill().unwrap();
    wait_for_both_transports(["Connection refused", "healthy"]);
    let dig = format!("dig +short +tries=1 @{VIP}{}", " who.test TXT".repeat(6));
    let answers = scene.lab.netns("client").run_shell(&dig).unwrap();
    assert_eq!(
        answers.lines().collect::<Vec<_>>(),
        [&format!("\"{alive}\""); 6]
    );
    scene.lab.pod(dead).start().unwrap();
    wait_for_both_transports(["healthy"; 2]);
}

#[test]
fn a_command_decides_the_health_of_each_backend_and_its_output_stays_text() {
    let (lab, manifests) = scene::build_lab(scene::topology_with_pods(2));
    let curl = "command: [/usr/bin/curl, -fsS, --noproxy, '*', \
                'http://$(NARU_BACKEND_ADDRESS):$(NARU_BACKEND_PORT)/']";
    let noisy = r#"command: [/bin/sh, -c, 'printf "one\033[2J\ntwo"; exit 1']"#;
    let services = service_entry(&lab, "web", "80", 3000, curl)
        + &service_entry(&lab, "noisy", "81", 3001, noisy);
    let scene = start_with_config(lab, manifests, &services, Vec::new());
    wait_for_results(&scene, "web", &["healthy"; 2]);
    let [dead, alive] = [0, 1].map(|index| &scene.pods()[index].name);
    scene.lab.pod(dead).kill().unwrap();
    wait_for_results(
        &scene,
        "web",
        &["/usr/bin/curl exits with status 7: curl: (7)", "healthy"],
    );
    let responses = scene::count_responses(&scene.lab, URL, 10);
    assert_eq!(responses, [(alive.clone(), 10)].into());

    wait_for_results(&scene, "noisy", &["one\x1b[2J\ntwo"; 2]);
    for text in [scene.cli_text("backends"), scene.agent.read_log()] {
        assert_contains_all(&text, &[r"exits with status 1: one\u001b[2J\ntwo"]);
    }
}

#[test]
fn a_command_leaves_no_process_after_its_timeout_its_exit_or_the_agents_exit() {
    let (lab, manifests) = scene::build_lab(scene::topology_with_pods(1));
    // Each run records the IDs of its shell and of a child that would outlive it.
    let cases = [
        ("hangs", "80", "wait", "300ms"),
        ("exits", "81", "exit", "5s"),
        ("waits", "82", "wait", "1m"),
    ];
    let services = cases.map(|(name, port, end, timeout)| {
        let script = format!("sleep 60 & echo $$ $! >>DIR/{name}.pids; {end}");
        let check = format!("command: [/bin/sh, -c, '{script}'], timeout: {timeout}");
        service_entry(&lab, name, port, 3000, &check)
    });
    // A subreaper inherits orphans, as process 1 of a container does.
    let become_subreaper =
        format!("syscall({SYS_prctl}, {PR_SET_CHILD_SUBREAPER}, 1) and die; exec @ARGV");
    let launcher = ["perl", "-e", &become_subreaper, "--"].map(String::from);
    let scene = start_with_config(lab, manifests, &services.concat(), launcher.into());
    wait_for_results(&scene, "hangs", &["/bin/sh was killed after 300ms"]);
    wait_for_results(&scene, "exits", &["healthy"]);

    let recorded_processes = |name: &str| {
        let file = scene.lab.dir().join(format!("{name}.pids"));
        let mut pids = String::new();
        wait_until("the command has run", || {
            pids = fs::read_to_string(&file).unwrap_or_default();
            pids.ends_with('\n')
        });
        let pids = pids.split_whitespace();
        pids.map(|pid| Path::new("/proc").join(pid))
            .collect::<Vec<_>>()
    };
    // A zombie keeps its directory in /proc.
    for process in [recorded_processes("hangs"), recorded_processes("exits")].concat() {
        wait_until("the process is killed and reaped", || !process.exists());
    }
    let waiting = recorded_processes("waits");
    let is_running = |process: &Path| fs::read_link(process.join("exe")).is_ok();
    assert!(waiting.iter().all(|process| is_running(process)));
    scene.agent.stop().unwrap();
    wait_until("the running command is killed", || {
        !waiting.iter().any(|process| is_running(process))
    });
}

#[test]
fn commands_do_not_inherit_the_variables_of_the_main_process() {
    let (lab, _manifests) = scene::build_lab(scene::topology_with_pods(1));
    let config = lab.dir().join("naru.yaml");
    let script = "#!/bin/sh\nenv > $0.$$ && mv $0.$$ $0-${NARU_BACKEND_PORT:-notify}\n";
    let program = lab.write_program("save-environment", script).unwrap();
    let service = service_entry(&lab, "web", "80", 3000, "command: DIR/save-environment");
    fs::write(&config, format!("services:\n{service}")).unwrap();
    let socket = format!("NOTIFY_SOCKET={}/manager", lab.dir().display());
    let launcher = [
        "env",
        &socket,
        "WATCHDOG_USEC=9000000",
        "STATE_DIRECTORY=/kept",
    ];
    let options =
        AgentOptions::new(naru_binary()).with_launcher(launcher.map(str::to_owned).to_vec());
    let options = options
        .args(["--max-flows", "16384", "--config"])
        .arg(config);
    let _agent = lab
        .start_agent(NODE, options.arg("--notify").arg(program))
        .unwrap();
    for suffix in ["3000", "notify"] {
        let file = lab.dir().join(format!("save-environment-{suffix}"));
        wait_until("the program has run", || file.exists());
        let environment = fs::read_to_string(file).unwrap();
        let names = ["NOTIFY_SOCKET=", "WATCHDOG_USEC=", "STATE_DIRECTORY="];
        assert_eq!(
            names.map(|name| environment.contains(name)),
            [false, false, true],
            "{suffix}"
        );
    }
}
