//! Draws one failover from the client's point of view: answered and lost requests in 10 ms buckets.

use std::time::Duration;

use anyhow::anyhow;
use naru_lab::{TrialRecording, UdpProbe, UdpProbeLog};
use plotters::prelude::*;

const CHART_SIZE: (u32, u32) = (960, 400);
const BUCKET_WIDTH: Duration = Duration::from_millis(10);
/// The time range of the chart, in milliseconds relative to the fault.
const TIME_RANGE_MS: (i64, i64) = (-500, 2000);

const ANSWERED_COLOUR: RGBColor = RGBColor(0x4c, 0x9a, 0x6a);
const LOST_COLOUR: RGBColor = RGBColor(0xd0, 0x4a, 0x3c);
const FOREGROUND_COLOUR: RGBColor = RGBColor(0x33, 0x33, 0x33);

/// Renders the recorded failover as an SVG document.
pub(super) fn render_svg(recording: &TrialRecording) -> anyhow::Result<String> {
    let mut svg = String::new();
    draw_histogram(recording, &mut svg)
        .map_err(|error| anyhow!("drawing the failover: {error}"))?;
    Ok(svg + "\n")
}

fn draw_histogram(
    recording: &TrialRecording,
    svg: &mut String,
) -> Result<(), Box<dyn std::error::Error>> {
    let buckets = recording.udp_probes.loss_histogram(BUCKET_WIDTH);
    let max_count = buckets.iter().map(|(a, b)| a + b).max().unwrap_or(1);
    // Leave space for the legend above the bars.
    let top = max_count + max_count / 3 + 2;
    let fault_ms = recording.fault_started_at.as_millis() as i64;
    let area = SVGBackend::with_string(svg, CHART_SIZE).into_drawing_area();
    area.fill(&WHITE)?;
    // The numbers in the title cover only the visible time range.
    let ms_since_fault = |probe: &UdpProbe| probe.sent_at.as_millis() as i64 - fault_ms;
    let visible = recording.udp_probes.0.iter();
    let visible =
        visible.filter(|probe| (TIME_RANGE_MS.0..TIME_RANGE_MS.1).contains(&ms_since_fault(probe)));
    let visible = UdpProbeLog(visible.cloned().collect());
    let gap = visible.longest_reply_gap(recording.fault_started_at);
    let title = format!(
        "The owner of the address is switched off: {} ms between answers, {} of {} requests lost",
        gap.map_or("∞".to_owned(), |gap| gap.as_millis().to_string()),
        visible.count_lost(),
        visible.0.len(),
    );
    let label_style = ("sans-serif", 15).into_font().color(&FOREGROUND_COLOUR);
    let mut chart = ChartBuilder::on(&area)
        .caption(
            title,
            ("sans-serif", 17).into_font().color(&FOREGROUND_COLOUR),
        )
        .margin(12)
        .margin_right(28)
        .x_label_area_size(42)
        .y_label_area_size(54)
        .build_cartesian_2d(TIME_RANGE_MS.0..TIME_RANGE_MS.1, 0..top)?;
    chart
        .configure_mesh()
        .disable_x_mesh()
        .light_line_style(TRANSPARENT)
        .bold_line_style(RGBColor(0xe4, 0xe4, 0xe4))
        .axis_style(FOREGROUND_COLOUR)
        .label_style(label_style.clone())
        .x_desc("milliseconds since power-off")
        .y_desc("requests sent per 10 ms")
        .draw()?;
    let width = BUCKET_WIDTH.as_millis() as i64;
    let bars = |bar_extent: fn(&(u32, u32)) -> (u32, u32), colour: RGBColor| {
        let buckets = buckets.iter().enumerate();
        let visible = buckets.filter_map(move |(index, bucket)| {
            let left = index as i64 * width - fault_ms;
            let (low, high) = bar_extent(bucket);
            let is_visible =
                left >= TIME_RANGE_MS.0 && left + width <= TIME_RANGE_MS.1 && high > low;
            let corners = [(left, low), (left + width, high)];
            is_visible.then(|| Rectangle::new(corners, colour.filled()))
        });
        visible.collect::<Vec<_>>()
    };
    let square = |colour: RGBColor| {
        move |(x, y)| Rectangle::new([(x, y - 5), (x + 12, y + 6)], colour.filled())
    };
    chart
        .draw_series(bars(|(answered, _)| (0, *answered), ANSWERED_COLOUR))?
        .label("answered")
        .legend(square(ANSWERED_COLOUR));
    chart
        .draw_series(bars(
            |(answered, lost)| (*answered, answered + lost),
            LOST_COLOUR,
        ))?
        .label("lost")
        .legend(square(LOST_COLOUR));
    chart.draw_series([PathElement::new(
        [(0, 0), (0, top)],
        FOREGROUND_COLOUR.stroke_width(2),
    )])?;
    chart
        .configure_series_labels()
        .position(SeriesLabelPosition::UpperRight)
        .background_style(WHITE.mix(0.9))
        .border_style(RGBColor(0xc8, 0xc8, 0xc8))
        .label_font(label_style)
        .draw()?;
    area.present()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use naru_lab::ArpProbeLog;

    #[test]
    fn chart_has_red_bars_only_for_buckets_with_lost_requests() {
        let ms = Duration::from_millis;
        let probe = |index: u64, lost: bool| UdpProbe {
            sent_at: ms(index),
            reply: (!lost).then(|| (ms(index + 1), "pod".into())),
        };
        let recording = |lost: std::ops::Range<u64>| TrialRecording {
            surviving_flows: Vec::new(),
            fault_started_at: ms(1000),
            injection_finished_at: ms(1000),
            arp_probe_interval: ms(1),
            udp_probes: UdpProbeLog((0..3000).map(|i| probe(i, lost.contains(&i))).collect()),
            arp_probes: ArpProbeLog::default(),
            second_client_arp_probes: None,
            connections: Vec::new(),
            recovered: true,
        };
        let red = format!(
            "#{:02X}{:02X}{:02X}",
            LOST_COLOUR.0, LOST_COLOUR.1, LOST_COLOUR.2
        );
        let count = |svg: &str| svg.matches(&red).count();
        let (without_loss, with_loss) = (
            render_svg(&recording(0..0)).unwrap(),
            render_svg(&recording(1000..1600)).unwrap(),
        );
        // The legend accounts for one red rectangle.
        assert_eq!(
            (count(&without_loss), count(&with_loss)),
            (1, 61),
            "{with_loss}"
        );
        assert!(
            with_loss.contains("601 ms between answers, 600 of 2500"),
            "{with_loss}"
        );
    }
}
