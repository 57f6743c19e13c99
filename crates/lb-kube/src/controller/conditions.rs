//! Computes the patches that give a Service a condition for as long as it has a problem. Does no I/O.
//!
//! A Service without a problem has no condition, because it would stay true when all agents are gone.

use k8s_openapi::{
    api::core::v1::Service,
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
    jiff::Timestamp,
};
use lb_model::escape_control_characters;
use serde_json::json;

use super::plan::{StatusWrite, namespaced_name};
use crate::status::ReportedProblems;

const CONDITION_TYPE: &str = "naru.dev/Problem";

/// Returns the patch that brings a Service's condition in line with the agents' report, unless it is
/// already. The conditions of other controllers stay.
pub(super) fn plan_condition_write(
    service: &Service,
    problems: &ReportedProblems,
    now: Timestamp,
) -> Option<StatusWrite> {
    let metadata = &service.metadata;
    let conditions = service
        .status
        .iter()
        .flat_map(|status| &status.conditions)
        .flatten();
    let (own, mut conditions): (Vec<&Condition>, Vec<&Condition>) =
        conditions.partition(|condition| condition.type_ == CONDITION_TYPE);
    let current = own.first().copied();
    let wanted = problems
        .get(&namespaced_name(metadata).0)
        .map(|(id, message)| Condition {
            type_: CONDITION_TYPE.to_owned(),
            status: "True".to_owned(),
            reason: convert_to_camel_case(id),
            message: escape_control_characters(message).into_owned(),
            last_transition_time: current
                .map_or(Time(now), |current| current.last_transition_time.clone()),
            observed_generation: None,
        });
    conditions.extend(&wanted);
    (current != wanted.as_ref()).then(|| StatusWrite {
        namespace: metadata.namespace.clone().unwrap_or_default(),
        name: metadata.name.clone().unwrap_or_default(),
        patch: json!({
            "metadata": { "resourceVersion": metadata.resource_version },
            "status": { "conditions": conditions },
        }),
        event_on_success: None,
    })
}

/// Converts the id of a finding to the reason of a condition, which may have no hyphen.
fn convert_to_camel_case(id: &str) -> String {
    let words = id.split('-').map(str::chars);
    words
        .flat_map(|mut letters| {
            letters
                .next()
                .map(|first| first.to_ascii_uppercase())
                .into_iter()
                .chain(letters)
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn the_condition_follows_the_report_and_leaves_those_of_others() {
        let foreign = json!({
            "type": "Other", "status": "True", "reason": "Set", "message": "",
            "lastTransitionTime": "1970-01-01T00:00:00Z",
        });
        let plan = |conditions: &Value, problems: &ReportedProblems, seconds| {
            let service = json!({
                "metadata": { "namespace": "shop", "name": "web" },
                "status": { "conditions": conditions },
            });
            let (service, now) = (
                serde_json::from_value(service).unwrap(),
                Timestamp::from_second(seconds).unwrap(),
            );
            plan_condition_write(&service, problems, now)
                .map(|write| write.patch["status"]["conditions"].clone())
        };
        let problem = ("backend-refuses".to_owned(), "cause; remedy".to_owned());
        let (problems, none) = (
            [("shop/web".to_owned(), problem)].into(),
            ReportedProblems::new(),
        );
        assert_eq!(plan(&json!([foreign]), &none, 1), None);
        let raised = plan(&json!([foreign]), &problems, 1).unwrap();
        assert_eq!(raised[0], foreign);
        assert_eq!(raised[1]["reason"], "BackendRefuses");
        assert_eq!(plan(&raised, &problems, 2), None);
        assert_eq!(plan(&raised, &none, 3), Some(json!([foreign])));
    }
}
