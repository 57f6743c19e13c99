//! Runs the BGP session with one peer, and reconnects after each failure.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use futures_util::{Stream, StreamExt, stream};
use ipnet::IpNet;
use lb_model::{BgpPeerConfig, PeerAsn};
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
    RoutesToAdvertise, SessionState,
    bfd::{BfdHopMode, BfdMonitor, BfdPeer, SessionHandle},
    lock_state,
    message::{self, SessionParams},
    neighbour,
    tcp_md5::set_tcp_md5_key,
};

/// Timeout for connecting to the peer, for the OPEN exchange, and for each write.
const IO_TIMEOUT: Duration = Duration::from_secs(10);
/// A duration of about 34 years, used for timers that are disabled.
const NEVER: Duration = Duration::from_secs(1 << 30);

type MessageStream<'a> =
    std::pin::Pin<&'a mut (dyn Stream<Item = anyhow::Result<Option<BgpMessage>>> + Send)>;

/// Keeps a BGP session with the peer running, reconnecting after failures, until `export`, the
/// channel that delivers the routes to advertise, is closed.
pub(super) async fn run_with_reconnect(
    peer: &BgpPeerConfig,
    mut export: watch::Receiver<RoutesToAdvertise>,
    state: &Mutex<SessionState>,
    bfd_monitor: &BfdMonitor,
) {
    loop {
        let result = run_session(peer, &mut export, state, bfd_monitor).await;
        let Err(error) = result else { return };
        let text = format!("{error:#}");
        {
            let mut state = lock_state(state);
            if state.established || state.last_error.as_ref() != Some(&text) {
                tracing::warn!("BGP with {}: {text}", peer.display_address());
            }
            if state.established {
                state.changed_at = Instant::now();
            }
            (state.established, state.advertised_routes, state.last_error) = (false, 0, Some(text));
        }
        tokio::select! {
            () = sleep(peer.connect_retry) => {}
            () = wait_for_shutdown(&mut export) => return,
        }
    }
}

/// Waits until the speaker closes the route channel, which requests a shutdown.
async fn wait_for_shutdown(export: &mut watch::Receiver<RoutesToAdvertise>) {
    while export.changed().await.is_ok() {}
}

/// Connects to the peer and runs one session. Returns `Ok` after a requested shutdown, and an error
/// if the session fails.
async fn run_session(
    peer: &BgpPeerConfig,
    export: &mut watch::Receiver<RoutesToAdvertise>,
    state: &Mutex<SessionState>,
    bfd_monitor: &BfdMonitor,
) -> anyhow::Result<()> {
    if let Some(vrf) = &peer.vrf {
        ensure!(
            export.borrow().local_addresses.is_some(),
            "this node has no VRF {vrf}; add it, or correct the router's vrf"
        );
    }
    let address = tokio::select! {
        address = resolve_peer_address(peer) => address?,
        () = wait_for_shutdown(export) => return Ok(()),
    };
    let stream = tokio::select! {
        stream = timeout(IO_TIMEOUT, connect(peer, address)) => stream.context("no answer")??,
        () = wait_for_shutdown(export) => return Ok(()),
    };
    let local_ip = stream.local_addr()?.ip();
    let router_id = match (peer.router_id, export.borrow().default_router_id, local_ip) {
        (Some(router_id), ..)
        | (None, Some(router_id), _)
        | (None, None, IpAddr::V4(router_id)) => router_id,
        _ => bail!("this node has no IPv4 address to use as its router ID; set spec.routerID"),
    };
    let (reader, writer) = stream.into_split();
    let mut writer = MessageWriter {
        stream: writer,
        state,
    };
    let messages = stream::unfold((reader, state), read_and_count_message);
    tokio::pin!(messages);
    let mut messages: MessageStream<'_> = messages;
    let handshake = timeout(
        IO_TIMEOUT,
        exchange_open_messages(peer, router_id, local_ip, &mut messages, &mut writer),
    );
    let open = tokio::select! {
        open = handshake => open.context("the router does not open the session")??,
        () = wait_for_shutdown(export) => return Ok(()),
    };
    // The negotiated hold time is the smaller of the two. Zero disables the hold timer and
    // keepalives.
    let hold_time = peer.hold_time.as_secs().min(open.hold_time().into());
    let hold_time = Duration::from_secs(hold_time);
    let max_keepalive = (hold_time / 3).max(Duration::from_secs(1));
    let keepalive_interval = peer
        .keepalive
        .map_or(max_keepalive, |interval| interval.min(max_keepalive));
    let mut keepalive_timer = interval(if hold_time.is_zero() {
        NEVER
    } else {
        keepalive_interval
    });
    let hold_timeout = if hold_time.is_zero() {
        NEVER
    } else {
        hold_time
    };
    let mut bfd_session = start_bfd_session(peer, address.ip(), local_ip, bfd_monitor, state)?;
    let mut last_received = tokio::time::Instant::now();
    let mut advertised = BTreeMap::new();
    let mut previous_params: Option<SessionParams> = None;
    {
        let mut state = lock_state(state);
        (state.established, state.changed_at, state.last_error) = (true, Instant::now(), None);
    }
    tracing::info!("BGP with {} is established", peer.display_address());
    loop {
        let (desired, params) = {
            let export = export.borrow_and_update();
            let params = negotiate_session_params(peer, &open, local_ip, &export);
            let has_next_hop = |net: &IpNet| params.next_hop(net).is_some();
            let desired = export.routes.iter().filter(|(net, _)| has_next_hop(net));
            let desired = desired.map(|(net, attributes)| (*net, attributes.clone()));
            (desired.collect::<BTreeMap<_, _>>(), params)
        };
        if let Some(previous_params) = &previous_params {
            // Forget the routes whose next hop has changed, so that they are advertised again.
            advertised.retain(|net, _| {
                let next_hop = params.next_hop(net);
                next_hop.is_none() || next_hop == previous_params.next_hop(net)
            });
        }
        for update in message::build_updates(&advertised, &desired, &params)? {
            writer.send(&update).await?;
        }
        advertised = desired;
        lock_state(state).advertised_routes = advertised.len();
        if previous_params.is_none() {
            for end_of_rib in message::build_end_of_rib(&params)? {
                writer.send(&end_of_rib).await?;
            }
        }
        previous_params = Some(params);
        loop {
            tokio::select! {
                changed = export.changed() => match changed {
                    Ok(()) => break,
                    Err(_) => return close_session(peer, &mut writer).await,
                },
                message = messages.next() => {
                    last_received = tokio::time::Instant::now();
                    match message.context("the router closed the connection")?? {
                        Some(BgpMessage::Notification(notification)) => bail!("{}", describe_notification(&notification)),
                        // The peer requests all routes again (RFC 2918).
                        Some(BgpMessage::RouteRefresh(_)) => {
                            for update in message::build_updates(&BTreeMap::new(), &advertised, &params)? {
                                writer.send(&update).await?;
                            }
                        }
                        _ => {}
                    }
                }
                () = wait_for_bfd_failure(&mut bfd_session) => bail!("the BFD session with the router went down"),
                _ = keepalive_timer.tick() => writer.send(&BgpMessage::KeepAlive).await?,
                () = sleep_until(last_received + hold_timeout) => {
                    bail!("the hold timer expired: no message from the router for {hold_timeout:?}");
                }
            }
        }
    }
}

async fn read_and_count_message<R: AsyncRead + Unpin>(
    (mut reader, state): (R, &Mutex<SessionState>),
) -> Option<(
    anyhow::Result<Option<BgpMessage>>,
    (R, &Mutex<SessionState>),
)> {
    let message = message::read_message(&mut reader).await;
    if let Ok(message) = &message {
        lock_state(state)
            .message_counts
            .received
            .count_message(message.as_ref());
    }
    Some((message, (reader, state)))
}

/// The write half of a session's TCP connection, which counts the messages it sends.
struct MessageWriter<'a> {
    stream: OwnedWriteHalf,
    state: &'a Mutex<SessionState>,
}

impl MessageWriter<'_> {
    async fn send(&mut self, message: &BgpMessage) -> anyhow::Result<()> {
        let bytes = message::encode_message(message)?;
        let sent = timeout(IO_TIMEOUT, self.stream.write_all(&bytes));
        sent.await.context("sending to the router timed out")??;
        lock_state(self.state)
            .message_counts
            .sent
            .count_message(Some(message));
        Ok(())
    }
}

/// Starts a BFD session with the peer, if BFD is configured for it.
fn start_bfd_session(
    peer: &BgpPeerConfig,
    address: IpAddr,
    local_ip: IpAddr,
    bfd_monitor: &BfdMonitor,
    state: &Mutex<SessionState>,
) -> anyhow::Result<Option<SessionHandle>> {
    let hop_mode = match peer.multihop {
        true => BfdHopMode::Multihop,
        false => BfdHopMode::SingleHop,
    };
    let bfd_peer = BfdPeer {
        device: peer.bind_device().cloned(),
        ip: address,
    };
    let bfd_session = peer.bfd.map(|profile| {
        let status = Arc::clone(&lock_state(state).bfd_status);
        let bfd_session = bfd_monitor.start_session(bfd_peer, local_ip, hop_mode, profile, &status);
        bfd_session.context("BFD")
    });
    bfd_session.transpose()
}

async fn wait_for_bfd_failure(bfd_session: &mut Option<SessionHandle>) {
    match bfd_session {
        Some(bfd_session) => bfd_session.wait_for_failure().await,
        None => std::future::pending().await,
    }
}

/// Returns the peer's socket address. The address of an unnumbered peer is discovered on its
/// interface.
async fn resolve_peer_address(peer: &BgpPeerConfig) -> anyhow::Result<SocketAddr> {
    let port = peer.address.port();
    match &peer.interface {
        Some(interface) => Ok((neighbour::discover_router(interface).await?, port).into()),
        None => Ok(peer.address),
    }
}

async fn connect(peer: &BgpPeerConfig, address: SocketAddr) -> anyhow::Result<TcpStream> {
    let socket = match address.is_ipv4() {
        true => TcpSocket::new_v4(),
        false => TcpSocket::new_v6(),
    }?;
    if let Some(device) = peer.bind_device() {
        let bound = socket.bind_device(Some(device.as_bytes()));
        bound.with_context(|| format!("cannot bind to the device {device}"))?;
    }
    if let Some(source) = peer.source_address {
        let bound = socket.bind(SocketAddr::new(source, 0));
        bound.with_context(|| format!("cannot bind to the source address {source}"))?;
    }
    if let Some(password) = &peer.password {
        set_tcp_md5_key(&socket, address.ip(), password.expose())
            .context("setting the TCP MD5 password")?;
    }
    if !peer.multihop
        && peer.asn != PeerAsn::Internal
        && peer.asn != PeerAsn::Number(peer.local_asn)
    {
        let socket = SockRef::from(&socket);
        match address.is_ipv4() {
            true => socket.set_ttl_v4(1),
            false => socket.set_unicast_hops_v6(1),
        }?;
    }
    Ok(socket.connect(address).await?)
}

/// Exchanges OPEN and KEEPALIVE messages and checks the peer's AS number. Returns the peer's OPEN
/// message.
async fn exchange_open_messages(
    peer: &BgpPeerConfig,
    router_id: Ipv4Addr,
    local_ip: IpAddr,
    messages: &mut MessageStream<'_>,
    writer: &mut MessageWriter<'_>,
) -> anyhow::Result<BgpOpenMessage> {
    writer
        .send(&message::build_open(peer, router_id, local_ip.is_ipv6()))
        .await?;
    let open = match messages
        .next()
        .await
        .context("the router sent no OPEN message")??
    {
        Some(BgpMessage::Open(open)) => open,
        Some(BgpMessage::Notification(notification)) => {
            bail!("{}", describe_notification(&notification))
        }
        _ => bail!("the router does not begin with an OPEN message"),
    };
    let asn = open.my_asn4();
    let expected = match peer.asn {
        PeerAsn::Number(number) => asn == number,
        PeerAsn::Internal => asn == peer.local_asn,
        PeerAsn::External => asn != peer.local_asn,
    };
    if !expected {
        let value = Box::new([]);
        let bad_peer_as =
            BgpNotificationMessage::OpenMessageError(OpenMessageError::BadPeerAs { value });
        writer.send(&BgpMessage::Notification(bad_peer_as)).await?;
        bail!("the router is in autonomous system {asn}; correct the BGPPeer");
    }
    writer.send(&BgpMessage::KeepAlive).await?;
    match messages
        .next()
        .await
        .context("the router sent no KEEPALIVE message")??
    {
        Some(BgpMessage::KeepAlive) => Ok(open),
        Some(BgpMessage::Notification(notification)) => {
            bail!("{}", describe_notification(&notification))
        }
        _ => bail!("the router does not confirm the session"),
    }
}

fn negotiate_session_params(
    peer: &BgpPeerConfig,
    open: &BgpOpenMessage,
    local_ip: IpAddr,
    export: &RoutesToAdvertise,
) -> SessionParams {
    use netgauze_bgp_pkt::capabilities::BgpCapability as Capability;
    use netgauze_iana::address_family::AddressType;

    let capabilities = open.capabilities();
    let supports_family = |address_type: AddressType| {
        let mut families = capabilities
            .iter()
            .filter_map(|capability| match capability {
                Capability::MultiProtocolExtensions(family) => Some(family.address_type()),
                _ => None,
            });
        families.any(|family| family == address_type)
    };
    let lacks_multiprotocol = !capabilities
        .iter()
        .any(|capability| matches!(capability, Capability::MultiProtocolExtensions(_)));
    let supports_extended_next_hop = capabilities
        .iter()
        .any(|capability| matches!(capability, Capability::ExtendedNextHopEncoding(_)));
    let next_hop = |ipv6: bool| {
        let is_session_family = local_ip.is_ipv6() == ipv6;
        let local_addresses = || export.local_addresses.iter().flatten();
        let interface = local_addresses().find(|(_, ip)| *ip == local_ip);
        let interface = interface.map(|(index, _)| *index);
        let other_family_address = || {
            let mut addresses = local_addresses();
            addresses.find(|(index, ip)| {
                ip.is_ipv6() == ipv6 && interface.is_none_or(|ifindex| ifindex == *index)
            })
        };
        match is_session_family {
            true => Some(local_ip),
            false if peer.advertise_only_session_family => None,
            // An unnumbered link may have no IPv4 address, so use the IPv6 address as the next hop
            // (RFC 8950).
            false if peer.interface.is_some() => supports_extended_next_hop.then_some(local_ip),
            false => other_family_address().map(|(_, ip)| *ip),
        }
    };
    SessionParams {
        is_ibgp: open.my_asn4() == peer.local_asn,
        local_asn: peer.local_asn,
        four_octet_asn: capabilities
            .iter()
            .any(|capability| matches!(capability, Capability::FourOctetAs(_))),
        next_hop_by_family: [
            // A peer without the multiprotocol capability supports only IPv4 unicast.
            next_hop(false)
                .filter(|_| lacks_multiprotocol || supports_family(AddressType::Ipv4Unicast)),
            next_hop(true).filter(|_| supports_family(AddressType::Ipv6Unicast)),
        ],
    }
}

/// Shuts the session down. Sends a Cease NOTIFICATION unless graceful restart is enabled, because a
/// NOTIFICATION makes the peer drop the routes.
async fn close_session(peer: &BgpPeerConfig, writer: &mut MessageWriter<'_>) -> anyhow::Result<()> {
    if !peer.graceful_restart {
        let value = Box::new([]);
        let cease =
            BgpNotificationMessage::CeaseError(CeaseError::AdministrativeShutdown { value });
        writer.send(&BgpMessage::Notification(cease)).await?;
    }
    Ok(writer.stream.shutdown().await?)
}

/// Formats a received NOTIFICATION as an error message.
fn describe_notification(notification: &BgpNotificationMessage) -> String {
    let text = format!("{notification:?}");
    let error_names = text.split(['{', '[']).next().unwrap_or_default();
    let error_names = error_names.replace(['(', ')'], " ");
    format!("the router ended the session: {}", error_names.trim())
}
