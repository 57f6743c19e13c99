//! The instruments that failovers are measured with, held against what is known.

use std::{collections::BTreeSet, fs, thread::sleep, time::Duration};

use naru_lab::{Cluster, Condition, Fate, OwnerChoice, Plan, Ports, Topology};

use crate::scene::{NODE, VIP, cluster_options, wait};

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Agents on three nodes, of which the first claims the address, with two clients.
fn one_owner() -> Cluster {
    let options = cluster_options().owner(OwnerChoice::First);
    let cluster = Cluster::start(Topology::nuc().with_client("far"), &options).unwrap();
    wait("the address is claimed", || {
        cluster.owners(VIP).unwrap() == [NODE]
    });
    cluster
}

/// A plan that looks for this long after the fault, calm or not.
fn for_long(cluster: &Cluster, after: Duration) -> Plan {
    Plan {
        after: (after, after),
        ..Plan::new(cluster)
    }
}

#[test]
fn an_outage_of_known_length_is_measured_right() {
    let cluster = one_owner();
    let plan = Plan {
        held: 10,
        ..for_long(&cluster, ms(4500))
    };
    // Links up, nothing heard: 700 ms, and the time that commands take.
    let seen = plan.observe(&cluster, |cluster| {
        cluster.lab().block(NODE)?;
        sleep(ms(700));
        cluster.lab().unblock(NODE)
    });
    let outcome = seen.unwrap().outcome();
    let gap = outcome.gap.expect("it ends");
    assert!((690..1000).contains(&gap), "{outcome:?}");
    assert!((650..950).contains(&outcome.unowned), "{outcome:?}");
    assert!((40..110).contains(&outcome.lost), "{outcome:?}");
    // It counts from the command on, the gap from the last answer, which may have come later.
    assert!((600..1000).contains(&outcome.lossy), "{outcome:?}");
    assert_eq!((outcome.several, outcome.changes), (0, 0), "{outcome:?}");
    // TCP sends again what was lost.
    assert_eq!(outcome.connections, [(Fate::Alive, 10)].into());
    assert!(outcome.calm);
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn nothing_is_measured_where_nothing_happens() {
    let cluster = one_owner();
    for (ports, count) in [(Ports::Fresh, 5), (Ports::Fixed(4), 4)] {
        let plan = Plan {
            ports,
            ..for_long(&cluster, ms(2500))
        };
        let seen = plan.observe(&cluster, |_| Ok(())).unwrap();
        let outcome = seen.outcome();
        assert_eq!((outcome.lost, outcome.lossy), (0, 0), "{outcome:?}");
        assert_eq!((outcome.unowned, outcome.several), (0, 0), "{outcome:?}");
        assert!(outcome.requests > 150 && outcome.calm, "{outcome:?}");
        let answers = seen.requests.0.iter().map(|it| it.answer.as_ref().unwrap());
        let pods: BTreeSet<_> = answers.map(|(_, pod)| pod).collect();
        assert_eq!(pods.len(), count);
    }
}

#[test]
fn two_owners_at_a_time_are_seen() {
    let cluster = one_owner();
    // Somebody else has the address too.
    let seen = for_long(&cluster, ms(2000)).observe(&cluster, |cluster| {
        let other = cluster.lab().node("nuc03");
        other.ip("address add 192.168.56.11/32 dev eth0")?;
        sleep(ms(500));
        other.ip("address del 192.168.56.11/32 dev eth0")
    });
    let seen = seen.unwrap();
    let outcome = seen.outcome();
    assert!((450..700).contains(&outcome.several), "{outcome:?}");
    assert!((450..800).contains(&outcome.single_after), "{outcome:?}");
    assert!(outcome.changes > 2, "{:?}", seen.near.owners());
}

#[test]
fn a_node_without_power_says_nothing_and_forgets_all() {
    let cluster = one_owner();
    let victim = "nuc02";
    let pins = cluster.agent(victim).unwrap().pin_dir();
    let is_cabled = || cluster.lab().is_cabled(victim).unwrap();
    assert!(pins.exists());
    let plan = for_long(&cluster, ms(2000));
    let holding = Plan {
        held: 10,
        ..plan.clone()
    };
    let seen = holding.observe(&cluster, |it| it.off(victim)).unwrap();
    // No reset, no end: connections to its pods just stop.
    for (connection, fate) in &seen.connections {
        let pod = cluster.lab().pod(&connection.pod);
        let expected = match pod.spec().node == victim {
            true => Fate::PodGone,
            false => Fate::Alive,
        };
        assert_eq!(*fate, expected, "{connection:?}");
        assert_eq!(connection.ended, None, "{connection:?}");
    }
    assert_eq!(seen.outcome().connections[&Fate::PodGone], 4);
    assert_eq!(cluster.condition(victim), Condition::Off);
    assert!(!pins.exists() && !is_cabled());
    let pods = cluster.lab().pods().iter();
    let mut there = pods.filter(|pod| pod.spec().node == victim);
    assert!(there.all(|pod| !pod.is_running()));
    cluster.on(victim).unwrap();
    assert!(pins.exists() && is_cabled());
    assert_eq!(cluster.condition(victim), Condition::Up);
    let seen = plan.observe(&cluster, |_| Ok(())).unwrap();
    assert_eq!(seen.outcome().lost, 0);
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn sides_of_a_split_hear_nothing_of_each_other_and_a_machine_that_hangs_goes_on() {
    let cluster = one_owner();
    let owners = || ["client", "far"].map(|it| cluster.lab().owners(it, VIP, ms(300)).unwrap());
    let (nobody, first) = (Vec::<String>::new(), vec![NODE.to_owned()]);
    cluster.split_off(NODE).unwrap();
    assert_eq!(owners(), [nobody.clone(), first.clone()]);
    // The link stays up, so nobody is told.
    assert!(cluster.lab().is_cabled(NODE).unwrap());
    cluster.unite(NODE).unwrap();
    assert_eq!(owners(), [first.clone(), first.clone()]);

    cluster.freeze(NODE).unwrap();
    assert_eq!(owners(), [nobody.clone(), nobody]);
    let stands_still = || {
        let pid = cluster.agent(NODE).unwrap().pid().unwrap();
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
        stat.contains(") T ")
    };
    assert!(stands_still());
    cluster.thaw(NODE).unwrap();
    wait("it answers again", || {
        owners() == [first.clone(), first.clone()]
    });
    assert!(!stands_still());
}
