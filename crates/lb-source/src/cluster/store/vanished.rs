//! Decides how long vanished objects stay in use: MetalLB's objects that the API server has deleted together
//! with their CustomResourceDefinition. `helm uninstall metallb` does that, and its user does not mean to give
//! up the addresses.

use std::{collections::BTreeSet, net::IpAddr};

use itertools::Itertools;
use kube::Resource;
use lb_model::CauseAndRemedy;

use super::ObjectStore;
use crate::{
    ConfigWarning, SourceLocation,
    cluster::table::{ObjectTable, format_kind_and_name},
    holders::AddressHolder,
    metallb::types::IpAddressPool,
    object::{KubeObject, ObjectKey},
};

/// Evaluates `$work` for each of MetalLB's kinds.
macro_rules! for_each_metallb_table {
    ($store:expr, $table:ident => $work:expr) => {
        for_each_metallb_table!(
            $store, $table => $work,
            pools l2_advertisements bgp_peers bgp_advertisements communities bfd_profiles
        )
    };
    ($store:expr, $table:ident => $work:expr, $($kind:ident)*) => {{
        let ObjectStore { $($kind,)* .. } = $store;
        $({
            let $table = $kind;
            $work;
        })*
    }};
}

impl ObjectStore {
    pub(super) fn let_metallb_objects_outlive_definitions(&mut self) {
        for_each_metallb_table!(self, table => table.outlives_definition = true);
    }

    /// Forgets the vanished objects that would conflict with an existing one: by their name, in any namespace,
    /// or by their addresses.
    pub(super) fn forget_replaced_objects(&mut self) {
        let mut replaced = BTreeSet::new();
        for_each_metallb_table!(&*self, table => replaced.extend(list_replaced_by_name(table)));
        let overlapping = self.pools.list_vanished().filter(|(_, vanished)| {
            let mut ranges = vanished.object.list_ranges();
            ranges.any(|range| self.list_existing_pools().any(|pool| pool.overlaps(&range)))
        });
        replaced.extend(overlapping.map(|(key, _)| format_kind_and_name::<IpAddressPool>(key)));
        self.forget_vanished_objects(&replaced);
    }

    /// Returns the names of the vanished objects that are no longer needed. A pool is needed while one of its
    /// addresses is in use. Any other object is needed for those pools, and for the existing ones until its kind
    /// has objects again.
    pub(in crate::cluster) fn list_needless_objects(&self) -> BTreeSet<String> {
        let mut needless = BTreeSet::new();
        if self.pools.list_vanished().next().is_none() {
            let has_pools = self.list_existing_pools().next().is_some();
            for_each_metallb_table!(self, table => {
                if !has_pools || table.list_existing().next().is_some() {
                    needless.extend(list_vanished_names(table));
                }
            });
            return needless;
        }
        let services = self.services.current_objects();
        let in_use: BTreeSet<IpAddr> = services
            .filter_map(|service| AddressHolder::from_service(&service.object, &self.options))
            .chain(self.list_gateways_with_addresses())
            .flat_map(|holder| holder.addresses)
            .collect();
        let pools = self.pools.list_vanished();
        let unused = pools.filter(|(_, pool)| !in_use.iter().any(|ip| pool.object.contains(*ip)));
        needless.extend(unused.map(|(key, _)| format_kind_and_name::<IpAddressPool>(key)));
        needless
    }

    /// Stops using the vanished objects with these `names`, each written as `Kind namespace/name`.
    pub(in crate::cluster) fn forget_vanished_objects(&mut self, names: &BTreeSet<String>) {
        for name in names {
            for_each_metallb_table!(&mut *self, table => table.forget_vanished(name));
        }
    }

    /// Returns a warning for each kind that has vanished objects.
    pub(super) fn warn_of_vanished_objects(&self) -> Vec<ConfigWarning> {
        let mut warnings = Vec::new();
        for_each_metallb_table!(self, table => warnings.extend(warn_of_vanished_kind(table)));
        warnings
    }

    fn list_existing_pools(&self) -> impl Iterator<Item = &IpAddressPool> {
        let configs = self.legacy_metallb_configs.current_objects();
        (self.pools.list_existing().map(|(_, pool)| &pool.object))
            .chain(configs.flat_map(|config| config.object.list_pools()))
    }
}

fn list_vanished_names<T: KubeObject>(table: &ObjectTable<T>) -> impl Iterator<Item = String> {
    let vanished = table.list_vanished();
    vanished.map(|(key, _)| format_kind_and_name::<T>(key))
}

fn list_replaced_by_name<T: KubeObject>(table: &ObjectTable<T>) -> impl Iterator<Item = String> {
    let is_replaced = |key: &&ObjectKey| {
        let mut existing = table.list_existing();
        existing.any(|(other, _)| other.name == key.name)
    };
    let keys = table.list_vanished().map(|(key, _)| key);
    keys.filter(is_replaced).map(format_kind_and_name::<T>)
}

fn warn_of_vanished_kind<T>(table: &ObjectTable<T>) -> Option<ConfigWarning>
where
    T: Resource<DynamicType = ()>,
{
    let names = list_vanished_names(table).join(", ");
    (!names.is_empty()).then(|| {
        ConfigWarning::new(
            SourceLocation::Cluster,
            format!("CustomResourceDefinition {}.{}", T::plural(&()), T::group(&())),
            CauseAndRemedy::new(
                format!("its deletion has also deleted {names}, which Naru keeps using"),
                "restore the definitions with `naru install` or `naru crds | kubectl create -f -`, and then \
                 create these objects again",
            ),
        )
    })
}
