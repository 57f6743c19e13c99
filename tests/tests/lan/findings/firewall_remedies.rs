//! A plain host's firewall: the findings that its rules cause, and the width of their remedies.

use naru_lab::{Agent, Lab, Process};

use crate::{
    forwarding::plain_servers::start_nginx,
    support::{
        finding_queries::{
            extract_quoted_remedy, find_finding, wait_for_finding, wait_until_cleared,
        },
        group::{self, GroupBuilder},
        scene::{NODE, NODE_ADDRESS, URL, VIP, assert_contains_all, string_field, wait_until},
    },
};

/// The clients that the user's rules admit to the frontend.
const ALLOWED: &str = "192.168.56.0/28";
const INSIDERS: [&str; 2] = ["192.168.56.1", "192.168.56.9"];
const OUTSIDER: &str = "192.168.56.66";
const BANNED: &str = "192.168.56.10";
const HOST_SERVER: &str = "192.168.56.101:8080";
const CONTAINER: &str = "10.244.1.2:3000";
const OTHER_MACHINE: &str = "10.244.2.2:3000";

struct Host {
    agent: Agent,
    _server: Process,
    lab: Lab,
}

impl Host {
    fn start_serving(backend: &str) -> Self {
        let lab = GroupBuilder::nodes(2).with_pods("web", 2).build_hosts();
        for address in [INSIDERS[1], OUTSIDER, BANNED] {
            lab.netns("client")
                .run_ip_batch(&format!("address add {address}/24 dev eth0"))
                .unwrap();
        }
        let options = group::write_config(&lab, &format_config(backend, ""));
        let host = Self {
            _server: start_nginx(&lab, NODE, &["8080"]),
            agent: lab.start_agent(NODE, options).unwrap(),
            lab,
        };
        wait_until("clients are served", || host.serves(OUTSIDER));
        host
    }

    fn serves(&self, client: &str) -> bool {
        let curl = format!("curl -sm 0.8 --interface {client} {URL}");
        self.lab.netns("client").run_shell(&curl).is_ok()
    }

    fn run_script(&self, script: &str) {
        self.lab
            .netns(NODE)
            .run_shell(&format!("set -e; {script}"))
            .unwrap();
    }

    /// Runs `script` with a copy of ufw's files, so that the machine's own stay as they are.
    fn run_ufw(&self, script: &str) {
        let copy = self.lab.dir().join("ufw").display().to_string();
        let script = format!(
            "[ -d {copy} ] || {{ mkdir -p {copy}/applications.d; cp /usr/share/ufw/iptables/*.rules /usr/share/ufw/ufw.conf {copy}; }}
             mount --bind {copy} /etc/ufw; {script}"
        );
        self.lab
            .netns(NODE)
            .run("unshare", &["--mount", "sh", "-ec", &script])
            .unwrap();
    }

    /// Runs the printed command with `run`, and asserts that exactly the allowed clients are served then.
    fn assert_remedy_keeps_allow_list(&self, program: &str, run: impl Fn(&Self, &str)) {
        wait_until("a client's failure is a trouble", || {
            assert!(!self.serves(INSIDERS[1]));
            find_finding(&self.agent, "host-firewall-drops")
                .is_some_and(|finding| finding["severity"] == "trouble")
        });
        let finding = wait_for_finding(&self.agent, "host-firewall-drops", "trouble");
        let command = extract_quoted_remedy(&finding);
        assert!(
            command.starts_with(program) && command.contains(ALLOWED),
            "{finding}"
        );
        run(self, command);
        wait_until(command, || {
            INSIDERS.iter().all(|client| self.serves(client))
        });
        wait_until_cleared(&self.agent, "host-firewall-drops");
        assert!(!self.serves(OUTSIDER), "{command}");
    }
}

fn format_config(backend: &str, options: &str) -> String {
    format!("services: [{{frontend: '{VIP}:80', backends: ['{backend}'], {options}}}]")
}

#[test]
#[ignore = "needs ufw, which Debian cannot install beside iptables-persistent"]
fn ufw_gets_its_own_commands_and_its_allow_list_applies_to_every_backend() {
    let host = Host::start_serving(HOST_SERVER);
    host.run_ufw(&format!(
        "ufw logging off; ufw allow from {ALLOWED} to any port 80 proto tcp; ufw --force enable"
    ));
    host.assert_remedy_keeps_allow_list("ufw allow", Host::run_ufw);
    assert_eq!(find_finding(&host.agent, "filter-bypassed"), None);
    group::write_config(&host.lab, &format_config(CONTAINER, ""));
    wait_until("the container is the backend", || !host.serves(INSIDERS[0]));
    host.assert_remedy_keeps_allow_list("ufw route allow", Host::run_ufw);

    group::write_config(&host.lab, &format_config(OTHER_MACHINE, ""));
    wait_until("the other machine serves", || host.serves(INSIDERS[1]));
    assert!(!host.serves(OUTSIDER));
    host.run_ufw(&format!("ufw prepend deny from {}", INSIDERS[1]));
    assert!(host.serves(INSIDERS[0]) && !host.serves(INSIDERS[1]));
    host.run_ufw(&format!(
        "ufw delete allow from {ALLOWED} to any port 80 proto tcp"
    ));
    let finding = wait_for_finding(&host.agent, "frontend-shut", "trouble");
    host.run_ufw(extract_quoted_remedy(&finding));
    assert!(host.serves(OUTSIDER) && !host.serves(INSIDERS[1]));
}

#[test]
fn the_remedies_for_nft_and_both_kinds_of_iptables_admit_only_the_frontends_clients() {
    let host = Host::start_serving(HOST_SERVER);
    for program in ["iptables ", "iptables-legacy "] {
        host.run_script(&format!(
            "{program} -A INPUT -s {BANNED} -j DROP
             {program} -A INPUT -s {ALLOWED} -p tcp --dport 80 -j ACCEPT
             {program} -A INPUT -p tcp -j REJECT"
        ));
        host.assert_remedy_keeps_allow_list(program, Host::run_script);
        assert!(!host.serves(BANNED));
        host.run_script(&format!("{program} -F"));
    }
    host.run_script(&format!(
        "nft 'table inet mine {{ chain input {{ type filter hook input priority 0; ip saddr 127.0.0.0/8 drop
            ip saddr {{ {ALLOWED}, 10.0.0.0/8 }} tcp dport {{ 22, 80 }} accept; iifname eth0 drop; }}; }}'"
    ));
    host.assert_remedy_keeps_allow_list("nft ", Host::run_script);

    // The allow list of the frontend holds without one for the backend.
    host.run_script("nft insert rule inet mine input tcp dport 8080 accept");
    assert!(host.serves(INSIDERS[0]) && !host.serves(OUTSIDER));
}

#[test]
fn a_rule_that_drops_the_datagrams_of_a_server_without_replies_is_named() {
    let host = Host::start_serving(HOST_SERVER);
    let config =
        format!("services: [{{frontend: '{VIP}:514/udp', backends: ['{NODE_ADDRESS}:5140']}}]");
    group::write_config(&host.lab, &config);
    host.run_script(
        "iptables -A INPUT -p udp --dport 514 -j ACCEPT; iptables -A INPUT -p udp -j DROP",
    );
    wait_for_finding(&host.agent, "host-firewall-drops", "warning");
    let send = format!("echo line | socat -u - UDP:{VIP}:514");
    host.lab.netns("client").run_shell(&send).unwrap();
    let finding = wait_for_finding(&host.agent, "host-firewall-drops", "trouble");
    assert_contains_all(string_field(&finding, "remedy"), &["-p udp --dport 5140"]);
    host.run_script(extract_quoted_remedy(&finding));
    wait_until_cleared(&host.agent, "host-firewall-drops");
}
