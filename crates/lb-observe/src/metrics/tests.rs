//! Tests of the encoded metrics text.

use super::*;

#[test]
fn standby_controller_reports_that_it_is_not_leader_and_exports_no_pool_metrics() {
    let text = encode_metrics(ControllerMetrics::default()).unwrap();
    assert!(text.contains("naru_controller_leads 0"), "{text}");
    for process_metric in ["cpu_seconds_total", "resident_memory_bytes"] {
        assert!(
            text.contains(&format!("\nprocess_{process_metric} ")),
            "{text}"
        );
    }
    assert!(!text.contains("metallb_allocator"), "{text}");
}
