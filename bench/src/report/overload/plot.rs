//! Plot of goodput and p99 against the offered load, in two panels.

use super::Series;
use crate::{
    meter::Record,
    report::{
        plots::{FONT, axis_label, range},
        tables::thousands,
    },
    suite::overload::LOADS,
};
use plotters::{
    coord::{Shift, ranged1d::ValueFormatter},
    prelude::*,
};
use std::error::Error;

/// Width and height in pixels.
const SIZE: (u32, u32) = (1100, 500);
/// The height in pixels of the legend, which is below the panels so that it covers no line.
const LEGEND_HEIGHT: u32 = 40;
/// Colors of Okabe and Ito's palette, which color-blind readers can distinguish.
const COLORS: [RGBColor; 4] =
    [RGBColor(0, 158, 115), RGBColor(213, 94, 0), RGBColor(0, 114, 178), RGBColor(204, 121, 167)];

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type Points = Vec<(f64, f64)>;

struct Panel {
    title: &'static str,
    y: &'static str,
    /// The points of each system.
    lines: Vec<Points>,
}

impl Panel {
    fn values(&self) -> impl Iterator<Item = f64> {
        self.lines.iter().flatten().map(|(_, value)| *value)
    }
}

/// Returns a metric of the open loops, by their load as a multiple of the capacity.
fn points(series: &Series<'_>, metric: fn(&Record) -> Option<f64>) -> Points {
    let open = series.runs.iter().filter(|run| run.offered > 0.0);
    open.filter_map(|run| Some((run.offered / series.capacity, metric(run)?))).collect()
}

/// A run without a success has no latency.
fn p99_ms(run: &Record) -> Option<f64> {
    (run.operations > 0).then_some(run.p99_us / 1e3)
}

pub(super) fn svg(all: &[Series<'_>]) -> Result<String, Box<dyn Error>> {
    let lines = |metric| all.iter().map(|series| points(series, metric)).collect();
    let goodput =
        Panel { title: "Goodput", y: "successful writes/s", lines: lines(|run| Some(run.goodput)) };
    let p99 = Panel { title: "p99 latency", y: "ms, logarithmic", lines: lines(p99_ms) };
    let mut svg = String::new();
    {
        let root = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
        root.fill(&WHITE)?;
        let (panels, below) = root.split_vertically(SIZE.1 - LEGEND_HEIGHT);
        let (left, right) = panels.split_horizontally(SIZE.0 / 2);
        let highest = goodput.values().fold(1.0, f64::max);
        panel(&left, &goodput, 0.0..1.05 * highest)?;
        // The axis includes 1 to 10 ms, so that it always has two labels.
        panel(&right, &p99, range(p99.values().chain([1.0, 10.0])).log_scale())?;
        legend(&below, all)?;
        root.present()?;
    }
    Ok(svg)
}

fn panel<Y>(area: &Area<'_>, panel: &Panel, y: Y) -> Result<(), Box<dyn Error>>
where
    Y: plotters::coord::ranged1d::AsRangedCoord<Value = f64>,
    Y::CoordDescType: ValueFormatter<f64>,
{
    let x = range(LOADS.into_iter()).log_scale().with_key_points(LOADS.to_vec());
    let mut chart = ChartBuilder::on(area)
        .caption(panel.title, ("sans-serif", 20))
        .margin(12)
        .x_label_area_size(45)
        .y_label_area_size(80)
        .build_cartesian_2d(x, y)?;
    chart
        .configure_mesh()
        .x_desc("offered load / the system's capacity")
        .y_desc(panel.y)
        .x_label_formatter(&axis_label)
        .y_label_formatter(&axis_label)
        .label_style(FONT)
        .light_line_style(TRANSPARENT)
        .draw()?;
    for (points, color) in panel.lines.iter().zip(COLORS.iter().cycle()) {
        let style = color.filled().stroke_width(2);
        chart.draw_series(LineSeries::new(points.iter().copied(), style).point_size(3))?;
    }
    Ok(())
}

fn legend(area: &Area<'_>, all: &[Series<'_>]) -> Result<(), Box<dyn Error>> {
    let entries = area.margin(0, 0, 20, 0).split_evenly((1, all.len()));
    for ((entry, series), color) in entries.iter().zip(all).zip(COLORS.iter().cycle()) {
        entry.draw(&PathElement::new([(0, 16), (20, 16)], color.stroke_width(3)))?;
        let label = format!("{}, capacity {}/s", series.system, thousands(series.capacity));
        entry.draw(&Text::new(label, (26, 11), FONT))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::overload::{series, tests::run};

    #[test]
    fn a_run_without_a_success_has_a_goodput_but_no_latency() {
        let records = [run("etcd", 0.0, 100.0), run("etcd", 50.0, 49.0), run("etcd", 400.0, 0.0)];
        let all = series(&records);
        assert_eq!(points(&all[0], |run| Some(run.goodput)), [(0.5, 49.0), (4.0, 0.0)]);
        assert_eq!(points(&all[0], p99_ms), [(0.5, 25.0)]);
        let svg = svg(&all).unwrap();
        assert_eq!(svg.matches("<circle").count(), 3);
        assert!(svg.contains("etcd, capacity 100/s"), "{svg}");
    }
}
