//! Draws the ratios of [`Comparison`]s, with a column for each store.

use super::Comparison;
use crate::subject::Result;
use plotters::coord::Shift;
use plotters::prelude::*;
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

/// The plot has no background. This grey and the colours have a contrast of at least 3.5 with both white and black.
const INK: RGBColor = RGBColor(0x76, 0x7d, 0x86);
const COLOURS: [RGBColor; 3] = [RGBColor(0xd5, 0x5e, 0x00), RGBColor(0x2b, 0x7f, 0xe0), RGBColor(0x00, 0x96, 0x6e)];
const PANEL_WIDTH: u32 = 300;
const PANEL_HEIGHT: u32 = 220;
const HEADING_HEIGHT: u32 = 34;

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// A row of panels.
struct Figure {
    heading: &'static str,
    ratio: fn(&Comparison) -> f64,
}

const FIGURES: [Figure; 2] = [
    Figure { heading: "Rate of dlock, as a ratio to the usual lock (higher is better)", ratio: Comparison::rate_ratio },
    Figure {
        heading: "Longest wait with dlock, as a ratio to the usual lock (lower is better)",
        ratio: Comparison::wait_ratio,
    },
];

/// Writes an SVG file that is readable on light and dark backgrounds.
///
/// # Errors
/// Fails if the file can't be written.
pub fn plot(comparisons: &[Comparison], path: &Path) -> Result<()> {
    let stores: Vec<_> = comparisons.chunk_by(|one, next| one.store == next.store).collect();
    let holds: BTreeSet<_> = comparisons.iter().map(|comparison| comparison.contention.hold).collect();
    let lines: Vec<_> = holds.into_iter().zip(COLOURS.into_iter().cycle()).collect();
    let width = PANEL_WIDTH * u32::try_from(stores.len().max(2))?;
    let figures_height = 2 * (HEADING_HEIGHT + PANEL_HEIGHT);
    let area = SVGBackend::new(path, (width, figures_height + HEADING_HEIGHT)).into_drawing_area();
    let (figures, legend) = area.split_vertically(figures_height);
    for (figure, row) in FIGURES.iter().zip(figures.split_evenly((FIGURES.len(), 1))) {
        let (heading, panels) = row.split_vertically(HEADING_HEIGHT);
        heading.draw_text(figure.heading, &font(20), (8, 10))?;
        for (of_store, panel) in stores.iter().zip(panels.split_evenly((1, stores.len()))) {
            draw_panel(&panel, of_store, figure, &lines)?;
        }
    }
    for (left, (hold, colour)) in (50..).step_by(170).zip(&lines) {
        legend.draw(&PathElement::new([(left, 16), (left + 24, 16)], colour.stroke_width(3)))?;
        legend.draw_text(&format!("holds of {} ms", hold.as_millis()), &font(17), (left + 32, 10))?;
    }
    Ok(area.present()?)
}

fn font(size: u32) -> TextStyle<'static> {
    ("sans-serif", size).into_font().color(&INK)
}

fn draw_panel(area: &Area<'_>, of_store: &[Comparison], figure: &Figure, lines: &[(Duration, RGBColor)]) -> Result<()> {
    let point = |comparison: &Comparison| (f64::from(comparison.contention.clients), (figure.ratio)(comparison));
    let clients: Vec<f64> = of_store.iter().map(|comparison| point(comparison).0).collect();
    let across = widened(&clients, 1.4);
    let ratios: Vec<f64> = of_store.iter().map(figure.ratio).chain([1.0]).collect();
    let highest = widened(&ratios, 1.15).end;
    let mut ticks = clients;
    ticks.sort_by(f64::total_cmp);
    ticks.dedup();
    let mut chart = ChartBuilder::on(area)
        .caption(of_store[0].title(), font(17))
        .margin(6)
        .x_label_area_size(38)
        .y_label_area_size(42)
        .build_cartesian_2d(across.clone().log_scale().with_key_points(ticks), 0.0..highest)?;
    chart
        .configure_mesh()
        .disable_x_mesh()
        .y_labels(6)
        .max_light_lines(0)
        .bold_line_style(INK.mix(0.25))
        .axis_style(INK)
        .label_style(font(15))
        .x_label_formatter(&|clients| format!("{clients:.0}"))
        .x_desc("clients")
        .draw()?;
    chart.draw_series(LineSeries::new([(across.start, 1.0), (across.end, 1.0)], INK.stroke_width(2)))?;
    for (hold, colour) in lines {
        let points = of_store.iter().filter(|comparison| comparison.contention.hold == *hold).map(point);
        chart.draw_series(LineSeries::new(points, colour.filled().stroke_width(2)).point_size(4))?;
    }
    Ok(())
}

/// Returns the range of the values, with room on both sides.
fn widened(values: &[f64], factor: f64) -> Range<f64> {
    let lowest = values.iter().copied().fold(f64::MAX, f64::min);
    let highest = values.iter().copied().fold(f64::MIN, f64::max);
    lowest / factor..highest * factor
}
