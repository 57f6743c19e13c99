//! I: sticky sessions.

use crate::harness::{
    answering, class_room, kubectl, load, nest_server, none_failed, rolled_out, scale, wait,
};

/// A client stays with its pod, and moves once when that goes.
#[test]
fn i_sticky_sessions() {
    let kube = class_room();
    let url = nest_server(&kube, 3);
    let patch = r#"{"spec":{"sessionAffinity":"ClientIP","sessionAffinityConfig":{"clientIP":{"timeoutSeconds":600}}}}"#;
    kubectl(&kube, &format!("patch service nest-server -p {patch}"));
    wait("it sticks", || answering(&kube, &url, 20).len() == 1);
    let requests = load(&kube, &url);
    let first = answering(&kube, &url, 30);
    assert_eq!(first.len(), 1, "{first:?}");
    let gone = first.first().unwrap();
    kubectl(&kube, &format!("delete pod {gone}"));
    let second = answering(&kube, &url, 30);
    assert_eq!(second.len(), 1, "{second:?}");
    assert_ne!(second, first);
    scale(&kube, "nest-server", 6);
    rolled_out(&kube, "nest-server");
    assert_eq!(answering(&kube, &url, 30), second);
    none_failed("I", requests);
}
