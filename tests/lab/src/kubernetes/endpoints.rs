//! When EndpointSlices say that pods are ready: what a balancer can know soonest.

use std::{collections::BTreeMap, time::Instant};

use futures_util::StreamExt;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::{
    Api,
    runtime::{WatchStreamExt, watcher},
};

use super::{Kube, client};
use crate::{background::Background, error::Result};

/// Since when pods are ready, by their names: as EndpointSlices first said so.
pub type ReadySince = BTreeMap<String, Instant>;

impl Kube {
    /// Follows all EndpointSlices from now on.
    pub fn endpoints(&self) -> Background<ReadySince> {
        let config = self.plane.kubeconfig();
        let namespace = self.lab.node(&self.lab.topology().nodes[0].name);
        Background::run(namespace, ReadySince::new(), move |shared| {
            let note = |slice: EndpointSlice| {
                let now = Instant::now();
                let endpoints = slice.endpoints.into_iter().flatten();
                let pods = endpoints.filter_map(|it| {
                    let is_ready = it.conditions?.ready?;
                    is_ready.then_some(it.target_ref?.name?)
                });
                for pod in pods {
                    shared.lock().entry(pod).or_insert(now);
                }
            };
            client::block_on(async {
                let api = Api::all(client::client(&config).await?);
                let config = watcher::Config::default().timeout(20);
                let slices = watcher(api, config).default_backoff().applied_objects();
                // What goes wrong it tries again by itself.
                let follow = slices.for_each(async |slice| slice.into_iter().for_each(note));
                tokio::select! {
                    () = follow => {}
                    () = shared.stopped() => {}
                }
                Result::Ok(())
            })?
        })
    }
}
