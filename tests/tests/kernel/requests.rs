//! What the client asks, and the turns that the answers must show.

use std::{
    collections::BTreeSet,
    net::{SocketAddr, UdpSocket},
    sync::atomic::{AtomicU16, Ordering},
    time::Duration,
};

use crate::{
    network::{Machine, inside},
    paths::Site,
};

/// Longer than a segment takes to be sent again.
pub(crate) const PATIENCE: Duration = Duration::from_secs(15);

/// So many requests on connections of their own: the servers that answered.
pub(crate) fn by_tcp(machine: &Machine, site: &Site, count: usize) -> Vec<String> {
    inside(&machine.client, || {
        let url = format!("http://{}/", site.vip);
        (0..count)
            .map(|_| naru_lab::http_get(&url, PATIENCE).unwrap().pod)
            .collect()
    })
}

/// So many questions from ports of their own: the servers that answered.
pub(crate) fn by_udp(machine: &Machine, site: &Site, count: usize) -> Vec<String> {
    inside(&machine.client, || {
        (0..count).map(|_| question(site, true)).collect()
    })
}

/// One question, by a socket that is connected or not: who answers, as the site's address.
pub(crate) fn question(site: &Site, connected: bool) -> String {
    // A port that none had before: who asks again by one within half a minute is sent to the same
    // server, out of turn.
    static NEXT: AtomicU16 = AtomicU16::new(20_000);
    let port = NEXT.fetch_add(1, Ordering::Relaxed);
    let socket = UdpSocket::bind(("0.0.0.0", port)).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    let vip = SocketAddr::from((site.vip, 80));
    if connected {
        socket.connect(vip).unwrap();
        assert_eq!(socket.peer_addr().unwrap(), vip);
        socket.send(b"who?").unwrap();
    } else {
        socket.send_to(b"who?", vip).unwrap();
    }
    let mut answer = [0; 64];
    let (length, from) = socket.recv_from(&mut answer).unwrap();
    assert_eq!(from, vip);
    String::from_utf8_lossy(&answer[..length]).into_owned()
}

/// Checks that the servers took turns, each as often as any other.
#[track_caller]
pub(crate) fn in_turn(site: &Site, answers: &[String]) {
    let round: Vec<_> = answers.iter().take(site.servers.len()).collect();
    for (at, answer) in answers.iter().enumerate() {
        assert_eq!(answer, round[at % round.len()], "{answers:?}");
    }
    everyone(site, answers);
}

/// Checks that every server has answered, and nobody else.
#[track_caller]
pub(crate) fn everyone(site: &Site, answers: &[String]) {
    let named: BTreeSet<&str> = answers.iter().map(String::as_str).collect();
    let all = site.servers.map(|(name, _)| name);
    assert_eq!(named, BTreeSet::from(all), "{answers:?}");
}
