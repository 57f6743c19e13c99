//! Caches the translation of each Service.
//!
//! A Service's translation depends only on its own objects and on whether pools exist. A cache
//! entry is therefore valid as long as those inputs are unchanged. Objects are compared by pointer.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use lb_model::{DesiredState, LoadBalancerName, ServiceName};

use super::{
    ObjectKey, TranslateOptions, annotations,
    endpoints::SlicesByService,
    exclusive_frontends::ExclusiveFrontendOwners,
    external_ips::ExternalIpOwners,
    input::{CachedServiceTranslation, GatewayObjects, ServiceTranslationInputs},
    service,
};
use crate::{
    Diagnostics, LoadedSource,
    gateway::plan::{Backend, GatewayEvaluation},
    metallb::MetalLbConfig,
};

/// The results of the last translation of Kubernetes objects into the desired state, kept so that
/// unchanged Services are not translated again.
#[derive(Debug, Default)]
pub struct TranslationCache {
    pub(super) translations_by_service: BTreeMap<ObjectKey, CachedServiceTranslation>,
    pub(super) exclusive_frontend_owners: ExclusiveFrontendOwners,
    pub(super) slices_without_service: SlicesByService,
    /// The keys of the `v1` Endpoints objects.
    pub(super) legacy_endpoints_keys: BTreeSet<ObjectKey>,
    pub(super) metallb_config: MetalLbConfig,
    /// The output of the last translation, if it was successful.
    pub(super) last_output: Option<LoadedSource>,
    pub(super) node_diagnostics: Diagnostics,
    /// The objects of the Gateway API as of their last translation.
    pub(super) gateway_objects: GatewayObjects,
    /// The problems and warnings of that translation.
    pub(super) gateway_diagnostics: Diagnostics,
    /// The Gateways and routes that it has accepted or rejected.
    pub gateway_evaluation: Arc<GatewayEvaluation>,
    /// The served Gateway listeners, each with its backends and the diagnostics about their
    /// endpoints.
    pub(super) gateway_listeners: Vec<(ServiceName, Vec<Backend>, Diagnostics)>,
    /// For each accepted Gateway, the backends of all its listeners, and whether the Gateway was refused
    /// for exceeding a size limit, such as the number of endpoints.
    pub(super) backends_and_over_limit_flag_per_gateway: Vec<(Vec<Backend>, bool)>,
    /// For each frontend (IP, port and protocol) on an external IP, the Service that got its traffic in
    /// the last successful translation. That Service keeps the frontend if another one lists the same
    /// external IP.
    pub(super) external_ip_owners: ExternalIpOwners,
}

impl CachedServiceTranslation {
    /// Translates the Service `key`.
    pub(super) fn new(
        key: &ObjectKey,
        input: ServiceTranslationInputs,
        options: &TranslateOptions,
    ) -> Self {
        let mut diagnostics = Diagnostics::default();
        let translated = service::translate_service(key, &input, options, &mut diagnostics);
        Self {
            input,
            translated,
            diagnostics,
        }
    }

    /// Reports the problems and warnings that do not depend on other Services.
    pub(super) fn report_diagnostics(
        &self,
        key: &ObjectKey,
        metallb_config: &MetalLbConfig,
        diagnostics: &mut Diagnostics,
    ) {
        diagnostics.extend_from(&self.diagnostics);
        let service = &self.input.service;
        let has_bgp =
            !metallb_config.bgp_peers.is_empty() && !metallb_config.bgp_advertisements.is_empty();
        if let Some((_, port)) = self.translated.ports.first() {
            annotations::warn_of_unused_maglev_slots(
                service.object.metadata.annotations.as_ref(),
                port,
                has_bgp && self.translated.address_request.is_some(),
                &mut diagnostics.reporter_for(&service.origin, &format!("Service {key}")),
            );
        }
    }

    /// Adds to `desired` the Service's request for addresses, and its refusal if it is too large.
    pub(super) fn add_request_and_refusal(
        &mut self,
        key: &ObjectKey,
        metallb_config: &MetalLbConfig,
        desired: &mut DesiredState,
    ) {
        let name = || LoadBalancerName(key.to_string());
        if let Some(request) = &mut self.translated.address_request {
            let labels = metallb_config.namespace_labels(&key.namespace);
            if request.namespace_labels != labels {
                Arc::make_mut(request).namespace_labels = labels;
            }
            desired.address_requests.insert(name(), Arc::clone(request));
        }
        if let Some(refusal) = &self.translated.size_limit_error {
            desired.refused_services.insert(name(), refusal.clone());
        }
    }
}
