//! Keeps the links between two notifications, so that a new pod does not make the agent read the veths of all others.

use std::collections::BTreeMap;

use super::{ChangedLinks, Link, NetlinkClient, error::Result};

/// The number of links above which one dump costs less than a query for each.
const MAX_SINGLE_QUERIES: usize = 32;

/// The links of this network namespace, and those of them that may have changed since they were read.
#[derive(Debug)]
pub struct LinkCache {
    links: BTreeMap<u32, Link>,
    changed: ChangedLinks,
}

impl Default for LinkCache {
    fn default() -> Self {
        Self {
            links: BTreeMap::new(),
            changed: ChangedLinks::All,
        }
    }
}

impl LinkCache {
    /// Records the links that a subscription has reported.
    pub fn invalidate(&mut self, changed: ChangedLinks) {
        self.changed |= changed;
    }

    /// Returns all links, by interface index.
    ///
    /// Only the veths of running pods come from the cache. Other links can change without a notification, as when
    /// a veth's peer moves to another namespace, or a card gets an XDP link.
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not answer.
    pub async fn read(&mut self, netlink: &NetlinkClient) -> Result<&BTreeMap<u32, Link>> {
        let links = self.links.values();
        let others = links.filter(|link| !(link.is_veth_to_other_netns && link.carrier));
        self.changed |= ChangedLinks::Listed(others.map(|link| link.index).collect());
        match &self.changed {
            ChangedLinks::Listed(indices) if indices.len() <= MAX_SINGLE_QUERIES => {
                for &index in indices {
                    match netlink.link(index).await? {
                        Some(link) => self.links.insert(index, link),
                        None => self.links.remove(&index),
                    };
                }
            }
            _ => self.links = netlink.links().await?,
        }
        self.changed = ChangedLinks::default();
        Ok(&self.links)
    }
}
