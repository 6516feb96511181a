//! The plots of the benchmarks behind a network.

use super::row::{Pair, steps, text};
use plotters::prelude::*;
use serde_json::Value;
use std::path::Path;

/// The plots have no background, so their colours must show on both white and black.
const INK: RGBColor = RGBColor(0x76, 0x7d, 0x86);
const WIN: RGBColor = RGBColor(0x2b, 0x7f, 0xe0);
const LOSS: RGBColor = RGBColor(0xd5, 0x5e, 0x00);
const LINES: [RGBColor; 6] =
    [LOSS, WIN, RGBColor(0x00, 0x96, 0x6e), RGBColor(0xb0, 0x5c, 0xc8), RGBColor(0xa0, 0x84, 0x00), INK];
const WIDTH: u32 = 900;
const BAR_HEIGHT: u32 = 26;

type Drawn = Result<(), Box<dyn std::error::Error>>;

fn font(size: u32) -> TextStyle<'static> {
    ("sans-serif", size).into_font().color(&INK)
}

/// Each bar starts at a ratio of 1, on a scale of doublings.
pub(super) fn ratios(pairs: &[Pair<'_>], path: &Path) -> Drawn {
    let bars: Vec<_> = pairs.iter().filter_map(|pair| Some((pair, pair.ratio()?))).collect();
    if bars.is_empty() {
        return Ok(());
    }
    let count = u32::try_from(bars.len())?;
    let area = SVGBackend::new(path, (WIDTH, 90 + BAR_HEIGHT * count)).into_drawing_area();
    let doublings = || bars.iter().map(|(_, ratio)| ratio.log2());
    let across = doublings().fold(-1.0, f64::min).floor()..doublings().fold(1.0, f64::max).ceil();
    area.draw_text("dlock as a ratio to another lock (above 1, dlock is better)", &font(20), (8, 12))?;
    let mut chart = ChartBuilder::on(&area)
        .margin(14)
        .margin_top(46)
        .margin_left(470)
        .x_label_area_size(26)
        .build_cartesian_2d(across, f64::from(count)..0.0)?;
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
    for (row, (pair, ratio)) in (0..count).map(f64::from).zip(bars) {
        // The figure stands on the free side of the line at 1.
        let (colour, offset) = if ratio < 1.0 { (LOSS, 6) } else { (WIN, -36) };
        chart.draw_series([Rectangle::new([(0.0, row + 0.15), (ratio.log2(), row + 0.85)], colour.filled())])?;
        let (middle, top) = chart.backend_coord(&(0.0, row + 0.25));
        let figure = if pair.is_standby() { "price of " } else { "" };
        area.draw_text(&format!("{}: {figure}{}", pair.title(), text(pair.dlock, "load")), &font(17), (8, top))?;
        area.draw_text(&format!("{ratio:.2}"), &font(17), (middle + offset, top))?;
    }
    Ok(area.present()?)
}

/// Draws a panel for one client and one for ten, with a line for each store.
pub(super) fn overload(rows: &[Value], path: &Path) -> Drawn {
    let area = SVGBackend::new(path, (WIDTH, 380)).into_drawing_area();
    let (panels, legend) = area.split_vertically(346);
    let stores: Vec<_> = rows.chunk_by(|one, next| one["store"] == next["store"]).zip(LINES.iter().cycle()).collect();
    for (load, panel) in ["tries, 1 client", "tries, 10 clients"].into_iter().zip(panels.split_evenly((1, 2))) {
        let points = |rows: &[Value]| Vec::from_iter(rows.iter().filter(|row| row["load"] == load).flat_map(steps));
        let highest = points(rows).iter().map(|(_, rate)| *rate).fold(1.0, f64::max);
        let mut chart = ChartBuilder::on(&panel)
            .caption(load, font(20))
            .margin(10)
            .x_label_area_size(42)
            .y_label_area_size(52)
            .build_cartesian_2d(0.0..5.2, 0.0..highest * 1.1)?;
        chart
            .configure_mesh()
            .x_labels(6)
            .y_labels(7)
            .max_light_lines(0)
            .bold_line_style(INK.mix(0.25))
            .axis_style(INK)
            .label_style(font(15))
            .x_desc("arriving calls / capacity")
            .y_desc("completed calls / capacity")
            .draw()?;
        for &(of_store, colour) in &stores {
            chart.draw_series(LineSeries::new(points(of_store), colour.filled().stroke_width(2)).point_size(3))?;
        }
    }
    for (left, (of_store, colour)) in (20..).step_by(120).zip(stores) {
        legend.draw(&PathElement::new([(left, 16), (left + 24, 16)], colour.stroke_width(3)))?;
        legend.draw_text(&text(&of_store[0], "store"), &font(17), (left + 32, 10))?;
    }
    Ok(area.present()?)
}
