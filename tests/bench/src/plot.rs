//! A minimal SVG line chart with a few series and linear or logarithmic axes.

use std::fmt::Write as _;

const WIDTH: f64 = 640.0;
const HEIGHT: f64 = 400.0;
const MARGIN_LEFT: f64 = 80.0;
const MARGIN_RIGHT: f64 = 20.0;
const MARGIN_TOP: f64 = 50.0;
const MARGIN_BOTTOM: f64 = 60.0;
/// A palette that is safe for red-green colour blindness.
const COLOURS: [&str; 4] = ["#0072b2", "#d55e00", "#009e73", "#cc79a7"];

/// A chart's title, axis labels and data.
pub(crate) struct Chart {
    pub(crate) title: String,
    pub(crate) x_label: String,
    pub(crate) y_label: String,
    /// Name and points of each line.
    pub(crate) series: Vec<(String, Vec<(f64, f64)>)>,
}

/// An axis, which maps values to positions from 0 to 1.
struct Axis {
    low: f64,
    high: f64,
    logarithmic: bool,
}

impl Axis {
    /// Creates an axis that fits the values; it is logarithmic if they span more than a factor of 20.
    fn from_values(values: impl Iterator<Item = f64> + Clone) -> Self {
        let low = values.clone().fold(f64::INFINITY, f64::min);
        let high = values.fold(f64::NEG_INFINITY, f64::max);
        let logarithmic = low > 0.0 && high / low > 20.0;
        let (low, high) = if logarithmic {
            (10_f64.powf(low.log10().floor()), 10_f64.powf(high.log10().ceil()))
        } else {
            (0.0, round_up(high))
        };
        Self { low, high, logarithmic }
    }

    fn position(&self, value: f64) -> f64 {
        if self.logarithmic {
            (value / self.low).log10() / (self.high / self.low).log10()
        } else {
            (value - self.low) / (self.high - self.low)
        }
    }

    fn ticks(&self) -> Vec<f64> {
        if !self.logarithmic {
            return (0..=5_u8)
                .map(|step| self.low + (self.high - self.low) * f64::from(step) / 5.0)
                .collect();
        }
        let mut marks = vec![self.low];
        while let Some(last) = marks.last().filter(|last| **last * 10.0 <= self.high * 1.001) {
            marks.push(last * 10.0);
        }
        marks
    }
}

/// Rounds up to 1, 2, 2.5 or 5 times a power of ten.
fn round_up(value: f64) -> f64 {
    let power = 10_f64.powf(value.max(1e-9).log10().floor());
    [1.0, 2.0, 2.5, 5.0, 10.0]
        .into_iter()
        .map(|step| step * power)
        .find(|round| *round >= value)
        .unwrap_or(power * 10.0)
}

fn tick_label(value: f64) -> String {
    match value {
        v if v >= 1e6 => format!("{} M", v / 1e6),
        v if v >= 1e4 => format!("{} k", v / 1e3),
        v if v >= 10.0 || v.fract() == 0.0 => format!("{v:.0}"),
        v => format!("{v:.2}"),
    }
}

/// The chart as an SVG document.
pub(crate) fn render_svg(chart: &Chart) -> String {
    let points = || chart.series.iter().flat_map(|(_, points)| points.iter().copied());
    let (x_axis, y_axis) = (
        Axis::from_values(points().map(|point| point.0)),
        Axis::from_values(points().map(|point| point.1)),
    );
    let x = |value: f64| MARGIN_LEFT + x_axis.position(value) * (WIDTH - MARGIN_LEFT - MARGIN_RIGHT);
    let y = |value: f64| HEIGHT - MARGIN_BOTTOM - y_axis.position(value) * (HEIGHT - MARGIN_TOP - MARGIN_BOTTOM);
    let mut text = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"{WIDTH}\" height=\"{HEIGHT}\" fill=\"#fff\"/>\n\
         <text x=\"{MARGIN_LEFT}\" y=\"20\" font-size=\"15\">{}</text>\n",
        chart.title
    );
    let (bottom, right) = (HEIGHT - MARGIN_BOTTOM, WIDTH - MARGIN_RIGHT);
    for tick in y_axis.ticks() {
        let at = y(tick);
        let _ = writeln!(
            text,
            "<path d=\"M{MARGIN_LEFT} {at:.1}H{right}\" stroke=\"#ddd\"/><text x=\"{}\" y=\"{:.1}\" text-anchor=\"end\">{}</text>",
            MARGIN_LEFT - 6.0,
            at + 4.0,
            tick_label(tick)
        );
    }
    for tick in x_axis.ticks() {
        let at = x(tick);
        let _ = writeln!(
            text,
            "<path d=\"M{at:.1} {MARGIN_TOP}V{bottom}\" stroke=\"#eee\"/><text x=\"{at:.1}\" y=\"{}\" text-anchor=\"middle\">{}</text>",
            bottom + 16.0,
            tick_label(tick)
        );
    }
    let _ = writeln!(
        text,
        "<text x=\"{}\" y=\"{}\" text-anchor=\"middle\">{}</text>\n\
         <text transform=\"translate(16 {}) rotate(-90)\" text-anchor=\"middle\">{}</text>",
        (MARGIN_LEFT + right) / 2.0,
        HEIGHT - 18.0,
        chart.x_label,
        (MARGIN_TOP + bottom) / 2.0,
        chart.y_label
    );
    for ((at, (name, points)), colour) in chart.series.iter().enumerate().zip(COLOURS.iter().cycle()) {
        let line: Vec<String> = points
            .iter()
            .map(|point| format!("{:.1},{:.1}", x(point.0), y(point.1)))
            .collect();
        let _ = writeln!(
            text,
            "<polyline points=\"{}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"2\"/>",
            line.join(" ")
        );
        for point in points {
            let _ = writeln!(
                text,
                "<circle cx=\"{:.1}\" cy=\"{:.1}\" r=\"3\" fill=\"{colour}\"/>",
                x(point.0),
                y(point.1)
            );
        }
        #[allow(clippy::cast_precision_loss, reason = "a handful of series")]
        let left = MARGIN_LEFT + 10.0 + 190.0 * at as f64;
        let _ = writeln!(text, "<text x=\"{left}\" y=\"40\" fill=\"{colour}\">{name}</text>");
    }
    text.push_str("</svg>\n");
    text
}
