//! Tests of the encoded metrics text.

use std::{
    pin::Pin,
    task::{Context, Poll, Waker},
};

use flate2::read::GzDecoder;
use hyper::{
    HeaderMap,
    body::Body,
    header::{ACCEPT_ENCODING, CONTENT_ENCODING, HeaderValue},
};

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

#[test]
fn a_scrape_has_the_same_series_with_and_without_gzip() {
    let scrape = |coding: &'static str| {
        let headers = HeaderMap::from_iter([(ACCEPT_ENCODING, HeaderValue::from_static(coding))]);
        let response = page::build_response(ControllerMetrics::default(), &headers).unwrap();
        let (head, mut body) = response.into_parts();
        let (announced_len, mut bytes) = (body.size_hint().exact(), Vec::new());
        let mut context = Context::from_waker(Waker::noop());
        while let Poll::Ready(Some(frame)) = Pin::new(&mut body).poll_frame(&mut context) {
            bytes.extend(frame.unwrap().into_data().unwrap());
        }
        assert_eq!(announced_len, Some(bytes.len() as u64));
        (head.headers.contains_key(CONTENT_ENCODING), bytes)
    };
    let list_series = |text: String| {
        let names = text.lines().map(|line| line.rsplit_once(' ').unwrap().0);
        Vec::from_iter(names.map(str::to_owned))
    };
    let expected = list_series(encode_metrics(ControllerMetrics::default()).unwrap());
    let ((true, gzip), (false, plain)) = (scrape("gzip"), scrape("identity")) else {
        panic!("the wrong response is compressed");
    };
    let unpacked = io::read_to_string(GzDecoder::new(&*gzip)).unwrap();
    assert_eq!(list_series(unpacked), expected);
    assert_eq!(list_series(String::from_utf8(plain).unwrap()), expected);
}
