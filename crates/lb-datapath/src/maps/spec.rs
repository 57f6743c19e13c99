//! The properties of a map that its declaration in the BPF object does not give.

/// The name, pin name, lifetime and growth of one BPF map. [`super::table`] has one for each map.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MapSpec {
    /// The name in the BPF object and in the code.
    pub(crate) name: &'static str,
    /// The file name under which the map is pinned. If the map outlives the agent ([`MapLifetime::Host`]),
    /// a change of its layout needs a new name.
    pub(crate) pin_name: &'static str,
    pub(crate) lifetime: MapLifetime,
    /// For a map that starts small and grows, the group of maps that it grows with and its largest
    /// capacity. It is `None` for the flow tables, whose size the operator chooses.
    pub(crate) growth_group_and_max_capacity: Option<(MapGroup, usize)>,
    /// For a growing map that has all its elements in one value, the size of an element.
    pub(crate) element_size: Option<u32>,
    /// Whether the programs refill the map by themselves, so that a resize need not follow its changes.
    pub(crate) is_cache: bool,
    /// Whether the map holds programs. They are bound to the other maps, so each resize replaces it.
    pub(crate) holds_programs: bool,
}

/// Whether a BPF map survives a restart of the agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MapLifetime {
    /// The map outlives the agent, and the next agent reuses it with its contents.
    Host,
    /// Each agent creates the map anew.
    Agent,
}

/// A set of maps that grow together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MapGroup {
    /// The flow tables, and the memory of the SYN flood defence.
    Flows,
    /// The LRU maps of the host's own connections and of connections to pod IPs.
    Connections,
    /// The LRU map of session affinities.
    Affinity,
    /// The maps with an entry for each address, frontend or backend.
    Services,
    /// The slots of the Maglev and round-robin tables.
    Slots,
}

/// The sizes that a group of maps can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MapSize {
    /// For a feature that no service uses, or for a few hundred services.
    Small,
    Medium,
    Largest,
}

impl MapSize {
    pub(crate) const ALL: [Self; 3] = [Self::Small, Self::Medium, Self::Largest];
}

impl MapSpec {
    pub(crate) const fn new(name: &'static str, lifetime: MapLifetime) -> Self {
        Self {
            name,
            pin_name: name,
            lifetime,
            growth_group_and_max_capacity: None,
            element_size: None,
            is_cache: false,
            holds_programs: false,
        }
    }

    pub(super) const fn pinned_as(self, pin_name: &'static str) -> Self {
        Self { pin_name, ..self }
    }

    pub(super) const fn growing_with_group(self, group: MapGroup, largest: usize) -> Self {
        let growth = Some((group, largest));
        Self {
            growth_group_and_max_capacity: growth,
            ..self
        }
    }

    pub(super) const fn with_elements_in_one_value(self, size: usize) -> Self {
        Self {
            element_size: Some(size as u32),
            ..self
        }
    }

    pub(super) const fn refilled_by_programs(self) -> Self {
        Self {
            is_cache: true,
            ..self
        }
    }

    pub(super) const fn holding_programs(self) -> Self {
        Self {
            holds_programs: true,
            ..self
        }
    }

    pub(crate) fn has_same_name_as(&self, other: &Self) -> bool {
        self.name == other.name
    }
}
