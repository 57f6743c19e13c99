//! Simulates mistakes with the pools, their undoing, and restarts of the controller in between.

use k8s_openapi::jiff::SignedDuration;
use proptest::{prelude::*, test_runner::RngSeed};

use super::*;

const V6_RANGE: &str = "2001:db8::1-2001:db8::8";

/// A change of the one pool, whose right addresses are 192.0.2.10 to 192.0.2.17 and [`V6_RANGE`].
#[derive(Clone, Debug)]
enum Mistake {
    DeletesPool,
    /// The IPv4 range gets this start and this length.
    ChangesRange(u8, u8),
    DropsIpv6,
    /// The pool admits only the Services with this label, and a second pool has two addresses for the others.
    AdmitsOnly(u8),
}

struct Cluster {
    services: Vec<Service>,
    pools: Vec<Value>,
    ledger: AllocationLedger,
    now: Timestamp,
}

fn build_pool(first: u8, length: u8, has_ipv6: bool) -> Value {
    let mut pool = pool_json(&format!("192.0.2.{first}-192.0.2.{}", first + length - 1));
    pool["spec"]["addresses"]
        .as_array_mut()
        .unwrap()
        .extend(has_ipv6.then(|| json!(V6_RANGE)));
    pool
}

fn build_right_pools() -> Vec<Value> {
    vec![build_pool(10, 8, true)]
}

impl Mistake {
    fn build_pools(&self) -> Vec<Value> {
        match *self {
            Self::DeletesPool => Vec::new(),
            Self::ChangesRange(first, length) => vec![build_pool(first, length, true)],
            Self::DropsIpv6 => vec![build_pool(10, 8, false)],
            Self::AdmitsOnly(label) => {
                let (mut pool, mut other) = (build_pool(10, 8, true), build_pool(100, 2, false));
                pool["spec"]["serviceAllocation"] = json!({ "serviceSelectors": [{ "matchLabels": { "team": label.to_string() } }] });
                other["metadata"]["name"] = json!("other");
                vec![pool, other]
            }
        }
    }
}

impl Cluster {
    /// Creates the Services one by one, so that their addresses are not in the order of their names.
    fn with_services(numbers: &[u8]) -> Self {
        let mut cluster = Self {
            services: Vec::new(),
            pools: build_right_pools(),
            ledger: AllocationLedger::default(),
            now: Timestamp::UNIX_EPOCH,
        };
        for number in numbers {
            cluster
                .services
                .push(build_service(&format!("s{number}"), |json| {
                    json["metadata"]["labels"] = json!({ "team": (number % 2).to_string() });
                    json["spec"]["clusterIP"] = json!(format!("10.96.0.{}", 10 + number));
                    if number % 3 == 0 {
                        json["spec"]["ipFamilies"] = json!(["IPv4", "IPv6"]);
                        json["spec"]["ipFamilyPolicy"] = json!("RequireDualStack");
                    }
                }));
            cluster.reconcile();
        }
        cluster
    }

    /// Runs the controller until it writes nothing.
    fn reconcile(&mut self) {
        for _ in 0..4 {
            let mut desired = desired_state(&self.services, &self.pools);
            add_former_addresses(&mut desired, self.services.iter(), self.now);
            let assignment =
                assign_pool_addresses(&desired, &self.ledger, AllocatorIdentity::Standalone);
            let writes = plan_service_status_writes(self.services.iter(), &assignment, self.now);
            self.ledger = assignment.ledger;
            if writes.is_empty() {
                return;
            }
            for write in writes {
                let service = self
                    .services
                    .iter_mut()
                    .find(|service| service.metadata.name.as_ref() == Some(&write.name));
                let service = service.unwrap();
                *service = apply_patch(service, &write);
            }
        }
        panic!("the controller keeps writing");
    }

    fn set_pools(&mut self, pools: Vec<Value>, restarts_controller: bool) {
        if restarts_controller {
            self.ledger = AllocationLedger::default();
        }
        self.pools = pools;
        self.reconcile();
    }

    fn list_addresses(&self) -> Vec<BTreeSet<String>> {
        let ingresses = self.services.iter().map(kubernetes::load_balancer_ingress);
        ingresses
            .map(|ingress| {
                ingress
                    .iter()
                    .filter_map(|entry| entry.ip.clone())
                    .collect()
            })
            .collect()
    }

    fn count_conditions(&self) -> usize {
        let statuses = self
            .services
            .iter()
            .filter_map(|service| service.status.as_ref());
        statuses
            .flat_map(|status| status.conditions.iter().flatten())
            .count()
    }
}

fn generate_mistake() -> impl Strategy<Value = Mistake> {
    prop_oneof![
        1 => Just(Mistake::DeletesPool),
        4 => (4..24_u8, 1..10_u8).prop_map(|(first, length)| Mistake::ChangesRange(first, length)),
        1 => Just(Mistake::DropsIpv6),
        2 => (0..2_u8).prop_map(Mistake::AdmitsOnly),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_service_has_its_address_back_once_the_mistakes_are_undone(
        numbers in Just(Vec::from_iter(0..6_u8)).prop_shuffle(),
        mistakes in prop::collection::vec((generate_mistake(), any::<bool>()), 1..5),
        restarts_at_end in any::<bool>(),
    ) {
        let mut cluster = Cluster::with_services(&numbers);
        let original = cluster.list_addresses();
        for (mistake, restarts) in mistakes {
            let before = cluster.list_addresses();
            cluster.set_pools(mistake.build_pools(), restarts);
            if cluster.pools.is_empty() {
                prop_assert_eq!(cluster.list_addresses(), before);
            }
        }
        cluster.set_pools(build_right_pools(), restarts_at_end);
        prop_assert_eq!(cluster.list_addresses(), original);
        prop_assert_eq!(cluster.count_conditions(), 0);
    }
}

#[test]
fn after_a_week_a_service_stays_with_its_new_address_but_one_without_any_still_returns() {
    let mut cluster = Cluster::with_services(&[2, 1]);
    let original = cluster.list_addresses();
    cluster.set_pools(vec![build_pool(20, 1, false)], false);
    let renumbered = cluster.list_addresses();
    assert!(renumbered[0].is_empty() && !renumbered[1].is_empty());
    cluster.now += SignedDuration::from_hours(7 * 24);
    cluster.set_pools(vec![build_pool(10, 11, false)], true);
    assert_eq!(
        cluster.list_addresses(),
        [original[0].clone(), renumbered[1].clone()]
    );
    assert_eq!(cluster.count_conditions(), 0);
}
