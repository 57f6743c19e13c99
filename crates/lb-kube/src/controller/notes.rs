//! Keeps what a controller must know after a restart in the ConfigMap `naru-controller`.
//!
//! The ConfigMap is an object of the manifests, so a removal of Naru deletes the notes too.

use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, Client,
    api::{Patch, PatchParams},
};
use lb_source::cluster::format_kube_error;
use serde_json::json;
use tokio::time::sleep;

use crate::errors::{is_forbidden_or_not_found, is_not_found};

/// `deploy/controller-rbac.yaml` refers to the same name.
pub(super) const NAME: &str = "naru-controller";
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// One entry of the ConfigMap.
pub struct Note {
    api: Api<ConfigMap>,
    key: &'static str,
    text: String,
    last_error: Option<String>,
}

impl Note {
    /// Reads the entry `key`, and retries while the API server fails. A missing entry is empty, and so is one that
    /// the controller may not read.
    pub async fn read(client: Client, namespace: &str, key: &'static str) -> Self {
        let mut note = Self {
            api: Api::namespaced(client, namespace),
            key,
            text: String::new(),
            last_error: None,
        };
        loop {
            match note.api.get(NAME).await {
                Ok(map) => {
                    let text = map.data.and_then(|mut data| data.remove(key));
                    note.text = text.unwrap_or_default();
                    return note;
                }
                Err(error) if is_not_found(&error) => return note,
                Err(error) => {
                    note.log_failure("read", &error);
                    if is_forbidden_or_not_found(&error) {
                        return note;
                    }
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the text as last read or written.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Writes `text`, unless the entry has it. Logs a failure, and returns whether another try may help.
    pub async fn write(&mut self, text: String) -> bool {
        if text == self.text {
            return false;
        }
        let map = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": NAME }, "data": { self.key: text },
        });
        // Server-side apply would remove the other entries of the same field manager.
        let params = PatchParams::apply(&format!("{NAME}-{}", self.key)).force();
        let error = self
            .api
            .patch(NAME, &params, &Patch::Apply(map))
            .await
            .err();
        match &error {
            None => (self.text, self.last_error) = (text, None),
            Some(error) => self.log_failure("write", error),
        }
        error.is_some_and(|error| !is_forbidden_or_not_found(&error))
    }

    fn log_failure(&mut self, verb: &str, error: &kube::Error) {
        let message = format!(
            "cannot {verb} `{}` in the ConfigMap {NAME}: {}; if the right is missing, apply \
             deploy/controller-rbac.yaml",
            self.key,
            format_kube_error(error)
        );
        if self.last_error.as_ref() != Some(&message) {
            tracing::warn!("{message}");
        }
        self.last_error = Some(message);
    }
}
