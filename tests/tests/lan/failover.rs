//! Nodes that elect the owner of an address, and what clients see when something happens
//! to it. A few runs each; `cargo xtask bench failover` makes many.

use std::{collections::BTreeSet, net::Ipv4Addr, thread::sleep, time::Duration};

use naru_lab::{
    Algorithm, Burners, Cluster, Endpoint, Fate, Fault, Plan, Seen, ServiceSpec, Topology, UPLINK,
    tutorial_services,
};

use crate::scene::{VIP, cluster_options, json, rows, wait, wait_for};

/// The worst that a failover may cost, in ms.
const WORST: u64 = 1500;

/// Three nodes, whose pods answer clients themselves: by Maglev, so that all nodes agree.
fn nodes() -> Cluster {
    let services = tutorial_services();
    let services = services.map(|it| it.by(Algorithm::Maglev).annotated("naru.dev/mode", "dsr"));
    let options = cluster_options().services(services);
    Cluster::start(Topology::nuc().with_client("far"), &options).unwrap()
}

/// The one owner, once it has stayed that for a while.
pub fn owner(cluster: &Cluster) -> String {
    let mut last = Vec::new();
    let mut times = 0;
    wait("one node owns the address", || {
        let owners = cluster.owners(VIP).unwrap();
        times = if owners == last { times + 1 } else { 0 };
        last = owners;
        last.len() == 1 && times >= 5
    });
    last.remove(0)
}

/// Names of all nodes but one.
fn others(cluster: &Cluster, but: &str) -> Vec<String> {
    let nodes = cluster.lab().topology().nodes.iter();
    let others = nodes.filter(|it| it.name != but);
    others.map(|it| it.name.clone()).collect()
}

/// The nodes whose pods answered requests that were made since then.
fn answering(cluster: &Cluster, seen: &Seen, since: Duration) -> BTreeSet<String> {
    let requests = seen.requests.0.iter().filter(|it| it.sent >= since);
    let pods = requests.filter_map(|it| Some(&it.answer.as_ref()?.1));
    let node = |pod: &String| cluster.lab().pod(pod).spec().node.clone();
    pods.map(node).collect()
}

/// What is seen of a fault of the owner, and of its end.
fn both(cluster: &Cluster, plan: &Plan, fault: Fault, owner: &str) -> [Seen; 2] {
    let first = plan.observe(cluster, |it| fault.begin(it, owner)).unwrap();
    let second = plan.observe(cluster, |it| fault.end(it, owner)).unwrap();
    [first, second]
}

#[test]
fn another_node_takes_over_from_one_without_power() {
    let cluster = nodes();
    let owner = owner(&cluster);
    let plan = Plan::new(&cluster).holding(40);
    let [off, on] = both(&cluster, &plan, Fault::NodeOff, &owner);
    let outcome = off.outcome();
    assert!(outcome.calm, "{outcome:?}");
    assert!(outcome.gap.is_some_and(|gap| gap <= WORST), "{outcome:?}");
    // Its pods take no new flows either.
    assert!(outcome.lossy <= WORST, "{outcome:?}");
    assert_eq!(outcome.several, 0, "{outcome:?}");
    let since = off.fault + Duration::from_millis(WORST);
    assert!(!answering(&cluster, &off, since).contains(&owner));
    // What is elsewhere, and still leads there, goes on.
    assert!(outcome.connections[&Fate::Alive] > 0, "{outcome:?}");
    assert!(outcome.connections[&Fate::PodGone] > 0, "{outcome:?}");
    let unexplained = outcome.connections.get(&Fate::Unexplained);
    assert_eq!(unexplained, None, "{outcome:?}");
    nothing_lost(&on, 40);
}

#[test]
fn a_planned_stop_loses_nothing() {
    stop_and_start(&nodes());
}

/// In mode nat, by round robin: only the node where a connection began knows its backend.
#[test]
fn a_planned_stop_loses_nothing_that_one_node_alone_knows() {
    let options = cluster_options().services(tutorial_services());
    stop_and_start(&Cluster::start(Topology::nuc(), &options).unwrap());
}

fn stop_and_start(cluster: &Cluster) {
    let plan = Plan::new(cluster).holding(20);
    for seen in both(cluster, &plan, Fault::AgentStopped, &owner(cluster)) {
        nothing_lost(&seen, 20);
    }
}

/// A cable that was pulled and is plugged in again, and nodes that come and go as planned.
#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn what_ends_well_breaks_nothing() {
    let cluster = nodes();
    let plan = Plan::new(&cluster).holding(20);
    let cut = both(&cluster, &plan, Fault::CableCut, &owner(&cluster));
    let outcome = cut[0].outcome();
    let quick = outcome.lossy <= WORST && outcome.several == 0;
    assert!(quick, "{outcome:?}");
    assert_eq!(outcome.connections.get(&Fate::Unexplained), None);
    assert_eq!(cut[1].outcome().several, 0);
    nothing_lost(&cut[1], 20);
    let first = owner(&cluster);
    cluster.leave(&first).unwrap();
    assert_ne!(owner(&cluster), first);
    let [added, removed] = both(&cluster, &plan, Fault::NodeAdded, &first);
    nothing_lost(&added, 20);
    assert!(added.near.since(added.fault).contains(&*first));
    let outcome = removed.outcome();
    assert!(outcome.calm && outcome.lost == 0, "{outcome:?}");
    let kinds: Vec<_> = outcome.connections.keys().copied().collect();
    assert_eq!(kinds, [Fate::Alive, Fate::PodGone], "{outcome:?}");
}

/// With --no-preempt; and a node that came back takes only what nobody else can.
#[test]
fn an_address_stays_where_it_is_where_nodes_do_not_preempt() {
    let options =
        cluster_options()
            .services(tutorial_services())
            .args(["--no-preempt", "--hold-down", "20"]);
    let cluster = Cluster::start(Topology::nuc(), &options).unwrap();
    let first = owner(&cluster);
    let is = |node: &str, state: &str| {
        let status = json(cluster.agent(node).unwrap(), "status");
        status["gossip"]["members"][node]["state"] == state
    };
    // So are those who have just been started.
    let minute = Duration::from_secs(60);
    wait_for(minute, "nobody is held down", || {
        cluster.agents().all(|agent| is(agent.node(), "ready"))
    });
    assert_eq!(owner(&cluster), first);
    let plan = Plan::new(&cluster);
    let [off, on] = both(&cluster, &plan, Fault::NodeOff, &first);
    assert_eq!(off.outcome().changes, 1);
    let second = owner(&cluster);
    assert_eq!((on.outcome().changes, on.outcome().lost), (0, 0));
    assert!(is(&first, "held down"));
    cluster.off(&second).unwrap();
    let third = owner(&cluster);
    assert!(is(&first, "held down"));
    assert_ne!(third, first, "the other one was there all the time");
    // Better one that came back a moment ago than nobody.
    cluster.off(&third).unwrap();
    assert_eq!(owner(&cluster), first);
}

/// It said goodbye, so nobody is alarmed; but nobody answers ARP there any more, either.
#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn a_node_that_is_switched_off_after_its_agent_takes_no_new_flows() {
    let cluster = nodes();
    let owner = owner(&cluster);
    let other = &others(&cluster, &owner)[0];
    cluster.agent(other).unwrap().stop().unwrap();
    // Its kernel goes on.
    let plan = Plan::new(&cluster);
    let idle = || plan.observe(&cluster, |_| Ok(())).unwrap();
    let is_asked = |seen: &Seen| answering(&cluster, seen, Duration::ZERO).contains(other);
    let seen = idle();
    nothing_lost(&seen, 0);
    assert!(is_asked(&seen));
    cluster.off(other).unwrap();
    let agent = cluster.agent(&owner).unwrap();
    wait("its backends take nothing", || {
        let backends = json(agent, "backends");
        let mut there = rows(&backends).iter().filter(|it| it["node"] == **other);
        there.all(|it| it["condition"] == "lost")
    });
    nothing_lost(&idle(), 0);
    cluster.on(other).unwrap();
    wait("its pods take flows again", || is_asked(&idle()));
}

/// Every request was answered, and each of so many connections goes on.
#[track_caller]
fn nothing_lost(seen: &Seen, held: usize) {
    let outcome = seen.outcome();
    assert!(outcome.calm && outcome.lost == 0, "{outcome:?}");
    let alive = outcome.connections.get(&Fate::Alive).copied();
    assert_eq!(alive.unwrap_or_default(), held, "{outcome:?}");
    assert!(outcome.connections.len() <= 1, "{outcome:?}");
}

#[test]
fn an_agent_that_hangs_does_not_go_on_answering() {
    let cluster = nodes();
    let owner = owner(&cluster);
    let plan = Plan::new(&cluster);
    let [paused, resumed] = both(&cluster, &plan, Fault::AgentPaused, &owner);
    let since = paused.fault + Duration::from_millis(WORST);
    assert!(!paused.near.since(since).contains(&*owner));
    let outcome = paused.outcome();
    assert!(outcome.gap.is_some_and(|gap| gap <= WORST), "{outcome:?}");
    assert_eq!(outcome.several, 0, "{outcome:?}");
    let outcome = resumed.outcome();
    assert!(outcome.calm, "{outcome:?}");
    assert!(outcome.single_after <= 2000, "{outcome:?}");
}

#[test]
fn each_side_of_a_split_has_one_owner_and_the_whole_one_again() {
    let cluster = nodes();
    let owner = owner(&cluster);
    let plan = Plan {
        far: Some("far".to_owned()),
        ..Plan::new(&cluster).holding(20)
    };
    let [split, united] = both(&cluster, &plan, Fault::Split, &owner);
    let since = split.fault + Duration::from_millis(WORST);
    let near = split.near.since(since);
    assert!(near.len() == 1 && !near.contains(&*owner), "{near:?}");
    assert_eq!(split.far.as_ref().unwrap().since(since), [&*owner].into());
    assert_eq!(split.outcome().several, 0);
    let outcome = united.outcome();
    assert!(outcome.single_after <= 2000, "{united:?}");
    assert!(outcome.calm && outcome.lost == 0, "{outcome:?}");
    // A known fault: while both still answer, for a tenth of a second, a connection may come to the
    // one that does not know it, and end. docs/failover.md says so.
    let alive = outcome.connections.get(&Fate::Alive).copied();
    assert!(alive.is_some_and(|it| it >= 15), "{outcome:?}");
}

/// The kernel holds gossip for them until ARP gives up, which must not delay gossip for the others.
#[test]
fn nodes_hear_each_other_while_many_others_are_switched_off() {
    let absent = (150..200).map(|n| format!("--join=192.168.56.{n}"));
    let options = cluster_options().services(tutorial_services());
    let cluster = Cluster::start(Topology::nuc(), &options.args(absent)).unwrap();
    // ARP gives up after three seconds.
    sleep(Duration::from_secs(3));
    for agent in cluster.agents() {
        let gossip = &json(agent, "status")["gossip"];
        assert_eq!(gossip["members"].as_object().unwrap().len(), 3, "{gossip}");
        assert!(!agent.log().contains("disappeared"), "{}", agent.log());
    }
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn owners_stay_while_all_cores_are_busy() {
    let cluster = nodes();
    owner(&cluster);
    let time = Duration::from_secs(20);
    let plan = Plan {
        after: (time, time),
        ..Plan::new(&cluster)
    };
    let mut burners = None;
    let seen = plan.observe(&cluster, |_| {
        burners = Some(Burners::start());
        Ok(())
    });
    drop(burners);
    let outcome = seen.unwrap().outcome();
    assert_eq!((outcome.changes, outcome.several), (0, 0), "{outcome:?}");
}

/// How many addresses nodes say that they announce; none while one is busy: with thousands,
/// unoptimised agents that share two cores are for longer than `naru status` waits.
fn announced(cluster: &Cluster, nodes: &[String]) -> usize {
    let status = |node: &String| cluster.agent(node).unwrap().json(&["status"]).ok();
    let all: Option<Vec<_>> = nodes.iter().map(status).collect();
    let all = all.into_iter().flatten();
    all.map(|it| {
        assert!(rows(&it["gossip"]["lost"]).len() < 2, "{}", it["gossip"]);
        rows(&it["announced"]).len()
    })
    .sum()
}

/// What a node sends in a second while nothing happens: frames, and bytes.
fn idle(cluster: &Cluster) -> [u64; 2] {
    const WHILE: u64 = 10;
    let sent = || {
        let show = format!("ip -s -j link show {UPLINK}");
        let text = cluster.lab().node("nuc01").sh(&show).unwrap();
        let links: serde_json::Value = serde_json::from_str(&text).unwrap();
        let sent = &links[0]["stats64"]["tx"];
        ["packets", "bytes"].map(|it| sent[it].as_u64().unwrap())
    };
    let before = sent();
    sleep(Duration::from_secs(WHILE));
    let after = sent();
    [0, 1].map(|it| (after[it] - before[it]) / WHILE)
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn two_thousand_addresses_move_as_quickly_as_one() {
    const MANY: usize = 2000;
    let cluster = nodes();
    let one = idle(&cluster);
    let pods = cluster.lab().topology().pods.iter();
    let pods: Vec<Endpoint> = pods.map(Into::into).collect();
    let all = (0..MANY).map(|n| {
        let address = Ipv4Addr::new(10, 99, (n / 200) as u8, (n % 200) as u8 + 1);
        let service = ServiceSpec::new(&format!("s{n}"), address, 80, 3000);
        format!("{}---\n{}", service.yaml(), service.endpoints_yaml(&pods))
    });
    let all = all.collect::<Vec<_>>().join("---\n");
    cluster.manifests().write("many.yaml", &all).unwrap();
    let all_are = |nodes: &[String]| {
        wait_for(Duration::from_secs(90), "all are announced", || {
            announced(&cluster, nodes) > MANY
        });
    };
    all_are(&others(&cluster, ""));
    // Bursts of announcements last five seconds.
    sleep(Duration::from_secs(6));
    let [frames, bytes] = idle(&cluster);
    println!("idle with {MANY} addresses: {frames} frames, {bytes} bytes/s; with one: {one:?}");
    let first = owner(&cluster);
    let plan = Plan::new(&cluster);
    let off = plan.observe(&cluster, |it| Fault::NodeOff.begin(it, &first));
    let outcome = off.unwrap().outcome();
    assert!(outcome.gap.is_some_and(|gap| gap <= WORST), "{outcome:?}");
    all_are(&others(&cluster, &first));
}
