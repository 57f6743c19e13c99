//! Remembers the sizes to which groups of maps should grow, by the reason that asks for them.

use std::collections::BTreeSet;

use crate::maps::{
    capacity::{GroupSizes, MapCapacities},
    spec::{MapGroup, MapSize, MapSpec},
    table,
};

#[derive(Default)]
pub(super) struct WantedSizes {
    /// The sizes that the options and single operations have asked for.
    pub(super) lasting: GroupSizes,
    /// The sizes for the latest image.
    pub(super) for_image: GroupSizes,
    /// The sizes for an image that waits for them, while smaller images are applied.
    pub(super) for_waiting_image: GroupSizes,
}

impl WantedSizes {
    /// Returns the wanted sizes that the maps do not have.
    pub(super) fn list_unmet(&self, capacities: &MapCapacities) -> GroupSizes {
        let mut sizes = self.lasting.clone();
        raise_sizes(&mut sizes, self.for_image.clone());
        raise_sizes(&mut sizes, self.for_waiting_image.clone());
        sizes.retain(|group, size| !capacities.has_size(*group, *size));
        sizes
    }

    /// Returns the size for each of the `groups` that are about to grow. The traffic asks for the largest.
    pub(super) fn select_sizes(
        &self,
        groups: &BTreeSet<MapGroup>,
        capacities: &MapCapacities,
    ) -> GroupSizes {
        let unmet = self.list_unmet(capacities);
        let select = |group| unmet.get(group).copied().unwrap_or(MapSize::Largest);
        groups.iter().map(|group| (*group, select(group))).collect()
    }
}

/// Raises the size of each group in `sizes` to that in `others`.
pub(super) fn raise_sizes(
    sizes: &mut GroupSizes,
    others: impl IntoIterator<Item = (MapGroup, MapSize)>,
) {
    for (group, other) in others {
        let size = sizes.entry(group).or_insert(other);
        *size = other.max(*size);
    }
}

/// Returns the smallest sizes that `demands`, which are numbers of entries, do not nearly fill.
pub(super) fn find_sizes_for(demands: &[(MapSpec, usize)]) -> GroupSizes {
    let mut sizes = GroupSizes::new();
    let needed = demands.iter().filter_map(|&(map, demand)| {
        let (group, largest) = map.growth_group_and_max_capacity?;
        let is_enough = |size: &MapSize| match map.has_same_name_as(&table::SLOTS) {
            // A slot table is replaced whole, as when its backends fail and return.
            true => demand <= group.capacity(*size, largest) / 2,
            false => demand <= group.capacity(*size, largest) / 4 * 3,
        };
        let size = MapSize::ALL.into_iter().find(is_enough);
        Some((group, size.unwrap_or(MapSize::Largest)))
    });
    raise_sizes(&mut sizes, needed);
    sizes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_gets_the_smallest_size_that_none_of_its_maps_nearly_fills() {
        let find_size = |demands: &[_]| find_sizes_for(demands).into_values().max();
        let sizes = [768, 769, 3_072, 3_073, usize::MAX]
            .map(|frontends| find_size(&[(table::FRONTENDS, frontends), (table::BACKENDS, 1)]));
        let expected = [0, 1, 1, 2, 2].map(|index| Some(MapSize::ALL[index]));
        assert_eq!(sizes, expected);
        // One Maglev table of the default size.
        assert_eq!(find_size(&[(table::SLOTS, 65_537)]), Some(MapSize::Medium));
    }
}
