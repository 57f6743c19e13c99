//! Runs one watch per resource kind, and turns the events into changes to the [`ObjectStore`].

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
    apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
    apimachinery::pkg::apis::meta::v1::{ManagedFieldsEntry, Time},
};
use kube::{
    Api, Client, Resource,
    api::{ApiResource, ListParams},
    runtime::{
        utils::Backoff,
        watcher::{self, Config, DefaultBackoff, Event},
    },
};
use serde::de::DeserializeOwned;
use tokio::{sync::Notify, time::sleep};

use super::{
    decode::RawObject,
    kube_error::format_kube_error,
    store::ObjectStore,
    table::{DecodedObject, KeyedObject, NOT_FOUND, ObjectTable, has_status_code},
};
use crate::{
    SourceLocation,
    gateway::types::{self, ResourceSpec},
    metallb::{self, legacy, password_secret},
    object::{KubeObject, ObjectKey, WithOrigin},
};

/// A closure that applies one watch event to the store and returns whether anything changed.
pub(super) type StoreChange = Box<dyn FnOnce(&mut ObjectStore) -> bool + Send>;

type RawEvent = watcher::Result<Event<RawObject>>;

/// The newest API version of a kind, and an older one that the server may have instead.
type ApiVersions = (Api<RawObject>, Option<Api<RawObject>>);

/// Maximum backoff before a failed watch is retried.
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Maximum backoff while the IPAddressPool CRD is missing. The controller installs it after the
/// agents have started.
const MISSING_CRD_BACKOFF: Duration = Duration::from_secs(2);
/// Seconds after which a watch ends and resumes from its last resource version. Must be shorter
/// than the client's read timeout.
pub(super) const WATCH_TIMEOUT_SECS: u32 = 25;
/// Label selector that excludes Services handled by another service proxy, as kube-proxy does.
pub const SERVICE_SELECTOR: &str = "!service.kubernetes.io/service-proxy-name";
/// Label selector that excludes the EndpointSlices of other proxies and of headless Services.
const SLICE_SELECTOR: &str =
    "!service.kubernetes.io/service-proxy-name,!service.kubernetes.io/headless";

/// The API client shared by all watches, and a signal that ends their backoff once any watch
/// recovers.
struct WatchContext {
    client: Client,
    any_watch_recovered: Arc<Notify>,
}

/// Starts the watches of all kinds and merges their changes into one stream.
pub(super) fn watch_all_kinds(client: &Client) -> impl Stream<Item = StoreChange> + Unpin + use<> {
    let context = &WatchContext {
        client: client.clone(),
        any_watch_recovered: Arc::default(),
    };
    let unfiltered = Config::default().timeout(WATCH_TIMEOUT_SECS);
    let (services, slices) = (
        unfiltered.clone().labels(SERVICE_SELECTOR),
        unfiltered.clone().labels(SLICE_SELECTOR),
    );
    let (namespace, name) = (metallb::NAMESPACE, legacy::CONFIG_MAP_NAME);
    let legacy = format!("metadata.namespace={namespace},metadata.name={name}");
    let legacy = unfiltered.clone().fields(&legacy);
    select_all([
        watch_cluster_wide(context, &services, |store| &mut store.services, identity),
        watch_cluster_wide(
            context,
            &slices,
            |store| &mut store.endpoint_slices,
            EndpointSlice::into,
        ),
        watch_cluster_wide(
            context,
            &unfiltered,
            |store| &mut store.nodes,
            remove_unused_node_status_fields,
        ),
        watch_cluster_wide(
            context,
            &unfiltered,
            |store| &mut store.namespaces,
            identity,
        ),
        watch_cluster_wide(context, &unfiltered, |store| &mut store.pools, identity),
        watch_cluster_wide(
            context,
            &unfiltered,
            |store| &mut store.l2_advertisements,
            identity,
        ),
        watch_cluster_wide(context, &unfiltered, |store| &mut store.bgp_peers, identity),
        watch_cluster_wide(
            context,
            &unfiltered,
            |store| &mut store.bgp_advertisements,
            identity,
        ),
        watch_cluster_wide(
            context,
            &unfiltered,
            |store| &mut store.communities,
            identity,
        ),
        watch_cluster_wide(
            context,
            &unfiltered,
            |store| &mut store.bfd_profiles,
            identity,
        ),
        watch_kind(
            context,
            (
                Api::namespaced_with(
                    client.clone(),
                    metallb::NAMESPACE,
                    &ApiResource::erase::<Secret>(&()),
                ),
                None,
            ),
            &unfiltered
                .clone()
                .fields(&format!("type={}", password_secret::SECRET_TYPE)),
            |store| &mut store.bgp_password_secrets,
            Secret::into,
        ),
        watch_cluster_wide(
            context,
            &legacy,
            |store| &mut store.legacy_metallb_configs,
            ConfigMap::into,
        ),
        watch_gateway_api_kind(context, &unfiltered, |store| &mut store.gateway_classes),
        watch_gateway_api_kind(context, &unfiltered, |store| &mut store.gateways),
        watch_gateway_api_kind(context, &unfiltered, |store| &mut store.tcp_routes),
        watch_gateway_api_kind(context, &unfiltered, |store| &mut store.udp_routes),
        watch_gateway_api_kind(context, &unfiltered, |store| &mut store.reference_grants),
    ])
}

/// Removes the image list and system info from a Node to save memory. The image list is most of the
/// object.
fn remove_unused_node_status_fields(mut node: Node) -> Node {
    if let Some(status) = &mut node.status {
        status.images = None;
        status.node_info = None;
    }
    node
}

/// Watches one resource kind in all namespaces.
fn watch_cluster_wide<K, T>(
    context: &WatchContext,
    config: &Config,
    table: fn(&mut ObjectStore) -> &mut ObjectTable<T>,
    convert: fn(K) -> T,
) -> BoxStream<'static, StoreChange>
where
    K: Resource<DynamicType = ()> + DeserializeOwned + 'static,
    T: KubeObject + Send + Sync + 'static,
{
    watch_kind(
        context,
        (
            Api::all_with(context.client.clone(), &ApiResource::erase::<K>(&())),
            None,
        ),
        config,
        table,
        convert,
    )
}

/// Watches the objects of one kind, and returns their changes to `table`.
fn watch_kind<K, T>(
    context: &WatchContext,
    versions: ApiVersions,
    config: &Config,
    table: fn(&mut ObjectStore) -> &mut ObjectTable<T>,
    convert: fn(K) -> T,
) -> BoxStream<'static, StoreChange>
where
    K: Resource + DeserializeOwned + 'static,
    T: KubeObject + Send + Sync + 'static,
{
    let is_crd_expected = T::kind_name() == "IPAddressPool";
    let definition = find_metallb_definition(versions.0.resource_url());
    let events = watch_with_backoff(context, versions, config, is_crd_expected);
    detect_vanished_objects(&context.client, definition, events)
        .map(move |(result, vanished)| {
            if let Some(key) = vanished {
                return Box::new(move |store: &mut ObjectStore| table(store).mark_vanished(key))
                    as StoreChange;
            }
            let result = result.map(|event| match event {
                Event::Init => Event::Init,
                Event::InitApply(object) => Event::InitApply(to_decoded_object(object, convert)),
                Event::InitDone => Event::InitDone,
                Event::Apply(object) => Event::Apply(to_decoded_object(object, convert)),
                Event::Delete(object) => Event::Delete(to_decoded_object(object, convert)),
            });
            Box::new(move |store: &mut ObjectStore| table(store).apply_decoded_event(result))
                as StoreChange
        })
        .boxed()
}

/// Returns the name of the CustomResourceDefinition for the path of a list, if the kind is one of MetalLB's.
fn find_metallb_definition(path: &str) -> Option<String> {
    let (_, plural) = path.strip_prefix("/apis/metallb.io/")?.rsplit_once('/')?;
    Some(format!("{plural}.metallb.io"))
}

/// Pairs each of the `events` with the key of its object, if that was deleted together with its `definition`.
///
/// The event is that of any deletion. But the API server marks a definition as deleted before it deletes the objects.
fn detect_vanished_objects(
    client: &Client,
    definition: Option<String>,
    events: BoxStream<'static, RawEvent>,
) -> BoxStream<'static, (RawEvent, Option<ObjectKey>)> {
    let Some(definition) = definition else {
        return events.map(|event| (event, None)).boxed();
    };
    let resource = ApiResource::erase::<CustomResourceDefinition>(&());
    let api = Api::<RawObject>::all_with(client.clone(), &resource);
    let detect = move |event: RawEvent| {
        let (api, definition) = (api.clone(), definition.clone());
        async move {
            let Ok(Event::Delete(object)) = &event else {
                return (event, None);
            };
            let key = ObjectKey::from_metadata(&object.metadata);
            let has_vanished = match api.get(&definition).await {
                Ok(definition) => definition.is_being_deleted(),
                Err(kube::Error::Api(status)) if status.code == NOT_FOUND => true,
                Err(error) => {
                    tracing::warn!(
                        "cannot read the CustomResourceDefinition {definition}, so {key} counts as deleted on \
                         purpose: {}; if the right is missing, apply the roles of deploy/",
                        format_kube_error(&error)
                    );
                    false
                }
            };
            (event, has_vanished.then_some(key))
        }
    };
    events.then(detect).boxed()
}

/// Watches the objects of one API and returns their events. After an error, lists all objects
/// again with exponential backoff, because a resumed watch would not clear the error.
fn watch_with_backoff(
    context: &WatchContext,
    versions: ApiVersions,
    config: &Config,
    is_crd_expected: bool,
) -> BoxStream<'static, RawEvent> {
    let config = config.clone();
    let start_watch = move || {
        let (api, config) = (
            stream::once(select_api_version(versions.clone())),
            config.clone(),
        );
        api.flat_map(move |api| watcher::watcher(api, config.clone()))
            .boxed()
    };
    let watch = (start_watch(), DefaultBackoff::default(), false, start_watch);
    let recovered = Arc::clone(&context.any_watch_recovered);
    stream::unfold(
        watch,
        move |(mut events, mut backoff, mut failed, start_watch)| {
            let recovered = Arc::clone(&recovered);
            async move {
                let result = events.next().await?;
                match &result {
                    // `Init` only marks the start of an attempt, so it does not reset the backoff.
                    Ok(Event::Init) => {}
                    Ok(_) => {
                        backoff.reset();
                        if std::mem::take(&mut failed) {
                            recovered.notify_waiters();
                        }
                    }
                    Err(error) => {
                        failed = true;
                        let mut pause = backoff.next().unwrap_or(MAX_BACKOFF);
                        if is_crd_expected && has_status_code(error, &[NOT_FOUND]) {
                            pause = pause.min(MISSING_CRD_BACKOFF);
                        }
                        let pause = sleep(pause);
                        let pause = async move {
                            tokio::select! {
                                () = pause => {}
                                () = recovered.notified() => {}
                            }
                        };
                        // Deliver the error immediately, and wait for the backoff before the next
                        // event.
                        events = stream::once(pause)
                            .filter_map(|()| future::ready(None))
                            .chain(start_watch())
                            .boxed();
                    }
                }
                Some((result, (events, backoff, failed, start_watch)))
            }
        },
    )
    .boxed()
}

/// Watches one Gateway API kind, in version `v1` or in the older version that the CRD serves.
fn watch_gateway_api_kind<S>(
    context: &WatchContext,
    config: &Config,
    table: fn(&mut ObjectStore) -> &mut ObjectTable<types::GatewayApiObject<S>>,
) -> BoxStream<'static, StoreChange>
where
    S: ResourceSpec + Clone + Default + std::fmt::Debug + DeserializeOwned + Send + Sync + 'static,
{
    let api = |version| {
        let resource = ApiResource::erase::<types::GatewayApiObject<S>>(&version);
        Api::all_with(context.client.clone(), &resource)
    };
    watch_kind(
        context,
        (api("v1"), S::FALLBACK_VERSION.map(api)),
        config,
        table,
        identity,
    )
}

/// Returns `older` if the server does not serve the `newest` API version, so that the watch does not
/// report the kind as missing. Returns `newest` otherwise.
async fn select_api_version((newest, older): ApiVersions) -> Api<RawObject> {
    let Some(older) = older else { return newest };
    match newest.list(&ListParams::default().limit(1)).await {
        Err(kube::Error::Api(status)) if status.code == NOT_FOUND => older,
        // The watch will get any other error again and report it.
        _ => newest,
    }
}

/// Applies `convert` to an object from the API server, and pairs the result with its namespace and name.
/// For an object that could not be decoded, returns its namespace and name with the error message.
pub(super) fn to_decoded_object<K: Resource + DeserializeOwned, T: KubeObject>(
    raw: RawObject,
    convert: fn(K) -> T,
) -> DecodedObject<T> {
    let object = raw.decode().map(|object| to_keyed_object(object, convert));
    object.map_err(|error| {
        // The API server omits the namespace only for cluster-scoped kinds.
        let key = ObjectKey {
            namespace: raw.metadata.namespace.unwrap_or_default(),
            name: raw.metadata.name.unwrap_or_default(),
        };
        (key, error)
    })
}

/// Applies `convert` to an object from the API server, and pairs the result with its namespace and name.
/// Reduces `managedFields`, which is as large as the rest of the object, to the time of the last spec
/// change.
pub(super) fn to_keyed_object<K: Resource, T: KubeObject>(
    mut object: K,
    convert: fn(K) -> T,
) -> KeyedObject<T> {
    let metadata = object.meta_mut();
    let managed_fields = metadata.managed_fields.take();
    metadata.managed_fields = last_spec_change_time(managed_fields).map(|time| {
        vec![ManagedFieldsEntry {
            time: Some(time),
            ..ManagedFieldsEntry::default()
        }]
    });
    let (origin, object) = (SourceLocation::Cluster, convert(object));
    (object.key(), Arc::new(WithOrigin { origin, object }))
}

/// Returns the time of the last change to `spec` or `data`, according to `managedFields`.
fn last_spec_change_time(managed_fields: Option<Vec<ManagedFieldsEntry>>) -> Option<Time> {
    let owns_spec = |entry: &ManagedFieldsEntry| {
        let fields = entry
            .fields_v1
            .as_ref()
            .and_then(|fields| fields.0.as_object());
        entry.subresource.is_none()
            && fields.is_some_and(|fields| {
                fields.contains_key("f:spec") || fields.contains_key("f:data")
            })
    };
    let entries = managed_fields.into_iter().flatten().filter(owns_spec);
    entries.filter_map(|entry| entry.time).max()
}
