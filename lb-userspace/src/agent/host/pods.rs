//! The host's ends of pods' cables: where packets may go past the stack.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use lb_node::{datapath::Datapath, net::Network};

use super::links::Links;

/// Who attaches a program beside Naru's tells nobody, so that is looked for.
const OFTEN: Duration = Duration::from_secs(10);

/// As of the last look.
#[derive(Default)]
pub(crate) struct Pods {
    /// By interface: why its packets go through the stack, if they do.
    pub(crate) ends: BTreeMap<String, Option<&'static str>>,
    looked: Option<Instant>,
}

impl Pods {
    pub(crate) fn are_due(&self) -> bool {
        self.looked.is_none_or(|looked| looked.elapsed() >= OFTEN)
    }

    /// Attaches to the cables of pods that are there, but where others count on seeing all packets.
    pub(crate) async fn follow(
        &mut self,
        links: &Links,
        network: &Network,
        datapath: &mut Datapath,
    ) {
        self.looked = Some(Instant::now());
        match look(links, network, datapath).await {
            Ok(ends) => self.ends = ends,
            // Of an interface that has gone meanwhile the kernel tells.
            Err(error) => tracing::debug!("packets past the stack: {error}"),
        }
    }
}

async fn look(
    links: &Links,
    network: &Network,
    datapath: &mut Datapath,
) -> anyhow::Result<BTreeMap<String, Option<&'static str>>> {
    let attached = links.attached();
    let pods = links.all.values();
    let pods = pods.filter(|it| it.to_pod && it.up && !attached.contains(&it.index));
    let pods: Vec<_> = pods.collect();
    let filtered = match pods.is_empty() {
        true => BTreeSet::new(),
        false => network.filtered().await?,
    };
    let mut ends = BTreeMap::new();
    let mut free = BTreeMap::new();
    for link in pods {
        let reason = if datapath.ignores_others() {
            None
        } else if link.queue {
            Some("a queue limits its rate")
        } else if filtered.contains(&link.index) {
            Some("filters of TC are there")
        } else {
            None
        };
        if reason.is_none() {
            free.insert(link.index, link.name.clone());
        }
        ends.insert(link.name.clone(), reason);
    }
    for index in datapath.attach_pods(&free)? {
        if let Some(name) = free.get(&index) {
            ends.insert(name.clone(), Some("other programs are there"));
        }
    }
    Ok(ends)
}
