//! Draws horizontal bar charts with error bars as SVG.

use anyhow::anyhow;
use plotters::coord::ranged1d::{AsRangedCoord, ValueFormatter};
use plotters::prelude::*;

use crate::rounds::MedianWithInterval;

const CHART_WIDTH: u32 = 960;
/// Height of one bar including its padding, in pixels.
const ROW_HEIGHT: u32 = 26;

const FOREGROUND_COLOUR: RGBColor = RGBColor(0x33, 0x33, 0x33);
const NARU_COLOUR: RGBColor = RGBColor(0x4c, 0x9a, 0x6a);
const OTHER_CANDIDATE_COLOUR: RGBColor = RGBColor(0x9a, 0xa5, 0xb1);

/// One bar of a chart, from 0 to `value`, with an error bar. All values are in the unit of the
/// chart's axis.
#[derive(Clone, Debug)]
pub(crate) struct Bar {
    label: String,
    value: f64,
    error_bar_low: f64,
    error_bar_high: f64,
}

/// A horizontal bar chart.
#[derive(Clone, Debug, Default)]
pub(crate) struct Chart<'a> {
    pub(crate) title: &'a str,
    /// Label of the value axis, including the unit.
    pub(crate) axis_label: &'a str,
    /// The performance target, drawn as a red line across all bars.
    pub(crate) performance_target: Option<f64>,
    pub(crate) bars: &'a [Bar],
    /// Whether the value axis has a logarithmic scale.
    pub(crate) logarithmic: bool,
}

// === impl Bar ===

impl Bar {
    pub(crate) fn new(label: impl Into<String>, value: f64, low: f64, high: f64) -> Self {
        Self {
            label: label.into(),
            value,
            error_bar_low: low,
            error_bar_high: high,
        }
    }

    /// Returns a bar whose error bar is the confidence interval of `ratio`.
    pub(crate) fn of_ratio(label: impl Into<String>, ratio: MedianWithInterval) -> Self {
        let (low, high) = (
            ratio.confidence_interval_low,
            ratio.confidence_interval_high,
        );
        Self::new(label, ratio.median, low, high)
    }
}

// === impl Chart ===

impl Chart<'_> {
    /// Renders the chart as an SVG document.
    pub(crate) fn render_svg(&self) -> anyhow::Result<String> {
        let mut svg = String::new();
        let extents = self
            .bars
            .iter()
            .flat_map(|bar| [bar.value, bar.error_bar_high]);
        let axis_max = extents
            .chain(self.performance_target)
            .filter(|value| value.is_finite());
        let axis_max = axis_max.fold(f64::MIN_POSITIVE, f64::max) * 1.08;
        let result = if self.logarithmic {
            let values = self.bars.iter().map(|bar| bar.value);
            let axis_min = values.filter(|value| *value > 0.0).fold(axis_max, f64::min);
            let axis_min = 10_f64.powf(axis_min.log10().floor());
            self.draw_with_axis((axis_min..axis_max).log_scale(), axis_min, &mut svg)
        } else {
            self.draw_with_axis(0.0..axis_max, 0.0, &mut svg)
        };
        result.map_err(|error| anyhow!("drawing {}: {error}", self.title))?;
        Ok(svg + "\n")
    }

    fn draw_with_axis<X>(
        &self,
        axis: X,
        axis_min: f64,
        svg: &mut String,
    ) -> Result<(), Box<dyn std::error::Error>>
    where
        X: AsRangedCoord<Value = f64>,
        X::CoordDescType: ValueFormatter<f64>,
    {
        let count = self.bars.len() as i32;
        let size = (CHART_WIDTH, 110 + ROW_HEIGHT * self.bars.len() as u32);
        let area = SVGBackend::with_string(svg, size).into_drawing_area();
        area.fill(&WHITE)?;
        let label_style = ("sans-serif", 14).into_font().color(&FOREGROUND_COLOUR);
        let mut chart = ChartBuilder::on(&area)
            .caption(
                self.title,
                ("sans-serif", 17).into_font().color(&FOREGROUND_COLOUR),
            )
            .margin(12)
            .margin_right(28)
            .x_label_area_size(42)
            .y_label_area_size(300)
            .build_cartesian_2d(axis, (0..count - 1).into_segmented())?;
        let label = |position: &SegmentValue<i32>| match position {
            // The first bar is drawn at the top.
            SegmentValue::CenterOf(row) => {
                let bar = self.bars.get((count - 1 - row).max(0) as usize);
                bar.map_or(String::new(), |bar| bar.label.clone())
            }
            _ => String::new(),
        };
        chart
            .configure_mesh()
            .disable_y_mesh()
            .light_line_style(TRANSPARENT)
            .bold_line_style(RGBColor(0xe4, 0xe4, 0xe4))
            .axis_style(FOREGROUND_COLOUR)
            .label_style(label_style)
            .y_labels(self.bars.len())
            .y_label_formatter(&label)
            .x_desc(self.axis_label)
            .draw()?;
        let row_of = |index: usize| count - 1 - index as i32;
        chart.draw_series(self.bars.iter().enumerate().map(|(index, bar)| {
            let (low, high) = (row_of(index), row_of(index) + 1);
            let corners = [
                (axis_min, SegmentValue::Exact(low)),
                (bar.value, SegmentValue::Exact(high)),
            ];
            let colour = if bar.label.starts_with("naru") {
                NARU_COLOUR
            } else {
                OTHER_CANDIDATE_COLOUR
            };
            let mut shape = Rectangle::new(corners, colour.filled());
            shape.set_margin(5, 5, 0, 0);
            shape
        }))?;
        let whiskers = self.bars.iter().enumerate();
        let whiskers = whiskers
            .filter(|(_, bar)| bar.error_bar_low.is_finite() && bar.error_bar_high.is_finite());
        chart.draw_series(whiskers.map(|(index, bar)| {
            let middle = SegmentValue::CenterOf(row_of(index));
            let line = [
                (bar.error_bar_low, middle.clone()),
                (bar.error_bar_high, middle),
            ];
            PathElement::new(line, FOREGROUND_COLOUR.stroke_width(2))
        }))?;
        if let Some(bound) = self.performance_target {
            let line = [
                (bound, SegmentValue::Exact(0)),
                (bound, SegmentValue::Exact(count)),
            ];
            chart.draw_series([PathElement::new(line, RED.stroke_width(1))])?;
        }
        area.present()?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn svg_contains_each_bar_label_once_and_both_bar_colours() {
        let bars = ["nftables", "naru"].map(|label| Bar::new(label, 1.0, 0.9, f64::INFINITY));
        let chart = Chart {
            title: "rates",
            axis_label: "ratio",
            performance_target: Some(0.95),
            bars: &bars,
            logarithmic: false,
        };
        let svg = chart.render_svg().unwrap();
        for label in ["nftables", "naru"] {
            let label_lines = svg.lines().filter(|line| *line == label);
            assert_eq!(label_lines.count(), 1, "{svg}");
        }
        for RGBColor(r, g, b) in [NARU_COLOUR, OTHER_CANDIDATE_COLOUR] {
            assert!(svg.contains(&format!("#{r:02X}{g:02X}{b:02X}")), "{svg}");
        }
        let logarithmic = Chart {
            logarithmic: true,
            ..chart
        };
        assert!(logarithmic.render_svg().unwrap().contains("naru"));
    }
}
