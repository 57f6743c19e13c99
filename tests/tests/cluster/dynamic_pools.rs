//! The pools of `docs/changing-addresses.md`, behind a home router.

use naru_lab::{IpFamilies, Kube, KubeOptions, Topology};
use naru_tests::Dnsmasq;

use crate::harness::{field, kill_leader, kubectl, options, wait};

const SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: LoadBalancer, ipFamilyPolicy: RequireDualStack, selector: {app: web}, ports: [{port: 80}]}
";

#[test]
fn the_status_of_a_service_follows_prefix_and_lease() {
    let options = KubeOptions {
        topology: Topology::nuc_without_pods().with_ip_families(IpFamilies::DualStack),
        controllers: 2,
        ..options()
    };
    let kube = Kube::start(options).unwrap();
    let router = Dnsmasq::start(kube.lab(), "192.168.56.50,192.168.56.50");
    router.renumber(1);
    let page = include_str!("../../../docs/changing-addresses.md");
    let pool = page.split("```").find_map(|it| it.strip_prefix("yaml"));
    kube.apply(pool.unwrap()).unwrap();
    kubectl(&kube, "create deployment web --image=nginx --port=80");
    kube.apply(SERVICE).unwrap();
    let answers = |host: &str| {
        let url = format!("http://{host}/");
        wait(&url, || kube.lab().client().get(&url).is_ok());
    };
    let has = |v4: &str, v6: &str| {
        let expected = format!("{v4} {v6}");
        wait(&expected, || {
            field(&kube, "service web", ".status.loadBalancer.ingress[*].ip") == expected
        });
        answers(v4);
        answers(&format!("[{v6}]"));
    };
    has("192.168.56.50", "2001:db8:1::100");

    kill_leader(&kube);
    router.renumber(2);
    has("192.168.56.50", "2001:db8:2::100");
    answers("[2001:db8:1::100]");

    drop(router);
    let router = Dnsmasq::start(kube.lab(), "192.168.56.60,192.168.56.60");
    has("192.168.56.60", "2001:db8:2::100");
    assert!(router.lease("home-default-web").is_some());
    kubectl(&kube, "delete service web");
    wait("it is released", || {
        router.lease("home-default-web").is_none()
    });
}
