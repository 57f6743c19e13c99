//! Walkthrough I: sticky sessions (`sessionAffinity: ClientIP`).

use crate::harness::{
    assert_no_request_failed, deploy_nest_server, kubectl, responding_pods, scale_deployment,
    start_default_cluster, start_load, wait_for_rollout, wait_until,
};

/// A client sticks to one pod, and moves exactly once when that pod is deleted.
#[test]
fn tutorial_i_session_affinity_keeps_a_client_on_one_pod_until_the_pod_is_deleted() {
    let kube = start_default_cluster();
    let url = deploy_nest_server(&kube, 3);
    let patch = r#"{"spec":{"sessionAffinity":"ClientIP","sessionAffinityConfig":{"clientIP":{"timeoutSeconds":600}}}}"#;
    kubectl(&kube, &format!("patch service nest-server -p {patch}"));
    wait_until("the client sticks to one pod", || {
        responding_pods(&kube, &url, 20).len() == 1
    });
    let requests = start_load(&kube, &url);
    let first = responding_pods(&kube, &url, 30);
    assert_eq!(first.len(), 1, "{first:?}");
    let deleted_pod = first.first().unwrap();
    kubectl(&kube, &format!("delete pod {deleted_pod}"));
    let second = responding_pods(&kube, &url, 30);
    assert_eq!(second.len(), 1, "{second:?}");
    assert_ne!(second, first);
    scale_deployment(&kube, "nest-server", 6);
    wait_for_rollout(&kube, "nest-server");
    assert_eq!(responding_pods(&kube, &url, 30), second);
    assert_no_request_failed(&kube, "I", requests);
}
