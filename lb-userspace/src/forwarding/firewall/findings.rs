//! Reports the rules that drop clients about which the firewall is not asked.

use lb_common::{Frontend, Protocol};
use lb_compile::image::MapImage;
use lb_findings::{Finding, FindingId};

use super::review::{Bypass, Obstacle};
use crate::options::Options;

/// Returns the remedy for a rule of a cluster's node that does not work as it would with kube-proxy.
pub(crate) fn extend_remedy_by_kube_proxy(remedy: &str, options: &Options) -> String {
    let mut detector = options.kube_proxy_detector.iter();
    match detector.any(|detector| !detector.status.borrow().is_served_by_naru()) {
        true => format!(
            "{remedy}, or leave the packets to kube-proxy with the annotation naru.dev/mode: announce"
        ),
        false => remedy.to_owned(),
    }
}

pub(super) fn report_bypass(
    key: &Frontend,
    bypass: &Bypass,
    maps: &MapImage,
    options: &Options,
) -> Option<Finding> {
    let Bypass {
        rule,
        interface,
        obstacle,
    } = bypass;
    let service = maps
        .service_names
        .get(&maps.frontends.get(key)?.service_index())?
        .label();
    let address = (key.addr.to_ip(), key.port.get()).into();
    let frontend = lb_model::Frontend::new(address, Protocol::from_number(key.protocol)?);
    let effect = match obstacle {
        Some(obstacle) => format!("but some get in, because Naru cannot ask the firewall about them: {obstacle}"),
        None => "but they reach pods on other nodes, because Naru cannot ask that chain without shutting others out".to_owned(),
    };
    let cause = format!("{rule} drops clients of {frontend} ({service}) on {interface}, {effect}");
    let finding = Finding::new(FindingId::FilterBypassed, &rule.chain, cause);
    Some(match obstacle {
        Some(Obstacle::OpenOnlyAtNode) => finding.with_remedy(
            "give the virtual IP the same rules for that port as the node's own address",
        ),
        Some(_) => finding,
        None => {
            let program = if frontend.addr.is_ipv6() {
                "ip6tables"
            } else {
                "iptables"
            };
            let remedy = format!(
                "ban the clients in raw PREROUTING, as with `{program} -t raw -I PREROUTING -s CLIENT -j DROP`"
            );
            finding.with_remedy(extend_remedy_by_kube_proxy(&remedy, options))
        }
    })
}
