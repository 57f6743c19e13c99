//! Puts a backend's failure into words.

use std::net::SocketAddr;

use lb_common::{Backend, ForwardingMode};
use lb_findings::{Finding, FindingId, Symptom};
use lb_model::ServiceName;

use super::judge::{BackendFailure, FailureKind, is_tcp};

impl BackendFailure {
    /// Returns the finding for a backend that answers this node's probe, but not its clients.
    pub(super) fn report_drop_behind_host(
        &self,
        backend: &Backend,
        is_beside_kube_proxy: bool,
    ) -> Finding {
        let (vip, server) = (
            self.last_failed_attempt.sample.tuple.dst.to_ip(),
            self.find_server(backend),
        );
        let cause = format!(
            "clients of {vip} get no answer from backend {server}, though it answers this host"
        );
        let finding = Finding::new(FindingId::DroppedBehindHost, vip, cause)
            .with_symptoms([Symptom::BackendFails(server)]);
        match backend.mode() {
            ForwardingMode::Local => finding.with_remedy(format!(
                "look for a firewall or a NetworkPolicy on the way; {}",
                advise_on_client_addresses(is_beside_kube_proxy)
            )),
            _ => finding,
        }
    }

    fn find_server(&self, backend: &Backend) -> SocketAddr {
        let port = backend.target_port_for(self.last_failed_attempt.sample.tuple.dst_port);
        SocketAddr::new(backend.addr.to_ip(), port.get())
    }

    /// Returns the finding for the backend of the service `name`. It is a warning if other backends take the clients.
    pub(super) fn build_finding(
        &self,
        name: &ServiceName,
        backend: &Backend,
        is_beside_kube_proxy: bool,
        do_others_take_clients: bool,
    ) -> Finding {
        let (tuple, reply) = (
            self.last_failed_attempt.sample.tuple,
            self.last_failed_attempt.reply_tuple,
        );
        let server = self.find_server(backend);
        let (client, vip) = (tuple.src.to_ip(), tuple.dst.to_ip());
        let snat_source = reply
            .map(|reply| reply.dst.to_ip())
            .filter(|ip| *ip != client);
        let source = match (snat_source, backend.mode()) {
            (Some(ip), _) => ip.to_string(),
            (None, ForwardingMode::Nat) if !self.last_failed_attempt.is_internal => {
                "this node".to_owned()
            }
            (None, _) => "the clients".to_owned(),
        };
        let was_retried = self.last_failed_attempt.sample.was_retried();
        let is_unchanged = backend.mode() == ForwardingMode::Dsr
            && reply.is_none()
            && !was_retried
            && self.last_failed_attempt.sample.is_from_socket_lb == 0;
        let report = |id, symptom: &str| {
            let label = name.label();
            let cause = match do_others_take_clients {
                true => format!(
                    "backend {server} of {label} {symptom}, so its clients go to the others"
                ),
                false => format!("clients of {label} fail: backend {server} {symptom}"),
            };
            Finding::new(id, name, cause).demote_unless(!do_others_take_clients)
        };
        let finding = match self.kind {
            FailureKind::Refused if !is_tcp(&self.last_failed_attempt) => {
                report(FindingId::BackendRefuses, "answers with \"port unreachable\"").with_remedy(
                    "check that the server runs and listens on this UDP port (in Kubernetes, the targetPort), \
                     and give the service a health check",
                )
            }
            FailureKind::Refused => report(FindingId::BackendRefuses, "refuses connections"),
            FailureKind::HandshakeIncomplete => {
                let symptom = "answers them directly on this LAN, but their next packet does not pass the router";
                report(FindingId::RouterDropsHandshakes, symptom).with_remedy(format!(
                    "let the router accept packets to {vip} whose replies it has not seen, as with \
                     `{} -I FORWARD -d {vip} -j ACCEPT`, or masquerade them there",
                    if vip.is_ipv6() { "ip6tables" } else { "iptables" }
                ))
            }
            FailureKind::NoReply if backend.mode() == ForwardingMode::Local && snat_source.is_none() => {
                report(FindingId::BackendSilent, "does not answer").with_remedy(
                    format!(
                        "check that the server runs and that no firewall drops the packets; {}",
                        advise_on_client_addresses(is_beside_kube_proxy)
                    ),
                )
            }
            FailureKind::NoReply if is_unchanged => {
                let symptom = format!("does not answer in mode {}", backend.mode_name());
                let server_state = match backend.is_external_server_without_snat() {
                    true => "the server runs and has the virtual IP on its loopback",
                    false => "Naru and the server run on its node",
                };
                report(FindingId::BackendSilent, &symptom).with_remedy(format!(
                    "check that {server_state}, that no firewall drops the packets, and that the switch \
                     admits frames from a source MAC address that starts with 6e:61:72 and from {vip}, \
                     or use mode nat"
                ))
            }
            FailureKind::NoReply => report(FindingId::BackendSilent, "does not answer")
                .with_remedy(format!(
                    "check that the server runs, that no firewall drops packets from {source} to it, and \
                     that it routes its replies to {source} through this node"
                )),
            FailureKind::ReplyLost => {
                report(FindingId::RepliesLost, "answers, but its replies do not reach them")
                    .with_remedy(format!(
                        "check the route to them (`ip route get CLIENT`), and that no firewall or \
                         reverse path filter drops packets from {vip}"
                    ))
            }
            FailureKind::Stalled => report(
                FindingId::DataUnacknowledged,
                "accepts connections, but acknowledges no data",
            ),
        };
        let (failed, judged) = (self.failed_attempt_count, self.evaluated_attempt_count);
        let sequel = if was_retried {
            ", which then tried another backend"
        } else {
            ""
        };
        // An answer of any kind shows that the clients' packets are not dropped.
        let is_silent = matches!(self.kind, FailureKind::NoReply | FailureKind::Stalled);
        let finding = finding.with_symptoms(is_silent.then_some(Symptom::BackendFails(server)));
        finding
            .with_failed_backends([server])
            .with_evidence(format!(
                "{failed} of {judged} recent attempts, the last from {client}{sequel}"
            ))
    }
}

/// Returns the remedy for a server that may ignore clients from other networks, as Pi-hole does.
fn advise_on_client_addresses(is_beside_kube_proxy: bool) -> String {
    let alternative = match is_beside_kube_proxy {
        true => {
            ", or annotate the Service with naru.dev/mode=announce, so that kube-proxy masquerades them"
        }
        false => "",
    };
    format!(
        "it sees the clients' own addresses, so let it admit their networks and route its replies through this node{alternative}"
    )
}
