//! Real servers with the settings of their Debian packages, on the host that has the package of Naru.

use std::time::Duration;

use libtest_mimic::{Failed, Trial};
use naru_lab::{IpFamilies, Lab, Topology, retry_until_ok};
use naru_tests::{PackagedHost, trials::timed_trial};

/// Creates and starts the cluster that Debian's package creates, and sets `$version`.
pub(crate) const START_POSTGRESQL: &str = "version=$(ls /usr/lib/postgresql | sort -n | tail -n 1)
    rm -rf /etc/postgresql/*; cd /
    pg_createcluster --start $version main </dev/null >/run/postgresql.log 2>&1";
const TIMEOUT: Duration = Duration::from_secs(20);

/// A server, and a client that reaches it at `$ip` and `$port`.
struct Server {
    name: &'static str,
    /// The commands that start it as its unit does.
    start: &'static [&'static str],
    /// Its port, and the protocol if that is not TCP.
    port: (u16, &'static str),
    health_check: &'static str,
    ask: &'static str,
    /// A part of the client's output if the server admits it.
    answer: &'static str,
    /// A part of the client's output if the server does not see it as localhost.
    answer_to_others: &'static str,
}

const SERVERS: [Server; 4] = [
    Server {
        name: "postgresql",
        start: &[START_POSTGRESQL, r#"su postgres -c "psql -c \"alter user postgres password 'ferry'\"""#],
        port: (5432, ""),
        health_check: "{check: tcp}",
        ask: r#"psql -XAtc "select 'admit' || 'ted'" "host=$ip port=$port user=postgres password=ferry connect_timeout=3""#,
        answer: "admitted",
        answer_to_others: "no pg_hba.conf entry",
    },
    Server {
        name: "redis",
        start: &["mkdir -p /var/lib/redis /var/log/redis /run/redis; systemd-run --unit=server redis-server /etc/redis/redis.conf --daemonize no"],
        port: (6379, ""),
        health_check: "{check: tcp}",
        ask: "timeout 3 redis-cli -h $ip -p $port ping",
        answer: "PONG",
        answer_to_others: "DENIED",
    },
    Server {
        name: "unbound",
        start: &["install -d -o unbound /var/lib/unbound; install -o unbound /usr/share/dns/root.key /var/lib/unbound/
                  systemd-run --unit=server unbound -d -p"],
        port: (53, "/udp"),
        health_check: "{check: 'dns:localhost'}",
        ask: "dig +tries=1 +time=2 -p $port @$ip localhost",
        answer: "NOERROR",
        answer_to_others: "REFUSED",
    },
    Server {
        name: "sshd",
        start: &["mkdir /run/sshd /root/.ssh; ssh-keygen -A
                  ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519; cp /root/.ssh/id_ed25519.pub /root/.ssh/authorized_keys
                  systemd-run --unit=server /usr/sbin/sshd -D -e"],
        port: (22, ""),
        health_check: "{check: tcp}",
        ask: "ssh -o BatchMode=yes -o StrictHostKeyChecking=no -o ConnectTimeout=3 -p $port $ip 'echo admit\"\"ted'",
        answer: "admitted",
        answer_to_others: "admitted",
    },
];

pub(crate) fn list_trials() -> impl Iterator<Item = Trial> {
    let name = |server: &Server| {
        format!(
            "a_server_with_default_settings_serves_from_localhost::{}",
            server.name
        )
    };
    SERVERS
        .iter()
        .map(move |server| timed_trial(name(server), || check_server(server)))
}

fn check_server(server: &Server) -> Result<(), Failed> {
    let lab = Lab::build(Topology::with_node_count(1).with_ip_families(IpFamilies::DualStack))?;
    let host = PackagedHost::boot(&lab, "nuc01");
    host.run_script(&server.start.join("\n"))?;
    host.run_script("apt-get install")?;
    let (Server { health_check, .. }, (port, protocol)) = (server, server.port);
    let [vips, own] =
        [11, 101].map(|host| IpFamilies::DualStack.map_address([192, 168, 56, host].into()));
    let configure = |setting: &str| {
        let frontends = [
            format!("{}:{port}", vips[0]),
            format!("[{}]:{port}", vips[1]),
            ":7000".to_owned(),
            "[::]:7000".to_owned(),
        ];
        let frontends = frontends.map(|frontend| frontend + protocol);
        let service = format!(
            "frontends: {frontends:?}, backends: [localhost:{port}], health_check: {health_check}, {setting}"
        );
        host.write_file("/etc/naru/naru.yaml", &format!("services: [{{{service}}}]"));
    };
    // The client has the host's files, such as its SSH key, but the client machine's network.
    let wait_for_answer = |expected: &str| {
        let frontends = vips
            .iter()
            .map(|ip| (ip, port))
            .chain(own.iter().map(|ip| (ip, 7000)));
        frontends.into_iter().try_for_each(|(ip, port)| {
            retry_until_ok(TIMEOUT, || {
                let output = host.run_script_in_network_of(
                    "client",
                    &format!("ip={ip} port={port}; {} 2>&1 || true", server.ask),
                )?;
                match output.contains(expected) {
                    true => Ok(()),
                    false => Err(Failed::from(format!(
                        "{ip} {port}: {output}\n{}",
                        host.run_script("naru status")?
                    ))),
                }
            })
        })
    };
    configure("");
    let report = host.run_script("naru check /etc/naru/naru.yaml")?;
    assert!(
        ["247.78.0.4", "100::6e61:4", "snat_source: localhost"]
            .iter()
            .all(|words| report.contains(words)),
        "{report}"
    );
    host.run_script("systemctl enable --now naru")?;
    wait_for_answer(server.answer_to_others)?;
    configure("snat_source: localhost");
    wait_for_answer(server.answer)?;
    let status = host.run_script("naru status")?;
    assert!(status.contains("No problems"), "{status}");
    Ok(())
}
