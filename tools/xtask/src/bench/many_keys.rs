//! The table and the plot of the benchmark with a key per order.

use crate::shell::{TaskResult, at};
use dlock_bench::{rate_text, time_text};
use plotters::prelude::*;
use serde_json::Value;
use std::fmt::Write;
use std::path::Path;

/// The plot has no background, so its colours must show on both white and black.
const INK: RGBColor = RGBColor(0x76, 0x7d, 0x86);
const WIN: RGBColor = RGBColor(0x2b, 0x7f, 0xe0);
const LOSS: RGBColor = RGBColor(0xd5, 0x5e, 0x00);
const BAR_HEIGHT: u32 = 26;

/// The results of dlock and of another lock under one load.
struct Pair<'a> {
    dlock: &'a Value,
    other: &'a Value,
}

impl Pair<'_> {
    fn name(&self, field: &str) -> &str {
        self.other[field].as_str().unwrap_or_default()
    }

    fn ratio(&self) -> f64 {
        number(self.dlock, "rate") / number(self.other, "rate")
    }

    fn both(&self, figure: impl Fn(&Value) -> String) -> String {
        format!("{} / {}", figure(self.dlock), figure(self.other))
    }
}

fn number(row: &Value, field: &str) -> f64 {
    row[field].as_f64().unwrap_or_default()
}

/// Draws the plot, and returns the table. Among the rows of one store and load, dlock's comes first.
pub(super) fn report(rows: &[Value], plot: &Path) -> TaskResult<String> {
    let loads = rows.chunk_by(|_, next| next["lock"] != "dlock");
    let pairs = loads.flat_map(|rows| rows[1..].iter().map(|other| Pair { dlock: &rows[0], other }));
    let mut pairs: Vec<_> = pairs.collect();
    let first_row = |pair: &Pair<'_>| {
        rows.iter().position(|row| row["lock"] == pair.other["lock"] && row["store"] == pair.other["store"])
    };
    pairs.sort_by_key(first_row);
    draw(&pairs, plot).map_err(at(plot))?;
    let mut text = String::from(
        "| store / other lock | load | per second | ratio | round trips of the median acquire | connections |\n|---|---|---:|---:|---:|---:|\n",
    );
    let mut previous = String::new();
    for pair in &pairs {
        let title = format!("{} / {}", pair.name("store"), pair.name("lock"));
        let cells = [
            if std::mem::replace(&mut previous, title.clone()) == title { String::new() } else { title },
            pair.name("load").to_owned(),
            pair.both(|row| rate_text(number(row, "rate"))),
            format!("**{:.2}**", pair.ratio()),
            pair.both(|row| format!("{:.1}", number(row, "median_acquire") / number(row, "round_trip"))),
            pair.both(|row| row["connections"].to_string()),
        ];
        let _ = writeln!(text, "| {} |", cells.join(" | "));
    }
    let shortest = rows.iter().filter_map(|row| row["round_trip"].as_u64()).min().unwrap_or_default();
    Ok(format!("{text}\nThe shortest median round trip of a run was {}.\n", time_text(shortest)))
}

/// Each bar starts at a ratio of 1, on a scale of doublings.
fn draw(pairs: &[Pair<'_>], path: &Path) -> Result<(), Box<dyn std::error::Error>> {
    let font = |size| ("sans-serif", size).into_font().color(&INK);
    let count = u32::try_from(pairs.len())?;
    let area = SVGBackend::new(path, (900, 90 + BAR_HEIGHT * count)).into_drawing_area();
    let doublings = || pairs.iter().map(|pair| pair.ratio().log2());
    let across = doublings().fold(-1.0, f64::min).floor()..doublings().fold(1.0, f64::max).ceil();
    let mut chart = ChartBuilder::on(&area)
        .caption("Rate of dlock as a ratio to another lock (higher is better)", font(20))
        .margin(14)
        .margin_left(400)
        .x_label_area_size(26)
        .build_cartesian_2d(across.clone(), f64::from(count)..0.0)?;
    chart
        .configure_mesh()
        .disable_y_mesh()
        .x_labels(8)
        .max_light_lines(0)
        .bold_line_style(INK.mix(0.25))
        .axis_style(INK)
        .label_style(font(15))
        .x_label_formatter(&|doublings| {
            if doublings.fract() == 0.0 { doublings.exp2().to_string() } else { String::new() }
        })
        .draw()?;
    for (row, pair) in (0..count).map(f64::from).zip(pairs) {
        let colour = if pair.ratio() < 1.0 { LOSS } else { WIN };
        chart.draw_series([Rectangle::new([(0.0, row + 0.15), (pair.ratio().log2(), row + 0.85)], colour.filled())])?;
        let label = format!("{} / {}: {}", pair.name("store"), pair.name("lock"), pair.name("load"));
        area.draw_text(&label, &font(17), (8, chart.backend_coord(&(across.start, row + 0.25)).1))?;
    }
    Ok(area.present()?)
}
