//! One watch for each kind, and what they tell as changes of what is [`Kept`].

use std::{convert::identity, sync::Arc, time::Duration};

use futures_util::{
    Stream, StreamExt, future,
    stream::{self, BoxStream, select_all},
};
use k8s_openapi::{
    api::{
        core::v1::{ConfigMap, Node, Secret},
        discovery::v1::EndpointSlice,
    },
    apimachinery::pkg::apis::meta::v1::{ManagedFieldsEntry, Time},
};
use kube::{
    Api, Client, Resource,
    api::ListParams,
    runtime::{
        utils::Backoff,
        watcher::{self, Config, DefaultBackoff, Event},
    },
};
use serde::de::DeserializeOwned;
use tokio::{sync::Notify, time::sleep};

use super::{
    store::Kept,
    table::{NOT_FOUND, Named, Table, is_one_of},
};
use crate::{
    Origin,
    gateway::types::{self, Spec},
    metallb::{self, legacy, password_secret},
    object::{Object, Sourced},
};

/// What a watch told; says whether anything is another now.
pub(super) type Change = Box<dyn FnOnce(&mut Kept) -> bool + Send>;

/// The longest pause before what has failed is tried again.
const LONGEST: Duration = Duration::from_secs(30);
/// The longest pause while the pools' CRD is missing. The controller installs it after the agents
/// have started.
const AWAITING_CRD: Duration = Duration::from_secs(2);
/// After so many seconds a watch ends and is begun anew where it was: sooner than the client takes
/// the silence of an API server for its end.
pub(super) const WATCH: u32 = 25;
/// What another proxy serves is not ours, as kube-proxy has it.
const OURS: &str = "!service.kubernetes.io/service-proxy-name";
/// Slices of headless Services lead nowhere.
const SERVED: &str = "!service.kubernetes.io/service-proxy-name,!service.kubernetes.io/headless";

/// The API server, and word that it answers again: who waits after a failure need not wait any longer.
struct Server {
    client: Client,
    back: Arc<Notify>,
}

/// The changes of all kinds.
pub(super) fn all(client: &Client) -> impl Stream<Item = Change> + Unpin + use<> {
    let server = &Server {
        client: client.clone(),
        back: Arc::default(),
    };
    let every = Config::default().timeout(WATCH);
    let (ours, served) = (every.clone().labels(OURS), every.clone().labels(SERVED));
    let (namespace, name) = (metallb::NAMESPACE, legacy::CONFIG_MAP);
    let legacy = format!("metadata.namespace={namespace},metadata.name={name}");
    let legacy = every.clone().fields(&legacy);
    select_all([
        kind(server, &ours, |it| &mut it.services, identity),
        kind(server, &served, |it| &mut it.slices, EndpointSlice::into),
        kind(server, &every, |it| &mut it.nodes, small),
        kind(server, &every, |it| &mut it.namespaces, identity),
        kind(server, &every, |it| &mut it.pools, identity),
        kind(server, &every, |it| &mut it.advertisements, identity),
        kind(server, &every, |it| &mut it.peers, identity),
        kind(server, &every, |it| &mut it.routes, identity),
        kind(server, &every, |it| &mut it.communities, identity),
        kind(server, &every, |it| &mut it.profiles, identity),
        of(
            server,
            (
                Api::<Secret>::namespaced(client.clone(), metallb::NAMESPACE),
                None,
            ),
            &every
                .clone()
                .fields(&format!("type={}", password_secret::TYPE)),
            |it| &mut it.credentials,
            Secret::into,
        ),
        kind(server, &legacy, |it| &mut it.legacy, ConfigMap::into),
        gateway(server, &every, |it| &mut it.classes),
        gateway(server, &every, |it| &mut it.gateways),
        gateway(server, &every, |it| &mut it.tcp_routes),
        gateway(server, &every, |it| &mut it.udp_routes),
        gateway(server, &every, |it| &mut it.grants),
    ])
}

/// A Node without the names of all images that it has, which are most of it.
fn small(mut node: Node) -> Node {
    if let Some(status) = &mut node.status {
        status.images = None;
        status.node_info = None;
    }
    node
}

/// The changes of one kind. After an error, which a watch that goes on would not take back, all
/// objects are listed anew: after a while, the longer the oftener that fails.
fn kind<K, T>(
    server: &Server,
    config: &Config,
    table: fn(&mut Kept) -> &mut Table<T>,
    read: fn(K) -> T,
) -> BoxStream<'static, Change>
where
    K: Resource<DynamicType = ()> + Clone + std::fmt::Debug + DeserializeOwned + Send + 'static,
    T: Object + Send + Sync + 'static,
{
    of(
        server,
        (Api::all(server.client.clone()), None),
        config,
        table,
        read,
    )
}

/// The same of a part of them.
fn of<K, T>(
    server: &Server,
    versions: (Api<K>, Option<Api<K>>),
    config: &Config,
    table: fn(&mut Kept) -> &mut Table<T>,
    read: fn(K) -> T,
) -> BoxStream<'static, Change>
where
    K: Resource + Clone + std::fmt::Debug + DeserializeOwned + Send + 'static,
    T: Object + Send + Sync + 'static,
{
    let config = config.clone();
    let begin = move || {
        let (api, config) = (stream::once(served(versions.clone())), config.clone());
        api.flat_map(move |api| watcher::watcher(api, config.clone()))
            .boxed()
    };
    let watch = (begin(), DefaultBackoff::default(), false, begin);
    let back = Arc::clone(&server.back);
    stream::unfold(
        watch,
        move |(mut events, mut backoff, mut failed, begin)| {
            let back = Arc::clone(&back);
            async move {
                let told = events.next().await?;
                match &told {
                    // It is the beginning of an attempt.
                    Ok(Event::Init) => {}
                    Ok(_) => {
                        backoff.reset();
                        if std::mem::take(&mut failed) {
                            back.notify_waiters();
                        }
                    }
                    Err(error) => {
                        failed = true;
                        let mut pause = backoff.next().unwrap_or(LONGEST);
                        if T::kind_name() == "IPAddressPool" && is_one_of(error, &[NOT_FOUND]) {
                            pause = pause.min(AWAITING_CRD);
                        }
                        let pause = sleep(pause);
                        let pause = async move {
                            tokio::select! {
                                () = pause => {}
                                () = back.notified() => {}
                            }
                        };
                        // What was told is passed on at once, and the pause comes before the next one.
                        events = stream::once(pause)
                            .filter_map(|()| future::ready(None))
                            .chain(begin())
                            .boxed();
                    }
                }
                Some((told, (events, backoff, failed, begin)))
            }
        },
    )
    .map(move |told| {
        let told = told.map(|event| match event {
            Event::Init => Event::Init,
            Event::InitApply(object) => Event::InitApply(sourced(object, read)),
            Event::InitDone => Event::InitDone,
            Event::Apply(object) => Event::Apply(sourced(object, read)),
            Event::Delete(object) => Event::Delete(sourced(object, read)),
        });
        Box::new(move |kept: &mut Kept| table(kept).take(told)) as Change
    })
    .boxed()
}

/// The changes of a kind of the Gateway API.
fn gateway<S>(
    server: &Server,
    config: &Config,
    table: fn(&mut Kept) -> &mut Table<types::Resource<S>>,
) -> BoxStream<'static, Change>
where
    S: Spec + Clone + Default + std::fmt::Debug + DeserializeOwned + Send + Sync + 'static,
{
    let api = |version| Api::all_with(server.client.clone(), &version);
    of(
        server,
        (api("v1"), S::OLDER.map(api)),
        config,
        table,
        identity,
    )
}

/// Chooses between two versions of a kind, before the watch can report the kind as absent.
async fn served<K>((newest, older): (Api<K>, Option<Api<K>>)) -> Api<K>
where
    K: Clone + std::fmt::Debug + DeserializeOwned,
{
    let Some(older) = older else { return newest };
    match newest.list(&ListParams::default().limit(1)).await {
        Err(kube::Error::Api(status)) if status.code == NOT_FOUND => older,
        // The watch meets any other error again, and reports it.
        _ => newest,
    }
}

/// An object by its name. Who wrote what of it is as much again as the object: only the time counts
/// at which somebody changed last what it asks for.
pub(super) fn sourced<K: Resource, T: Object>(mut object: K, read: fn(K) -> T) -> Named<T> {
    let metadata = object.meta_mut();
    let written = metadata.managed_fields.take();
    metadata.managed_fields = changed(written).map(|time| {
        vec![ManagedFieldsEntry {
            time: Some(time),
            ..ManagedFieldsEntry::default()
        }]
    });
    let (origin, object) = (Origin::Cluster, read(object));
    (object.key(), Arc::new(Sourced { origin, object }))
}

/// When somebody changed last what an object asks for.
fn changed(written: Option<Vec<ManagedFieldsEntry>>) -> Option<Time> {
    let asks = |it: &ManagedFieldsEntry| {
        let fields = it.fields_v1.as_ref().and_then(|it| it.0.as_object());
        it.subresource.is_none()
            && fields.is_some_and(|it| it.contains_key("f:spec") || it.contains_key("f:data"))
    };
    let entries = written.into_iter().flatten().filter(asks);
    entries.filter_map(|it| it.time).max()
}
