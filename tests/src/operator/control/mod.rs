//! Runs a sequence in two LANs at once: with Naru, and with keepalived and HAProxy. Things also happen to the servers.
//!
//! The peers judge: Naru must serve the clients that they serve, and keep the connections that they keep. The
//! files are translated as `docs/keepalived.md` says.

mod naru;
pub mod peers;
mod site;

use std::{collections::BTreeSet, path::Path, thread};

use fastrand::Rng;

use self::site::{Outcome, Site};
use super::{Intent, Sequence, Step, files::PORTS};

/// The number of clients that Naru may lose beyond the peers: those of one second, which is the interval of the
/// health checks. The checks of the two LANs are not in phase.
const TOLERANCE: usize = site::CLIENTS_PER_SECOND;
/// The number of clients that Naru may lose beyond the peers while a service's only server is away.
/// HAProxy holds a client for three more attempts, a second apart.
const TOLERANCE_WITHOUT_SERVER: usize = TOLERANCE + 3 * site::CLIENTS_PER_SECOND;
const STEPS_PER_SERVER_EVENT: usize = 4;

#[derive(Clone, Copy, Debug)]
enum ServerEvent {
    Restart,
    Stop,
    Hang,
    /// The server gets another address, which the operator then writes into the files.
    NewAddress,
    PulledCable,
}

#[derive(Debug)]
enum Action<'a> {
    Operator(&'a Step),
    Server(usize, ServerEvent),
}

/// Runs the sequence of `seed` with the agent `program` and with the peers.
///
/// # Errors
///
/// Returns each step in which Naru has done worse.
pub fn compare_sequence(seed: u64, program: &Path) -> Result<(), String> {
    let (sequence, mut rng) = (Sequence::generate(seed), Rng::with_seed(!seed));
    let mut intent = Intent::new(&sequence.first_config);
    let mut with_naru = Site::start(naru::Agents::new(program), &intent);
    let mut with_peers = Site::start(peers::Peers::default(), &intent);
    let mut violations = Vec::new();
    let mut compare = |action: Action<'_>, before: &Intent, after: &Intent| {
        let is_served =
            |port: &u16| before.must_any_owner_serve(*port) && after.must_any_owner_serve(*port);
        let ports = Vec::from_iter(PORTS.into_iter().filter(is_served));
        let (naru, peers) = thread::scope(|scope| {
            let peers = scope.spawn(|| with_peers.observe_action(&action, after, &ports));
            (
                with_naru.observe_action(&action, after, &ports),
                peers.join().unwrap(),
            )
        });
        let line = format!("seed {seed}, {action:?}: Naru {naru:?}, the peers {peers:?}");
        println!("{line}");
        if is_naru_worse(&action, before, &naru, &peers) {
            violations.push(line);
        }
    };
    for (index, step) in sequence.steps.iter().enumerate() {
        if index % STEPS_PER_SERVER_EVENT == 0
            && let Some(server) = rng.choice(intent.list_servers_in_use())
        {
            use ServerEvent::*;
            let event = rng
                .choice([Restart, Stop, Hang, NewAddress, PulledCable])
                .unwrap();
            if matches!(event, NewAddress) {
                // The edit of the files also corrects their typos.
                intent
                    .members
                    .iter_mut()
                    .for_each(|member| member.has_typo = false);
            }
            compare(Action::Server(server, event), &intent, &intent);
        }
        let before = intent.clone();
        intent.apply(step);
        compare(Action::Operator(step), &before, &intent);
    }
    match violations.is_empty() {
        true => Ok(()),
        false => Err(format!(
            "{}\nin {sequence:?}\n{}",
            violations.join("\n"),
            with_naru.balancer.read_logs()
        )),
    }
}

fn is_naru_worse(action: &Action<'_>, intent: &Intent, naru: &Outcome, peers: &Outcome) -> bool {
    let tolerance = match action {
        Action::Server(..) if intent.list_servers_in_use().len() == 1 => TOLERANCE_WITHOUT_SERVER,
        _ => TOLERANCE,
    };
    let mut servers = naru.are_connections_kept.iter();
    naru.lost_clients > peers.lost_clients + tolerance
        || servers.any(|(server, are_kept)| {
            !are_kept && peers.are_connections_kept.get(server) == Some(&true)
        })
}

impl Intent {
    /// Returns the servers that get new clients from the host with the highest priority.
    fn list_servers_in_use(&self) -> BTreeSet<usize> {
        let owner = self.members.iter().find(|member| !member.is_in_maintenance);
        let servers = owner.into_iter().flat_map(|owner| {
            let servers = owner.config.weight_by_server.iter();
            servers
                .filter(|(server, weight)| **weight > 0 && !owner.drained_servers.contains(server))
        });
        servers.map(|(server, _)| *server).collect()
    }
}
