//! Decides when to repair the hooks of an interface, and when to give up on it. Performs no I/O.

use std::collections::BTreeMap;

use lb_datapath::Direction;

/// The number of consecutive test frames that must miss a TC program before it counts as bypassed. An
/// overloaded host may drop one.
const LOST_PROBES_BEFORE_BYPASSED: u8 = 2;
/// The number of times that the same defect of an interface's hooks is repaired without consequence. If
/// it returns after that, the interface counts as faulty and serves no VIP.
const MAX_REPAIRS: u8 = 2;
/// The number of consecutive checks in which packets must reach an interface's BPF programs before the
/// interface counts as healthy again, and its count of repairs is reset.
const CHECKS_TO_RECOVER: u8 = 5;

/// A reason why packets do not reach a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum HookDefect {
    /// A program has been removed.
    Removed,
    /// Another TC program or filter ends the chain before Naru's.
    Bypassed(Direction),
}

/// The result of one check of whether an interface's packets reach Naru's BPF programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HookCheckResult {
    /// Packets reach Naru's programs: no other TC program runs before them, or a test frame has got
    /// through.
    Working,
    /// Other TC programs run before Naru's, and no test frame has shown yet whether they let packets
    /// through.
    Unknown,
    /// One of Naru's programs has been detached, or a test frame has not reached it.
    Defective(HookDefect),
}

/// The recent checks and repairs of one interface.
#[derive(Debug, Default)]
pub(super) struct HookHistory {
    lost_probe_count: u8,
    passed_check_count: u8,
    repair_count_by_defect: BTreeMap<HookDefect, u8>,
    /// The defect that has persisted despite repairs, with the reason. The interface serves no VIP
    /// while this is set.
    pub(super) unrepairable_defect: Option<(HookDefect, String)>,
}

impl HookHistory {
    /// Records the result of a check. Returns the defect to repair now, if any.
    pub(super) fn record_check(&mut self, observation: HookCheckResult) -> Option<HookDefect> {
        let defect = match observation {
            HookCheckResult::Unknown => return None,
            HookCheckResult::Working => {
                self.lost_probe_count = 0;
                self.passed_check_count += 1;
                if self.passed_check_count == CHECKS_TO_RECOVER {
                    *self = Self::default();
                }
                return None;
            }
            HookCheckResult::Defective(defect) => defect,
        };
        self.passed_check_count = 0;
        self.lost_probe_count += 1;
        if defect != HookDefect::Removed && self.lost_probe_count < LOST_PROBES_BEFORE_BYPASSED {
            return None;
        }
        self.lost_probe_count = 0;
        let repairs = self.repair_count_by_defect.entry(defect).or_default();
        if *repairs < MAX_REPAIRS {
            *repairs += 1;
        } else if self.unrepairable_defect.is_none() {
            self.unrepairable_defect = Some((defect, "each repair is undone".to_owned()));
        }
        Some(defect)
    }
}

#[cfg(test)]
mod tests {
    use super::{HookCheckResult::*, *};

    const INGRESS: HookDefect = HookDefect::Bypassed(Direction::Ingress);
    const EGRESS: HookDefect = HookDefect::Bypassed(Direction::Egress);

    fn list_repairs(
        history: &mut HookHistory,
        observations: &[HookCheckResult],
    ) -> Vec<HookDefect> {
        let repairs = observations
            .iter()
            .filter_map(|seen| history.record_check(*seen));
        repairs.collect()
    }

    #[test]
    fn single_lost_probes_cause_no_repair() {
        let history = &mut HookHistory::default();
        assert_eq!(
            list_repairs(history, &[Defective(INGRESS), Working].repeat(20)),
            []
        );
        assert_eq!(history.unrepairable_defect, None);
    }

    #[test]
    fn different_defects_in_a_row_are_repaired_without_a_fault() {
        let history = &mut HookHistory::default();
        let defects = [HookDefect::Removed, EGRESS, EGRESS, INGRESS, INGRESS].map(Defective);
        assert_eq!(
            list_repairs(history, &defects),
            [HookDefect::Removed, EGRESS, INGRESS]
        );
        assert_eq!(history.unrepairable_defect, None);
    }

    #[test]
    fn a_defect_that_keeps_returning_is_a_fault_until_the_interface_has_worked_for_a_while() {
        let history = &mut HookHistory::default();
        let round = [Defective(HookDefect::Removed), Working, Unknown, Working];
        assert_eq!(list_repairs(history, &round.repeat(2)).len(), 2);
        assert_eq!(history.unrepairable_defect, None);
        assert_eq!(list_repairs(history, &round), [HookDefect::Removed]);
        list_repairs(history, &[Working; 2]);
        assert!(history.unrepairable_defect.is_some());
        list_repairs(history, &[Working]);
        assert_eq!(history.unrepairable_defect, None);
    }
}
