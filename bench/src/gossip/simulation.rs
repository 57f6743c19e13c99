//! Runs the membership code of many agents in one thread, over loopback sockets and on a simulated
//! clock that skips the time in which all members wait.

use std::{
    cell::RefCell,
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    rc::Rc,
    time::Duration,
};

use anyhow::{Result, ensure};
use lb_gossip::{
    DEFAULT_PORT, GossipKey, GossipKeys, MAX_MEMBERS, Membership, MembershipError, Options,
};
use lb_group::member::{MemberState, MembershipView};
use nix::time::{ClockId, clock_gettime};
use tokio::{
    task::{JoinHandle, LocalSet, spawn_local},
    time::{Instant, sleep},
};

/// The Ethernet, IPv4 and UDP headers of a datagram.
const DATAGRAM_OVERHEAD: u64 = 42;
/// The payload of a full IPv4 fragment, and the headers of each further one.
const FRAGMENT_LEN: u64 = 1480;
const FRAGMENT_OVERHEAD: u64 = 34;
/// Interval at which the simulated agents acknowledge their views.
const AGENT_INTERVAL: Duration = Duration::from_millis(200);
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);

/// The costs of an idle simulated group, and its reaction to a failure.
pub(super) struct SimulatedGroup {
    /// The traffic of each member that owns nothing.
    pub(super) kb_per_second: Vec<f64>,
    /// The mean over all members.
    pub(super) cpu_ms_per_second: f64,
    /// The time from the end of an agent that owns nothing until no member lists it.
    pub(super) detection_time: Duration,
}

struct SimulatedMember {
    name: String,
    membership: Membership,
    gossip_task: JoinHandle<Result<(), MembershipError>>,
}

/// Simulates `node_count` members, of which the first `owner_count` are each watched by a successor.
pub(super) fn simulate_group(
    node_count: usize,
    owner_count: usize,
    duration: Duration,
) -> Result<SimulatedGroup> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().start_paused(true).build()?;
    let state_dir = tempfile::tempdir()?;
    LocalSet::new().block_on(&runtime, async {
        let members = start_members(node_count, owner_count, state_dir.path())?;
        let members = Rc::new(RefCell::new(members));
        spawn_local(acknowledge_views(Rc::clone(&members)));
        let is_complete = |view: &MembershipView| {
            let ready = view.members.values();
            ready
                .filter(|member| !member.state.vip_election_state.starting)
                .count()
                == node_count
        };
        wait_for_all_views(&members, Duration::from_secs(1), is_complete).await?;
        sleep(super::SETTLE_TIME).await;

        let read_traffic = || {
            members
                .borrow()
                .iter()
                .map(count_bytes_on_the_wire)
                .collect()
        };
        let (traffic_before, cpu_before): (Vec<u64>, _) = (read_traffic(), read_cpu_time()?);
        sleep(duration).await;
        let (traffic_after, cpu_time) = (read_traffic(), read_cpu_time()? - cpu_before);
        let traffic = traffic_before
            .into_iter()
            .zip(traffic_after)
            .skip(owner_count);
        let seconds = duration.as_secs_f64();

        let failed = members.borrow_mut().remove(node_count / 2);
        failed.gossip_task.abort();
        let has_noticed = |view: &MembershipView| {
            view.members.len() == node_count - 1 && view.failed_members.contains(&failed.name)
        };
        Ok(SimulatedGroup {
            kb_per_second: traffic
                .map(|(before, after)| (after - before) as f64 / 1e3 / seconds)
                .collect(),
            cpu_ms_per_second: cpu_time.as_secs_f64() * 1e3 / seconds / node_count as f64,
            detection_time: wait_for_all_views(&members, Duration::from_millis(50), has_noticed)
                .await?,
        })
    })
}

/// Starts members that all know each other's addresses, as in a cluster. Their names have a random
/// part, which does not compress.
fn start_members(
    count: usize,
    owner_count: usize,
    state_dir: &Path,
) -> Result<Vec<SimulatedMember>> {
    let mut random = fastrand::Rng::with_seed(1);
    let names: Vec<_> = (0..count)
        .map(|_| format!("worker-{:06x}", random.u32(..1 << 24)))
        .collect();
    let first_address = Ipv4Addr::new(127, 78, 0, 1).to_bits();
    let address_of = |index: usize| {
        SocketAddr::from((
            Ipv4Addr::from_bits(first_address + index as u32),
            DEFAULT_PORT,
        ))
    };
    let seeds: BTreeSet<_> = (0..count).map(address_of).collect();
    let start_member = |(index, name): (usize, &String)| {
        let options = Options {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            node_name: name.clone(),
            gossip_address: address_of(index),
            keys: GossipKeys {
                primary: GossipKey::new(b"the key of the simulation"),
                verification_only_key: None,
            },
            heartbeat_interval: Duration::from_millis(50),
            max_members: MAX_MEMBERS,
            rejoin_hold_down: Duration::ZERO,
            state_dir: state_dir.join(name),
        };
        let (membership, gossip) = Membership::new_handle_and_gossip_task(options, || {})?;
        membership.publish_state(MemberState::default());
        membership.update_setting(|settings| &mut settings.seeds, seeds.clone());
        let watched = index
            .checked_sub(owner_count)
            .filter(|owner| *owner < owner_count);
        let watched = watched
            .map(|owner| names[owner].clone())
            .into_iter()
            .collect();
        membership.update_setting(|settings| &mut settings.vip_owners_to_ping, watched);
        Ok(SimulatedMember {
            name: name.clone(),
            membership,
            gossip_task: spawn_local(gossip),
        })
    };
    names.iter().enumerate().map(start_member).collect()
}

/// Plays the agents' part, which is to acknowledge the views.
async fn acknowledge_views(members: Rc<RefCell<Vec<SimulatedMember>>>) {
    loop {
        sleep(AGENT_INTERVAL).await;
        for SimulatedMember { membership, .. } in members.borrow().iter() {
            membership.acknowledge_view(membership.view_sequence());
        }
    }
}

/// Waits until `condition` holds for the view of every member, and returns the simulated time taken.
async fn wait_for_all_views(
    members: &RefCell<Vec<SimulatedMember>>,
    poll_interval: Duration,
    condition: impl Fn(&MembershipView) -> bool,
) -> Result<Duration> {
    let start = Instant::now();
    while !members
        .borrow()
        .iter()
        .all(|member| condition(&member.membership.current_view()))
    {
        ensure!(
            start.elapsed() < CONVERGENCE_TIMEOUT,
            "the simulated members do not agree"
        );
        sleep(poll_interval).await;
    }
    Ok(start.elapsed())
}

fn count_bytes_on_the_wire(member: &SimulatedMember) -> u64 {
    let counters = member.membership.gossip_counters();
    let fragment_headers = counters.sent_bytes() / FRAGMENT_LEN * FRAGMENT_OVERHEAD;
    counters.sent_bytes() + counters.sent_messages() * DATAGRAM_OVERHEAD + fragment_headers
}

fn read_cpu_time() -> Result<Duration> {
    Ok(clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID)?.into())
}
