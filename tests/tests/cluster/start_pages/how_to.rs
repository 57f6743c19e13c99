//! Runs the commands of the how-to pages on the clusters of the start pages, while a client sends requests.

use std::{path::Path, time::Duration};

use naru_lab::{Lab, LoadOptions};
use naru_tests::start_page::{find_code_block, find_inline_code};

use super::run_script;
use crate::harness::{stop_and_report_load, wait_until};

/// The configuration of MetalLB 0.12, and a Service that has its only address.
const CREATE_OLD_POOL: &str = "
kubectl -n metallb-system create configmap config \
    --from-literal=config='address-pools: [{name: old, protocol: layer2, addresses: [192.168.56.20/32]}]'
kubectl expose deployment web --name=old --type=LoadBalancer --port=80 --load-balancer-ip=192.168.56.20";

/// A user who has followed a start page, and reaches its Service at `url`.
pub(super) struct Reader<'a> {
    pub(super) lab: &'a Lab,
    pub(super) kubeconfig: &'a Path,
    pub(super) url: &'a str,
}

impl Reader<'_> {
    /// Installs Naru with the commands of the manual that have `words`, and waits for the Service.
    pub(super) fn install_naru(&self, words: &str) {
        self.run(find_code_block(
            include_str!("../../../../docs/install.md"),
            words,
        ));
        wait_until("the Service answers", || {
            self.lab.client().get(self.url).is_ok()
        });
        self.run("kubectl -n naru-system rollout status daemonset naru-agent --timeout=200s");
    }

    pub(super) fn upgrade_with_helm(&self) {
        let page = include_str!("../../../../docs/upgrading.md");
        let upgrade = find_inline_code(page, "helm upgrade naru");
        // The lab's registry serves the same image under each tag.
        let script = format!(
            "{upgrade} --set image.tag=next
             kubectl -n naru-system rollout status daemonset naru-agent --timeout=200s
             kubectl -n naru-system get pods -l app=naru-agent -o yaml | grep registry.lan/naru:next"
        );
        self.run_under_traffic("upgrade", self.url, &script);
    }

    pub(super) fn convert_metallb_config_map(&self) {
        self.run(CREATE_OLD_POOL);
        let page = include_str!("../../../../docs/metallb.md");
        let script = format!(
            "{}
             sleep 3
             kubectl get service old | grep 192.168.56.20
             kubectl get ipaddresspools --all-namespaces | grep old",
            find_code_block(page, "naru convert")
        );
        self.run_under_traffic("conversion", "http://192.168.56.20/", &script);
    }

    /// Removes Naru with the page's command for `tool`, and checks that the address leaves the LAN.
    pub(super) fn remove_naru(&self, tool: &str) {
        let page = include_str!("../../../../docs/install.md");
        let mut commands = find_code_block(page, "helm uninstall").lines();
        self.run(commands.find(|line| line.starts_with(tool)).unwrap());
        wait_until("Naru's pods are gone", || {
            self.run("kubectl -n naru-system get pods -o name")
                .is_empty()
        });
        self.run("ip neigh flush all");
        assert!(self.lab.client().get(self.url).is_err());
        self.run("kubectl -n naru-system get ipaddresspool naru");
    }

    fn run_under_traffic(&self, name: &str, url: &str, script: &str) {
        let client = self.lab.client();
        wait_until("the Service answers", || client.get(url).is_ok());
        let options = LoadOptions {
            connections: 2,
            max_duration: Duration::from_secs(300),
            ..LoadOptions::default()
        };
        let load = client.start_load(url, options);
        self.run(script);
        let requests = stop_and_report_load(name, load);
        assert_eq!(requests.failed, 0, "{:?}", requests.failures);
    }

    fn run(&self, script: &str) -> String {
        let script = format!("set -e\n{script}");
        run_script(self.lab, self.kubeconfig, &script).unwrap()
    }
}
