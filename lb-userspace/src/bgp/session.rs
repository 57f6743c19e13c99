//! One session with a router, again and again.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use futures_util::{Stream, StreamExt, stream};
use ipnet::IpNet;
use lb_model::{Asn, Router};
use netgauze_bgp_pkt::{
    BgpMessage,
    notification::{BgpNotificationMessage, CeaseError, OpenMessageError},
    open::BgpOpenMessage,
};
use socket2::SockRef;
use tokio::{
    io::{AsyncRead, AsyncWriteExt},
    net::{TcpSocket, TcpStream, tcp::OwnedWriteHalf},
    sync::watch,
    time::{interval, sleep, sleep_until, timeout},
};

use super::{
    Orders, State,
    bfd::{Detector, Hops, Peer, Watch},
    lock,
    message::{self, Terms},
    neighbour,
    tcp_md5::sign,
};

/// How long a router may take to answer before a session has begun.
const PATIENCE: Duration = Duration::from_secs(10);
/// As good as never.
const NEVER: Duration = Duration::from_secs(1 << 30);

type Messages<'a> =
    std::pin::Pin<&'a mut (dyn Stream<Item = anyhow::Result<Option<BgpMessage>>> + Send)>;

/// Speaks to a router until there are no more orders.
pub(super) async fn run(
    router: &Router,
    mut orders: watch::Receiver<Orders>,
    state: &Mutex<State>,
    detector: &Detector,
) {
    loop {
        let ended = speak(router, &mut orders, state, detector).await;
        let Err(error) = ended else { return };
        let text = format!("{error:#}");
        {
            let mut state = lock(state);
            if state.established || state.error.as_ref() != Some(&text) {
                tracing::warn!("BGP with {}: {text}", router.place());
            }
            if state.established {
                state.since = Instant::now();
            }
            (state.established, state.routes, state.error) = (false, 0, Some(text));
        }
        tokio::select! {
            () = sleep(router.retry) => {}
            () = gone(&mut orders) => return,
        }
    }
}

/// Until nobody gives orders any more.
async fn gone(orders: &mut watch::Receiver<Orders>) {
    while orders.changed().await.is_ok() {}
}

/// Has one session, until there are no more orders.
async fn speak(
    router: &Router,
    orders: &mut watch::Receiver<Orders>,
    state: &Mutex<State>,
    detector: &Detector,
) -> anyhow::Result<()> {
    if let Some(vrf) = &router.vrf {
        ensure!(
            orders.borrow().addresses.is_some(),
            "this node has no VRF {vrf}; add it, or correct the router's vrf"
        );
    }
    let address = tokio::select! {
        address = locate(router) => address?,
        () = gone(orders) => return Ok(()),
    };
    let stream = tokio::select! {
        stream = timeout(PATIENCE, connect(router, address)) => stream.context("no answer")??,
        () = gone(orders) => return Ok(()),
    };
    let local = stream.local_addr()?.ip();
    let id = match (router.id, orders.borrow().id, local) {
        (Some(id), ..) | (None, Some(id), _) | (None, None, IpAddr::V4(id)) => id,
        _ => bail!("this node has no IPv4 address to call itself by; write spec.routerID"),
    };
    let (reading, writing) = stream.into_split();
    let mut writing = Writing { writing, state };
    let messages = stream::unfold((reading, state), next);
    tokio::pin!(messages);
    let mut messages: Messages<'_> = messages;
    let opened = timeout(
        PATIENCE,
        greet(router, id, local, &mut messages, &mut writing),
    );
    let open = tokio::select! {
        open = opened => open.context("the router does not open the session")??,
        () = gone(orders) => return Ok(()),
    };
    // Of either side nothing means for ever.
    let hold = router.hold_time.as_secs().min(open.hold_time().into());
    let hold = Duration::from_secs(hold);
    let third = (hold / 3).max(Duration::from_secs(1));
    let alive = router.keepalive.map_or(third, |it| it.min(third));
    let mut alive = interval(if hold.is_zero() { NEVER } else { alive });
    let patience = if hold.is_zero() { NEVER } else { hold };
    let mut watch = detection(router, address.ip(), local, detector, state)?;
    let mut heard = tokio::time::Instant::now();
    let mut told = BTreeMap::new();
    let mut former: Option<Terms> = None;
    {
        let mut state = lock(state);
        (state.established, state.since, state.error) = (true, Instant::now(), None);
    }
    tracing::info!("BGP with {} is established", router.place());
    loop {
        let (wanted, terms) = {
            let orders = orders.borrow_and_update();
            let terms = terms(router, &open, local, &orders);
            let leads = |net: &IpNet| terms.next_hop(net).is_some();
            let wanted = orders.routes.iter().filter(|(net, _)| leads(net));
            let wanted = wanted.map(|(net, it)| (*net, it.clone()));
            (wanted.collect::<BTreeMap<_, _>>(), terms)
        };
        if let Some(former) = &former {
            // What leads elsewhere now is told anew.
            told.retain(|net, _| {
                let now = terms.next_hop(net);
                now.is_none() || now == former.next_hop(net)
            });
        }
        for update in message::updates(&told, &wanted, &terms)? {
            writing.send(&update).await?;
        }
        told = wanted;
        lock(state).routes = told.len();
        if former.is_none() {
            for end in message::end_of_routes(&terms)? {
                writing.send(&end).await?;
            }
        }
        former = Some(terms);
        loop {
            tokio::select! {
                changed = orders.changed() => match changed {
                    Ok(()) => break,
                    Err(_) => return farewell(router, &mut writing).await,
                },
                message = messages.next() => {
                    heard = tokio::time::Instant::now();
                    match message.context("the router closed the connection")?? {
                        Some(BgpMessage::Notification(why)) => bail!("{}", said(&why)),
                        // It wants to hear everything once more.
                        Some(BgpMessage::RouteRefresh(_)) => {
                            for update in message::updates(&BTreeMap::new(), &told, &terms)? {
                                writing.send(&update).await?;
                            }
                        }
                        _ => {}
                    }
                }
                () = lost(&mut watch) => bail!("BFD hears nothing of the router any more"),
                _ = alive.tick() => writing.send(&BgpMessage::KeepAlive).await?,
                () = sleep_until(heard + patience) => {
                    bail!("the router has been silent for {patience:?}");
                }
            }
        }
    }
}

async fn next<R: AsyncRead + Unpin>(
    (mut reading, state): (R, &Mutex<State>),
) -> Option<(anyhow::Result<Option<BgpMessage>>, (R, &Mutex<State>))> {
    let message = message::read(&mut reading).await;
    if let Ok(message) = &message {
        lock(state).messages.received.count(message.as_ref());
    }
    Some((message, (reading, state)))
}

/// What is said goes by this.
struct Writing<'a> {
    writing: OwnedWriteHalf,
    state: &'a Mutex<State>,
}

impl Writing<'_> {
    async fn send(&mut self, message: &BgpMessage) -> anyhow::Result<()> {
        let bytes = message::bytes(message)?;
        let sent = timeout(PATIENCE, self.writing.write_all(&bytes));
        sent.await.context("the router takes nothing")??;
        lock(self.state).messages.sent.count(Some(message));
        Ok(())
    }
}

/// Looks whether the router is there, where that is wanted.
fn detection(
    router: &Router,
    address: IpAddr,
    local: IpAddr,
    detector: &Detector,
    state: &Mutex<State>,
) -> anyhow::Result<Option<Watch>> {
    let hops = match router.multihop {
        true => Hops::Several,
        false => Hops::One,
    };
    let peer = Peer {
        device: router.device().cloned(),
        ip: address,
    };
    let watch = router.detection.map(|terms| {
        let record = Arc::clone(&lock(state).bfd);
        let watch = detector.watch(peer, local, hops, terms, &record);
        watch.context("BFD")
    });
    watch.transpose()
}

async fn lost(watch: &mut Option<Watch>) {
    match watch {
        Some(watch) => watch.lost().await,
        None => std::future::pending().await,
    }
}

/// Where the router listens.
async fn locate(router: &Router) -> anyhow::Result<SocketAddr> {
    let port = router.address.port();
    match &router.interface {
        Some(interface) => Ok((neighbour::find(interface).await?, port).into()),
        None => Ok(router.address),
    }
}

async fn connect(router: &Router, peer: SocketAddr) -> anyhow::Result<TcpStream> {
    let socket = match peer.is_ipv4() {
        true => TcpSocket::new_v4(),
        false => TcpSocket::new_v6(),
    }?;
    if let Some(device) = router.device() {
        let bound = socket.bind_device(Some(device.as_bytes()));
        bound.with_context(|| format!("this node cannot speak by {device}"))?;
    }
    if let Some(source) = router.source {
        let bound = socket.bind(SocketAddr::new(source, 0));
        bound.with_context(|| format!("this node cannot speak from {source}"))?;
    }
    if let Some(password) = &router.password {
        sign(&socket, peer.ip(), &password.0).context("signing by a password")?;
    }
    if !router.multihop
        && router.asn != Asn::Internal
        && router.asn != Asn::Number(router.local_asn)
    {
        let socket = SockRef::from(&socket);
        match peer.is_ipv4() {
            true => socket.set_ttl_v4(1),
            false => socket.set_unicast_hops_v6(1),
        }?;
    }
    Ok(socket.connect(peer).await?)
}

/// Exchanges what both sides say of themselves.
async fn greet(
    router: &Router,
    id: Ipv4Addr,
    local: IpAddr,
    messages: &mut Messages<'_>,
    writing: &mut Writing<'_>,
) -> anyhow::Result<BgpOpenMessage> {
    writing
        .send(&message::open(router, id, local.is_ipv6()))
        .await?;
    let open = match messages.next().await.context("nothing came")?? {
        Some(BgpMessage::Open(open)) => open,
        Some(BgpMessage::Notification(why)) => bail!("{}", said(&why)),
        _ => bail!("the router does not begin with an OPEN message"),
    };
    let asn = open.my_asn4();
    let expected = match router.asn {
        Asn::Number(number) => asn == number,
        Asn::Internal => asn == router.local_asn,
        Asn::External => asn != router.local_asn,
    };
    if !expected {
        let value = Box::new([]);
        let wrong = BgpNotificationMessage::OpenMessageError(OpenMessageError::BadPeerAs { value });
        writing.send(&BgpMessage::Notification(wrong)).await?;
        bail!("the router is in autonomous system {asn}; correct the BGPPeer");
    }
    writing.send(&BgpMessage::KeepAlive).await?;
    match messages.next().await.context("nothing came")?? {
        Some(BgpMessage::KeepAlive) => Ok(open),
        Some(BgpMessage::Notification(why)) => bail!("{}", said(&why)),
        _ => bail!("the router does not confirm the session"),
    }
}

fn terms(router: &Router, open: &BgpOpenMessage, local: IpAddr, orders: &Orders) -> Terms {
    use netgauze_bgp_pkt::capabilities::BgpCapability as Capability;
    use netgauze_iana::address_family::AddressType;

    let capabilities = open.capabilities();
    let speaks = |wanted: AddressType| {
        let mut families = capabilities.iter().filter_map(|it| match it {
            Capability::MultiProtocolExtensions(family) => Some(family.address_type()),
            _ => None,
        });
        families.any(|it| it == wanted)
    };
    let silent = !capabilities
        .iter()
        .any(|it| matches!(it, Capability::MultiProtocolExtensions(_)));
    let speaks_v4_by_v6 = capabilities
        .iter()
        .any(|it| matches!(it, Capability::ExtendedNextHopEncoding(_)));
    let next_hop = |ipv6: bool| {
        let own = local.is_ipv6() == ipv6;
        let all = || orders.addresses.iter().flatten();
        let interface = all().find(|(_, it)| *it == local);
        let interface = interface.map(|(index, _)| *index);
        let other = || {
            let mut all = all();
            all.find(|(index, it)| it.is_ipv6() == ipv6 && interface.is_none_or(|it| it == *index))
        };
        match own {
            true => Some(local),
            false if router.one_family => None,
            // There may be no IPv4 on the link at all.
            false if router.interface.is_some() => speaks_v4_by_v6.then_some(local),
            false => other().map(|(_, ip)| *ip),
        }
    };
    Terms {
        internal: open.my_asn4() == router.local_asn,
        local_asn: router.local_asn,
        four_octets: capabilities
            .iter()
            .any(|it| matches!(it, Capability::FourOctetAs(_))),
        next_hops: [
            // Who names no family knows IPv4 alone.
            next_hop(false).filter(|_| silent || speaks(AddressType::Ipv4Unicast)),
            next_hop(true).filter(|_| speaks(AddressType::Ipv6Unicast)),
        ],
    }
}

/// Ends a session on purpose. A router that keeps routes over a restart would not do so after a word.
async fn farewell(router: &Router, writing: &mut Writing<'_>) -> anyhow::Result<()> {
    if !router.restarts_gracefully {
        let value = Box::new([]);
        let end = BgpNotificationMessage::CeaseError(CeaseError::AdministrativeShutdown { value });
        writing.send(&BgpMessage::Notification(end)).await?;
    }
    Ok(writing.writing.shutdown().await?)
}

/// Why a router ended a session.
fn said(why: &BgpNotificationMessage) -> String {
    let text = format!("{why:?}");
    let words = text.split(['{', '[']).next().unwrap_or_default();
    let words = words.replace(['(', ')'], " ");
    format!("the router ended the session: {}", words.trim())
}
