//! A golden test of the firewall's part of the plan at each step of a start. `cargo insta review` updates it.

use std::fmt::Write;

use lb_compile::image::LiveMapState;
use lb_model::NodeFacts;

use super::*;
use crate::tests::fixtures::parse_state;

/// Returns maps with a frontend on a virtual IP and one on the host's address, which ask as far as `scope` says.
fn compile_maps(scope: Option<FirewallScope>) -> AppliedState {
    let desired = parse_state(
        "services: [{frontends: ['10.0.0.11:80', '10.0.0.2:80'], backends: [10.0.0.9:80]}]",
    );
    let facts = NodeFacts {
        host_addresses: [[10, 0, 0, 2].into()].into(),
        firewall_scope: scope,
        ..NodeFacts::default()
    };
    let image = lb_compile::compile(&desired, &facts, &LiveMapState::default());
    AppliedState::from_pinned_maps(image.unwrap())
}

/// Describes the plans and the maps of a start in the order of the reconciles, on a host whose rules `may_stop` clients.
fn describe_start(last_stage: FilterStage, predecessor: Predecessor, may_stop: bool) -> String {
    let mut questions = FirewallQuestions::with_predecessor(predecessor, last_stage);
    questions.reviewed.effects.may_stop = may_stop;
    let mut applied = match predecessor {
        Predecessor::Absent => AppliedState::from_pinned_maps(MapImage::default()),
        Predecessor::NotAsking => compile_maps(None),
        Predecessor::Asking => compile_maps(Some(FirewallScope {
            spared_frontends: Arc::default(),
            includes_virtual_ips: true,
        })),
    };
    let mut text = format!("{last_stage:?}, predecessor {predecessor:?}, may stop: {may_stop}\n");
    for has_own_programs in [false, true] {
        let plan = questions.plan_questions(&applied, has_own_programs);
        let end_point = plan.firewall_end_point.as_known().unwrap();
        let routes = plan.question_routes.as_known().map(|routes| &routes.vips);
        applied = compile_maps(questions.describe_scope(has_own_programs));
        let asking = applied.bpf_map_contents.frontends.iter();
        let asking = asking.filter(|(_, value)| value.asks_firewall());
        writeln!(
            text,
            "  own programs: {has_own_programs}; end point {:?}, routes {routes:?}; then these ask: {:?}",
            end_point.map(|planned| planned.last_stage),
            Vec::from_iter(asking.map(|(frontend, _)| frontend.addr.to_ip()))
        )
        .unwrap();
    }
    text
}

#[test]
fn the_end_point_precedes_the_questions_and_the_routes_follow_programs_that_ask() {
    use Predecessor::{Absent, Asking, NotAsking};
    let starts = [
        describe_start(FilterStage::Input, Absent, true),
        describe_start(FilterStage::Input, Asking, true),
        describe_start(FilterStage::Input, NotAsking, true),
        describe_start(FilterStage::Input, Asking, false),
        describe_start(FilterStage::Input, Absent, false),
        describe_start(FilterStage::BeforeDnat, NotAsking, true),
    ];
    insta::assert_snapshot!(starts.concat());
}
