//! Records when EndpointSlices first report each pod as ready, which is the earliest time a load
//! balancer can know.

use std::{collections::BTreeMap, time::Instant};

use futures_util::StreamExt;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::{
    Api,
    runtime::{WatchStreamExt, watcher},
};

use super::{KubeCluster, client};
use crate::{background::BackgroundTask, error::Result};

/// The time at which an EndpointSlice first reported each pod as ready, by pod name.
pub type PodReadyTimes = BTreeMap<String, Instant>;

impl KubeCluster {
    /// Starts watching all EndpointSlices in the background, and records when each pod first
    /// becomes ready.
    pub fn watch_pod_readiness(&self) -> BackgroundTask<PodReadyTimes> {
        let config = self.control_plane.kubeconfig_path();
        let namespace = self.lab.netns(&self.lab.topology().nodes[0].name);
        BackgroundTask::spawn(namespace, PodReadyTimes::new(), move |shared| {
            let record_ready_pods = |slice: EndpointSlice| {
                let now = Instant::now();
                let endpoints = slice.endpoints.into_iter().flatten();
                let pods = endpoints.filter_map(|endpoint| {
                    let is_ready = endpoint.conditions?.ready?;
                    is_ready.then_some(endpoint.target_ref?.name?)
                });
                for pod in pods {
                    shared.lock_results().entry(pod).or_insert(now);
                }
            };
            client::block_on(async {
                let api = Api::all(client::from_kubeconfig(&config).await?);
                let config = watcher::Config::default().timeout(20);
                let slices = watcher(api, config).default_backoff().applied_objects();
                // Ignore errors, because the watcher retries with backoff.
                let watch =
                    slices.for_each(async |slice| slice.into_iter().for_each(record_ready_pods));
                tokio::select! {
                    () = watch => {}
                    () = shared.wait_for_stop() => {}
                }
                Result::Ok(())
            })?
        })
    }
}
