//! Generates the rules that kube-proxy installs for Services in its `nftables` and
//! `iptables` modes. The rules use conntrack, and a packet mark requests masquerading where needed.

use std::net::SocketAddr;

/// A LoadBalancer Service and its backend pods.
#[derive(Clone, Debug)]
pub(crate) struct Service {
    pub(crate) vip: SocketAddr,
    pub(crate) pods: Vec<SocketAddr>,
    /// Whether the Service has `externalTrafficPolicy: Local`. If so, the pods are on this node and
    /// see the client's address, as with Naru. Otherwise traffic is masqueraded so that replies
    /// return through this node.
    pub(crate) has_local_traffic_policy: bool,
}

// === impl Service ===

impl Service {
    /// Returns the cluster's pod CIDR. Sources in this range are not treated as external clients.
    const fn cluster_cidr(&self) -> &'static str {
        match self.vip {
            SocketAddr::V4(_) => "10.244.0.0/16",
            SocketAddr::V6(_) => "fd00:2441::/32",
        }
    }
}

/// Returns kube-proxy's nftables ruleset for services of one address family. It has a verdict map
/// keyed by address, protocol and port, one chain per service that picks a random pod, and one DNAT
/// chain per pod.
pub(crate) fn nftables_ruleset(services: &[Service]) -> String {
    let is_ipv4 = services.iter().all(|service| service.vip.is_ipv4());
    let ip = if is_ipv4 { "ip" } else { "ip6" };
    let (mut chains, mut elements) = (String::new(), Vec::new());
    for service in services {
        let (vip, port) = (service.vip.ip(), service.vip.port());
        let mut endpoint_verdicts = Vec::new();
        for (n, pod) in service.pods.iter().enumerate() {
            chains += &format!(
                "chain endpoint-{port}-{n} {{
                   {ip} saddr {} jump mark-for-masquerade
                   meta l4proto tcp dnat to {pod}
                 }}\n",
                pod.ip()
            );
            endpoint_verdicts.push(format!("{n} : goto endpoint-{port}-{n}"));
        }
        let (count, endpoint_verdicts) = (endpoint_verdicts.len(), endpoint_verdicts.join(", "));
        for chain in ["service", "service-local"] {
            chains += &format!(
                "chain {chain}-{port} {{ numgen random mod {count} vmap {{ {endpoint_verdicts} }}; }}\n"
            );
        }
        let cluster_cidr = service.cluster_cidr();
        let rules = match service.has_local_traffic_policy {
            true => format!(
                "{ip} saddr {cluster_cidr} goto service-{port}
                 fib saddr type local jump mark-for-masquerade
                 fib saddr type local goto service-{port}
                 goto service-local-{port}"
            ),
            false => format!("jump mark-for-masquerade; goto service-{port}"),
        };
        chains += &format!("chain external-{port} {{\n{rules}\n}}\n");
        elements.push(format!("{vip} . tcp . {port} : goto external-{port}"));
    }
    format_nftables_table(is_ipv4, &chains, &elements)
}

/// Returns kube-proxy's nftables ruleset for IPv4 Services of type ClusterIP, each given by its
/// frontend and its only endpoint. The random choice among endpoints is therefore left out.
pub(crate) fn nftables_ruleset_for_cluster_ips(services: &[(SocketAddr, SocketAddr)]) -> String {
    let (mut chains, mut elements, mut cluster_ips) = (String::new(), Vec::new(), Vec::new());
    for (number, (frontend, pod)) in services.iter().enumerate() {
        let (cluster_ip, port, pod_ip) = (frontend.ip(), frontend.port(), pod.ip());
        chains += &format!(
            "chain endpoint-{number} {{
               ip saddr {pod_ip} jump mark-for-masquerade
               meta l4proto tcp dnat to {pod}
             }}
             chain service-{number} {{
               ip daddr {cluster_ip} tcp dport {port} ip saddr != 10.244.0.0/16 jump mark-for-masquerade
               goto endpoint-{number}
             }}\n"
        );
        elements.push(format!(
            "{cluster_ip} . tcp . {port} : goto service-{number}"
        ));
        cluster_ips.push(cluster_ip.to_string());
    }
    let table = format_nftables_table(true, &chains, &elements);
    let cluster_ips = cluster_ips.join(", ");
    format!("{table}\nadd element ip kube-proxy cluster-ips {{ {cluster_ips} }}\n")
}

/// Returns kube-proxy's table with its base chains, the chains of the Services, and the `elements`
/// of the verdict map that leads to them.
fn format_nftables_table(is_ipv4: bool, chains: &str, elements: &[String]) -> String {
    let (ip, addr) = match is_ipv4 {
        true => ("ip", "ipv4_addr"),
        false => ("ip6", "ipv6_addr"),
    };
    let elements = elements.join(", ");
    format!(
        "table {ip} kube-proxy {{
           set cluster-ips {{ type {addr}; }}
           set nodeport-ips {{ type {addr}; }}
           map firewall-ips {{ type {addr} . inet_proto . inet_service : verdict; }}
           map no-endpoint-services {{ type {addr} . inet_proto . inet_service : verdict; }}
           map no-endpoint-nodeports {{ type inet_proto . inet_service : verdict; }}
           map service-ips {{
             type {addr} . inet_proto . inet_service : verdict;
             elements = {{ {elements} }}
           }}
           map service-nodeports {{ type inet_proto . inet_service : verdict; }}
           chain mark-for-masquerade {{ meta mark set meta mark | 0x4000; }}
           chain masquerading {{
             meta mark & 0x4000 == 0 return
             meta mark set meta mark ^ 0x4000
             masquerade fully-random
           }}
           {chains}
           chain services {{
             {ip} daddr . meta l4proto . th dport vmap @service-ips
             {ip} daddr @nodeport-ips meta l4proto . th dport vmap @service-nodeports
           }}
           chain firewall-check {{ {ip} daddr . meta l4proto . th dport vmap @firewall-ips; }}
           chain service-endpoints-check {{
             {ip} daddr . meta l4proto . th dport vmap @no-endpoint-services
           }}
           chain nodeport-endpoints-check {{
             {ip} daddr @nodeport-ips meta l4proto . th dport vmap @no-endpoint-nodeports
           }}
           chain cluster-ips-check {{ {ip} daddr @cluster-ips drop; }}
           chain filter-prerouting {{
             type filter hook prerouting priority -110
             ct state new jump firewall-check
           }}
           chain filter-input {{
             type filter hook input priority -110
             ct state new jump nodeport-endpoints-check
             ct state new jump service-endpoints-check
           }}
           chain filter-forward {{
             type filter hook forward priority -110
             ct state new jump service-endpoints-check
             ct state new jump cluster-ips-check
           }}
           chain filter-output {{
             type filter hook output priority -110
             ct state new jump service-endpoints-check
             ct state new jump firewall-check
           }}
           chain filter-output-post-dnat {{
             type filter hook output priority -90
             ct state new jump cluster-ips-check
           }}
           chain nat-prerouting {{ type nat hook prerouting priority -100; jump services; }}
           chain nat-output {{ type nat hook output priority -100; jump services; }}
           chain nat-postrouting {{ type nat hook postrouting priority 100; jump masquerading; }}
         }}"
    )
}

/// Returns kube-proxy's iptables rules, in `iptables-restore` format, for a service whose pods are
/// on this node.
pub(crate) fn iptables_ruleset(service: &Service) -> String {
    let (vip, port, cluster_cidr) = (service.vip.ip(), service.vip.port(), service.cluster_cidr());
    let (mut chains, mut rules) = (String::new(), String::new());
    for (n, pod) in service.pods.iter().enumerate() {
        let (endpoint, ip) = (format!("KUBE-SEP-{n:016}"), pod.ip());
        let comment = format!("-m comment --comment \"bench/web -> {pod}\"");
        chains += &format!(":{endpoint} - [0:0]\n");
        // The last endpoint's rule is unconditional and takes all remaining connections.
        let probability_match = match service.pods.len() - n {
            1 => String::new(),
            remaining => {
                let probability = 1.0 / remaining as f64;
                format!("-m statistic --mode random --probability {probability:.10} ")
            }
        };
        for chain in ["KUBE-SVC-WEB", "KUBE-SVL-WEB"] {
            rules += &format!("-A {chain} {comment} {probability_match}-j {endpoint}\n");
        }
        rules += &format!(
            "-A {endpoint} {comment} -s {ip} -j KUBE-MARK-MASQ
-A {endpoint} {comment} -m tcp -p tcp -j DNAT --to-destination {pod}\n"
        );
    }
    format!(
        "*filter
:INPUT ACCEPT [0:0]
:FORWARD ACCEPT [0:0]
:OUTPUT ACCEPT [0:0]
:KUBE-EXTERNAL-SERVICES - [0:0]
:KUBE-FIREWALL - [0:0]
:KUBE-FORWARD - [0:0]
:KUBE-NODEPORTS - [0:0]
:KUBE-PROXY-FIREWALL - [0:0]
:KUBE-SERVICES - [0:0]
-A INPUT -m conntrack --ctstate NEW -m comment --comment \"kubernetes load balancer firewall\" -j KUBE-PROXY-FIREWALL
-A INPUT -m comment --comment \"kubernetes health check service ports\" -j KUBE-NODEPORTS
-A INPUT -m conntrack --ctstate NEW -m comment --comment \"kubernetes externally-visible service portals\" -j KUBE-EXTERNAL-SERVICES
-A INPUT -j KUBE-FIREWALL
-A FORWARD -m conntrack --ctstate NEW -m comment --comment \"kubernetes load balancer firewall\" -j KUBE-PROXY-FIREWALL
-A FORWARD -m comment --comment \"kubernetes forwarding rules\" -j KUBE-FORWARD
-A FORWARD -m conntrack --ctstate NEW -m comment --comment \"kubernetes service portals\" -j KUBE-SERVICES
-A FORWARD -m conntrack --ctstate NEW -m comment --comment \"kubernetes externally-visible service portals\" -j KUBE-EXTERNAL-SERVICES
-A OUTPUT -m conntrack --ctstate NEW -m comment --comment \"kubernetes load balancer firewall\" -j KUBE-PROXY-FIREWALL
-A OUTPUT -m conntrack --ctstate NEW -m comment --comment \"kubernetes service portals\" -j KUBE-SERVICES
-A OUTPUT -j KUBE-FIREWALL
-A KUBE-FORWARD -m conntrack --ctstate INVALID -j DROP
-A KUBE-FORWARD -m comment --comment \"kubernetes forwarding rules\" -m mark --mark 0x4000/0x4000 -j ACCEPT
-A KUBE-FORWARD -m comment --comment \"kubernetes forwarding conntrack rule\" -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
COMMIT
*nat
:PREROUTING ACCEPT [0:0]
:INPUT ACCEPT [0:0]
:OUTPUT ACCEPT [0:0]
:POSTROUTING ACCEPT [0:0]
:KUBE-EXT-WEB - [0:0]
:KUBE-MARK-MASQ - [0:0]
:KUBE-NODEPORTS - [0:0]
:KUBE-POSTROUTING - [0:0]
:KUBE-SERVICES - [0:0]
:KUBE-SVC-WEB - [0:0]
:KUBE-SVL-WEB - [0:0]
{chains}-A PREROUTING -m comment --comment \"kubernetes service portals\" -j KUBE-SERVICES
-A OUTPUT -m comment --comment \"kubernetes service portals\" -j KUBE-SERVICES
-A POSTROUTING -m comment --comment \"kubernetes postrouting rules\" -j KUBE-POSTROUTING
-A KUBE-MARK-MASQ -j MARK --or-mark 0x4000
-A KUBE-POSTROUTING -m mark ! --mark 0x4000/0x4000 -j RETURN
-A KUBE-POSTROUTING -j MARK --xor-mark 0x4000
-A KUBE-POSTROUTING -m comment --comment \"kubernetes service traffic requiring SNAT\" -j MASQUERADE --random-fully
-A KUBE-SERVICES -m comment --comment \"bench/web loadbalancer IP\" -m tcp -p tcp -d {vip} --dport {port} -j KUBE-EXT-WEB
-A KUBE-SERVICES -m comment --comment \"kubernetes service nodeports; NOTE: this must be the last rule in this chain\" -m addrtype --dst-type LOCAL -j KUBE-NODEPORTS
-A KUBE-EXT-WEB -m comment --comment \"pod traffic for bench/web external destinations\" -s {cluster_cidr} -j KUBE-SVC-WEB
-A KUBE-EXT-WEB -m comment --comment \"masquerade LOCAL traffic for bench/web external destinations\" -m addrtype --src-type LOCAL -j KUBE-MARK-MASQ
-A KUBE-EXT-WEB -m comment --comment \"route LOCAL traffic for bench/web external destinations\" -m addrtype --src-type LOCAL -j KUBE-SVC-WEB
-A KUBE-EXT-WEB -j KUBE-SVL-WEB
{rules}COMMIT
"
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn service_with_pods(vip: &str, pods: [&str; 2], local: bool) -> Service {
        Service {
            vip: vip.parse().unwrap(),
            pods: pods.map(|pod| pod.parse().unwrap()).into(),
            has_local_traffic_policy: local,
        }
    }

    #[test]
    fn kube_proxy_rules_pick_a_random_pod_and_masquerade_only_for_remote_pods() {
        let v4 = ["10.244.1.2:80", "10.244.1.3:80"];
        let v6 = ["[fd00:2441::2]:80", "[fd00:2441::3]:80"];
        for (vip, pods) in [("192.168.56.11:80", v4), ("[fd00:56::b]:80", v6)] {
            let service = |local| service_with_pods(vip, pods, local);
            let rules = nftables_ruleset(&[service(true)]);
            let random_choice =
                "random mod 2 vmap { 0 : goto endpoint-80-0, 1 : goto endpoint-80-1 }";
            assert!(rules.contains(random_choice), "{rules}");
            let masquerades = "chain external-80 {\njump mark-for-masquerade";
            assert!(!rules.contains(masquerades), "{rules}");
            assert!(nftables_ruleset(&[service(false)]).contains(masquerades));
            let rules = iptables_ruleset(&service(true));
            for pod in pods {
                let endpoint = format!("-j DNAT --to-destination {pod}\n");
                assert!(rules.contains(&endpoint), "{rules}");
            }
            // Every pod except the last has a probability rule in each of the two service chains.
            assert_eq!(rules.matches("--probability 0.5").count(), 2);
        }
    }
}
