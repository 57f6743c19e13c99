//! Decides how the host's routing rules must look for questions, and which requests get them there.
//!
//! The kernel gives a rule without a priority that of the *second* rule minus one, and puts each rule behind the others
//! of its priority. A further rule at the front would therefore reverse the order of all later ones, such as
//! wg-quick's two.

use std::{cmp::Reverse, io};

use lb_common::firewall::QUESTION_TOS;
use rtnetlink::packet_core::Nla;
use rtnetlink::packet_route::{
    AddressFamily,
    route::RouteProtocol,
    rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage},
};

/// The table of the IPv6 routes for questions.
pub(super) const QUESTION_TABLE: u32 = 20_034;
pub(super) const LOCAL_TABLE: u32 = 255;
const MAIN_TABLE: u32 = 254;
/// The group of the interface whose routes are hidden.
pub(super) const HIDING_GROUP: u32 = 20_034;
const HIDING: RuleAttribute = RuleAttribute::SuppressIfGroup(HIDING_GROUP);
/// The protocol of the rules that the kernel starts with. Naru's has it too, because systemd-networkd deletes all
/// others that it has not added.
const OF_KERNEL: RuleAttribute = RuleAttribute::Protocol(RouteProtocol::Kernel);

/// The requests that turn one list of rules into another. The additions come first.
#[derive(Debug, Default, PartialEq)]
pub(super) struct RuleChanges {
    pub(super) additions: Vec<RuleMessage>,
    pub(super) deletions: Vec<RuleMessage>,
}

/// Returns a rule in the one form that can be compared, added and deleted.
pub(super) fn normalise(mut rule: RuleMessage) -> RuleMessage {
    // The other flags report a state, and the attribute has the table too.
    rule.header.flags &= RuleFlags::Invert;
    rule.header.table = 0;
    // The kernel omits the priority 0, but would choose another for a request without one.
    let priority = RuleAttribute::Priority(read_priority(&rule));
    let ignored = [priority.clone(), RuleAttribute::SuppressPrefixLen(u32::MAX)];
    rule.attributes
        .retain(|attribute| !ignored.contains(attribute));
    rule.attributes.push(priority);
    rule.attributes.sort_by_key(Nla::kind);
    rule
}

/// Returns the rules as they would be without Naru. That includes the removal of those of 0.6.0.
pub(super) fn restore_rules_of_host(rules: &[RuleMessage]) -> Vec<RuleMessage> {
    let mut of_host = Vec::new();
    for rule in rules.iter().filter(|rule| !is_own_rule(rule)) {
        let mut rule = rule.clone();
        rule.attributes.retain(|attribute| *attribute != HIDING);
        // A rule has a twin if a kill has interrupted its replacement, or a program has put it back.
        if !(is_replaced_by_naru(&rule) && of_host.contains(&rule)) {
            of_host.push(rule);
        }
    }
    of_host
}

/// Makes each IPv4 rule that looks up the table `local` ignore the hidden routes.
pub(super) fn hide_routes(rules: &[RuleMessage]) -> io::Result<Vec<RuleMessage>> {
    require_policy_routing(rules)?;
    let hide = |rule: &RuleMessage| {
        let mut rule = rule.clone();
        if !looks_up(&rule, LOCAL_TABLE) || rule.attributes.contains(&HIDING) {
            return Ok(rule);
        }
        if (rule.attributes.iter()).any(|other| matches!(other, RuleAttribute::SuppressIfGroup(_)))
        {
            let reason = "a routing rule for the table `local` has a `suppress_ifgroup` already";
            return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
        }
        rule.attributes.push(HIDING);
        Ok(normalise(rule))
    };
    rules.iter().map(hide).collect()
}

/// Inserts the rule for IPv6 questions directly behind `lookup local`, so that exactly the rules that can divert packets
/// for the host's own addresses can divert them.
///
/// As the second rule it decides the priority of the next one that is added, so it stays as close as it can to the
/// rule that it has displaced. It shares a priority only with the kernel's `lookup main`, because `ip rule del pref N`
/// would delete it in place of an administrator's rule.
pub(super) fn insert_question_rule(rules: &[RuleMessage]) -> io::Result<Vec<RuleMessage>> {
    require_policy_routing(rules)?;
    let position = (rules
        .iter()
        .position(|rule| is_plain_lookup(rule, LOCAL_TABLE)))
    .map_or(0, |local| local + 1);
    let (before, behind) = rules.split_at(position);
    let lowest = before.last().map_or(0, read_priority);
    let priority = match behind.first().filter(|_| position <= 1) {
        Some(next) if is_plain_lookup(next, MAIN_TABLE) && next.attributes.contains(&OF_KERNEL) => {
            read_priority(next)
        }
        Some(next) => read_priority(next).saturating_sub(1).max(lowest),
        None => lowest,
    };
    let mut rule = RuleMessage::default();
    (rule.header.family, rule.header.action) = (AddressFamily::Inet6, RuleAction::ToTable);
    rule.header.tos = QUESTION_TOS;
    rule.attributes = vec![
        RuleAttribute::Priority(priority),
        RuleAttribute::Table(QUESTION_TABLE),
        OF_KERNEL,
    ];
    Ok([before, &[normalise(rule)], behind].concat())
}

/// Returns the requests that turn `current` into `wanted`, so that packets meet the rules in the right order meanwhile.
///
/// The kernel can only append a rule to those of its priority. Where that is not enough, all rules of the priority are
/// added again, and the old ones are then deleted from the end.
pub(super) fn plan_changes(current: &[RuleMessage], wanted: &[RuleMessage]) -> RuleChanges {
    let mut priorities = Vec::from_iter(current.iter().chain(wanted).map(read_priority));
    priorities.sort_unstable();
    priorities.dedup();
    let mut changes = RuleChanges::default();
    for priority in priorities {
        let [current, wanted] = [current, wanted].map(|rules| {
            let rules = rules.iter().filter(|rule| read_priority(rule) == priority);
            Vec::from_iter(rules.cloned())
        });
        let (own, of_host): (Vec<_>, Vec<_>) = current.iter().cloned().partition(is_own_rule);
        if let Some(appended) = wanted.strip_prefix(current.as_slice()) {
            changes.additions.extend_from_slice(appended);
        } else if wanted == of_host {
            changes.deletions.extend(own);
        } else {
            changes.additions.extend(wanted);
            changes.deletions.extend(order_for_deletion(&current));
        }
    }
    changes
}

/// Reverses the rules, except those with the same action. The kernel deletes the first rule that has all the selectors
/// of the request, which could be an earlier one with further selectors.
fn order_for_deletion(rules: &[RuleMessage]) -> Vec<RuleMessage> {
    let read_action = |rule: &RuleMessage| (rule.header.action, read_table(rule));
    let mut ordered = rules.to_vec();
    ordered.sort_by_key(|rule| {
        Reverse((rules.iter()).position(|other| read_action(other) == read_action(rule)))
    });
    ordered
}

/// Fails for the empty list, which a kernel without policy routing gives.
fn require_policy_routing(rules: &[RuleMessage]) -> io::Result<()> {
    let reason = "this kernel has no routing rules";
    match rules.is_empty() {
        true => Err(io::Error::new(io::ErrorKind::Unsupported, reason)),
        false => Ok(()),
    }
}

/// Returns whether Naru has added `rule`. 0.6.0 has also added rules with `goto`, of which the kernel itself has none.
fn is_own_rule(rule: &RuleMessage) -> bool {
    let goto = RuleAttribute::Goto(read_priority(rule).wrapping_add(1));
    rule.attributes.contains(&OF_KERNEL)
        && (looks_up(rule, QUESTION_TABLE) || rule.attributes.contains(&goto))
}

fn is_replaced_by_naru(rule: &RuleMessage) -> bool {
    is_plain_lookup(rule, LOCAL_TABLE) || is_plain_lookup(rule, MAIN_TABLE)
}

/// Returns whether `rule` is `from all lookup TABLE`.
fn is_plain_lookup(rule: &RuleMessage, table: u32) -> bool {
    let is_no_selector = |attribute: &RuleAttribute| {
        matches!(
            attribute,
            RuleAttribute::Table(_) | RuleAttribute::Priority(_) | RuleAttribute::Protocol(_)
        )
    };
    looks_up(rule, table)
        && rule.attributes.iter().all(is_no_selector)
        && rule.header.tos == 0
        && rule.header.flags.is_empty()
}

fn looks_up(rule: &RuleMessage, table: u32) -> bool {
    rule.header.action == RuleAction::ToTable && read_table(rule) == Some(table)
}

fn read_table(rule: &RuleMessage) -> Option<u32> {
    rule.attributes
        .iter()
        .find_map(|attribute| match attribute {
            RuleAttribute::Table(table) => Some(*table),
            _ => None,
        })
}

fn read_priority(rule: &RuleMessage) -> u32 {
    let priority = rule
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            RuleAttribute::Priority(priority) => Some(*priority),
            _ => None,
        });
    priority.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    use super::*;

    fn build_rule(priority: u32, table: u32, more: &[RuleAttribute]) -> RuleMessage {
        let mut rule = RuleMessage::default();
        rule.header.action = RuleAction::ToTable;
        rule.attributes = vec![
            RuleAttribute::Priority(priority),
            RuleAttribute::Table(table),
        ];
        rule.attributes.extend_from_slice(more);
        normalise(rule)
    }

    fn list_priorities_and_tables(rules: &[RuleMessage]) -> Vec<(u32, u32)> {
        let describe = |rule| (read_priority(rule), read_table(rule).unwrap());
        rules.iter().map(describe).collect()
    }

    /// Carries the changes out as the kernel does.
    fn apply_changes(rules: &mut Vec<RuleMessage>, wanted: &[RuleMessage]) {
        let changes = plan_changes(rules, wanted);
        for rule in changes.additions {
            let end = rules.partition_point(|other| read_priority(other) <= read_priority(&rule));
            rules.insert(end, rule);
        }
        for rule in changes.deletions {
            let has_selectors = |other: &RuleMessage| {
                (rule.attributes.iter()).all(|selector| other.attributes.contains(selector))
            };
            rules.remove(rules.iter().position(has_selectors).unwrap());
        }
    }

    #[test]
    fn the_rule_for_questions_follows_the_local_rule_and_keeps_the_second_priority_close() {
        let (local, main, own) = (LOCAL_TABLE, MAIN_TABLE, QUESTION_TABLE);
        let cases: [&[(u32, u32)]; 6] = [
            &[(0, local), (32766, own), (32766, main)],
            &[(0, local), (32763, own), (32764, 7), (32766, main)],
            &[(0, local), (0, own), (0, 7), (32766, main)],
            &[(32765, local), (32766, own), (32766, main)],
            &[(1000, 7), (32765, local), (32765, own), (32766, main)],
            &[(32766, own), (32766, main)],
        ];
        for expected in cases {
            let of_host = expected.iter().filter(|(_, table)| *table != own);
            let of_host =
                of_host.map(|&(priority, table)| build_rule(priority, table, &[OF_KERNEL]));
            let rules = insert_question_rule(&Vec::from_iter(of_host)).unwrap();
            assert_eq!(list_priorities_and_tables(&rules), expected);
        }
    }

    #[test]
    fn a_local_rule_that_a_program_has_put_back_is_hidden_again() {
        let hidden = build_rule(0, LOCAL_TABLE, &[HIDING]);
        let mut rules = vec![hidden.clone(), build_rule(0, LOCAL_TABLE, &[])];
        let wanted = hide_routes(&restore_rules_of_host(&rules)).unwrap();
        apply_changes(&mut rules, &wanted);
        assert_eq!(rules, [hidden]);
    }

    #[test]
    fn no_route_is_added_that_cannot_be_hidden() {
        let foreign = build_rule(0, LOCAL_TABLE, &[RuleAttribute::SuppressIfGroup(5)]);
        for rules in [&[][..], &[foreign]] {
            assert_eq!(
                hide_routes(rules).unwrap_err().kind(),
                io::ErrorKind::Unsupported
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn any_rules_get_the_wanted_form_and_are_restored(
            drawn in vec((0..3_u32, 253..=255_u32, proptest::option::of(1..3_u32)), 1..8),
            is_ipv4: bool,
        ) {
            let mut of_host = Vec::new();
            for (priority, table, mark) in drawn {
                let rule = build_rule(priority, table, mark.map(RuleAttribute::FwMark).as_slice());
                of_host.extend((!of_host.contains(&rule)).then_some(rule));
            }
            of_host.sort_by_key(read_priority);
            let edit = if is_ipv4 { hide_routes } else { insert_question_rule };
            let (mut rules, wanted) = (of_host.clone(), edit(&of_host).unwrap());
            apply_changes(&mut rules, &wanted);
            prop_assert_eq!(&rules, &wanted);
            let restored = restore_rules_of_host(&rules);
            prop_assert_eq!(plan_changes(&rules, &edit(&restored).unwrap()), RuleChanges::default());
            apply_changes(&mut rules, &restored);
            prop_assert_eq!(rules, of_host);
        }
    }
}
