//! What agents have found out on their LANs: addresses that no Service can have, prefixes and leases.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use kube::{Api, Client, api::ListParams};
use lb_model::Learned;
use lb_source::{cluster::causes, metallb::types::ServiceL2Status};
use tokio::time::{Instant, timeout};

use crate::k8s::{
    errors::{is_gone, is_refused},
    status::{self, UNUSABLE},
};

/// How often agents' findings are asked for, and how long an answer may take: pods come and go far more
/// often.
pub(super) const LOOK: Duration = Duration::from_secs(5);

/// What agents say.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Findings {
    /// By node.
    pub(super) unusable: BTreeMap<String, BTreeMap<IpAddr, String>>,
    pub(super) learned: Learned,
}

/// Asks now and then: they change seldom.
pub(super) struct Lan {
    api: Api<ServiceL2Status>,
    pub(super) findings: Findings,
    looked: Option<Instant>,
    failure: Option<String>,
}

impl Lan {
    pub(super) fn new(client: Client) -> Self {
        Self {
            api: Api::default_namespaced(client),
            findings: Findings::default(),
            looked: None,
            failure: None,
        }
    }

    /// Reads what the agents say now. Where that fails, what they said last counts.
    pub(super) async fn look(&mut self) {
        if self.looked.is_some_and(|it| it.elapsed() < LOOK) {
            return;
        }
        self.looked = Some(Instant::now());
        let ours = ListParams::default().labels(UNUSABLE);
        let Ok(listed) = timeout(LOOK, self.api.list(&ours)).await else {
            return;
        };
        let failure = match listed {
            Ok(objects) => {
                let said = || objects.items.iter().map(|it| &it.metadata);
                self.findings = Findings {
                    unusable: said().filter_map(status::unusable).collect(),
                    learned: said().find_map(status::learned).unwrap_or_default(),
                };
                None
            }
            // The kind is not installed.
            Err(error) if is_gone(&error) => None,
            Err(error) if is_refused(&error) => Some(format!(
                "prefixes, leases and addresses of other hosts are unknown: {}; apply \
                 deploy/controller-rbac.yaml",
                causes(&error)
            )),
            Err(error) => Some(format!(
                "prefixes, leases and addresses of other hosts are unknown: {}",
                causes(&error)
            )),
        };
        if let Some(failure) = failure
            .as_ref()
            .filter(|it| self.failure.as_ref() != Some(*it))
        {
            tracing::warn!("{failure}");
        }
        self.failure = failure;
    }
}
