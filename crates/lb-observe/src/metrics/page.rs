//! Turns the metrics into the body of a response.
//!
//! The text of 10,000 services has 36 MB, and a tenth of that with gzip. So it is compressed as it is written,
//! also for a client that wants plain text.

use std::{
    fmt,
    io::{self, BufWriter, Write},
};

use flate2::{Compression, write::GzEncoder};
use hyper::{
    HeaderMap, Response,
    header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE, HeaderValue, VARY},
};
use prometheus_client::{collector::Collector, encoding::text, registry::Registry};

use super::process::ProcessCollector;
use crate::http::ResponseBody;

const OPEN_METRICS_CONTENT_TYPE: &str =
    "application/openmetrics-text; version=1.0.0; charset=utf-8";
const BUFFER_LEN: usize = 64 << 10;

/// Encodes the collector's metrics and the process metrics in the OpenMetrics text format.
///
/// # Errors
/// Fails if a metric cannot be formatted as text.
pub fn encode_metrics(collector: impl Collector) -> Result<String, fmt::Error> {
    let mut text = String::new();
    write_metrics(&mut text, collector).map(|()| text)
}

fn write_metrics(writer: &mut impl fmt::Write, collector: impl Collector) -> fmt::Result {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(collector));
    registry.register_collector(Box::new(ProcessCollector));
    text::encode(writer, &registry)
}

/// Builds the response with the metrics of `collector`, for a request with these headers.
pub(super) fn build_response(
    collector: impl Collector,
    request_headers: &HeaderMap,
) -> io::Result<Response<ResponseBody>> {
    let encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let mut writer = CompressingWriter {
        encoder: BufWriter::with_capacity(BUFFER_LEN, encoder),
        text_len: 0,
    };
    write_metrics(&mut writer, collector).map_err(io::Error::other)?;
    let gzip = writer.encoder.into_inner()?.finish()?;
    let response = Response::builder()
        .header(CONTENT_TYPE, OPEN_METRICS_CONTENT_TYPE)
        .header(VARY, ACCEPT_ENCODING);
    let response = match accepts_gzip(request_headers) {
        true => response.header(CONTENT_ENCODING, "gzip").body(gzip.into()),
        false => response.body(ResponseBody::from_gzip(gzip, writer.text_len)),
    };
    response.map_err(io::Error::other)
}

struct CompressingWriter {
    encoder: BufWriter<GzEncoder<Vec<u8>>>,
    text_len: u64,
}

impl fmt::Write for CompressingWriter {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.text_len += text.len() as u64;
        self.encoder.write_all(text.as_bytes()).or(Err(fmt::Error))
    }
}

/// Returns whether `Accept-Encoding` names gzip with a weight other than 0 (RFC 9110, section 12.5.3).
fn accepts_gzip(headers: &HeaderMap) -> bool {
    let values = headers.get_all(ACCEPT_ENCODING).iter();
    let mut codings = values
        .flat_map(HeaderValue::to_str)
        .flat_map(|value| value.split(','));
    codings.any(|coding| {
        let coding = coding.replace([' ', '\t'], "").to_ascii_lowercase();
        let (name, weight) = coding.split_once(";q=").unwrap_or((&coding, "1"));
        name == "gzip" && weight.parse().is_ok_and(|weight: f32| weight > 0.0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gzip_must_be_named_and_not_refused() {
        for (value, expected) in [
            ("gzip", true),
            ("zstd, GZip ; q=0.5", true),
            ("gzip;q=0, identity", false),
            ("x-gzip2", false),
            ("", false),
        ] {
            let headers =
                HeaderMap::from_iter([(ACCEPT_ENCODING, HeaderValue::from_static(value))]);
            assert_eq!(accepts_gzip(&headers), expected, "{value}");
        }
    }
}
