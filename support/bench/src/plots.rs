//! Draws the results of a report as SVG plots.

use crate::report::{Report, Row};
use crate::spec::Role;
use crate::subject::Result;
use plotters::prelude::*;
use std::path::{Path, PathBuf};

struct Line {
    subject: String,
    role: Role,
    points: Vec<(f64, f64)>,
}

struct Plot {
    /// The suffix that follows the store name in the file name.
    name: &'static str,
    title: String,
    x_label: &'static str,
    y_label: &'static str,
    lines: Vec<Line>,
}

/// Writes up to three plots per store to a folder, and returns the paths of the files.
///
/// # Errors
/// Fails if a file can't be written.
pub fn write(report: &Report, folder: &Path) -> Result<Vec<PathBuf>> {
    std::fs::create_dir_all(folder)?;
    let mut written = Vec::new();
    for store in report.stores() {
        let rows = |filter: &dyn Fn(&Row) -> bool| -> Vec<&Row> {
            report.rows.iter().filter(|row| row.store == store && filter(row)).collect()
        };
        let uncontended = rows(&|row| row.workload == "1 task × 1 key");
        // Skip workloads that have a hold time or use several processes.
        let hand_overs = rows(&|row| row.contended && row.workload == format!("{} tasks × 1 key", row.tasks));
        let plots = [
            Plot {
                name: "latency",
                title: format!("{store}: 1 task × 1 key"),
                x_label: "one in N pairs takes longer",
                y_label: "microseconds",
                lines: uncontended.into_iter().map(distribution).collect(),
            },
            Plot {
                name: "hand-overs",
                title: format!("{store}: tasks that share one key"),
                x_label: "tasks",
                y_label: "hand-overs/s",
                lines: rates_by_tasks(&hand_overs),
            },
            Plot {
                name: "pairs",
                title: format!("{store}: each task has its own key"),
                x_label: "tasks",
                y_label: "pairs/s",
                lines: rates_by_tasks(&rows(&|row| !row.contended)),
            },
        ];
        for plot in plots {
            if plot.lines.iter().any(|line| line.points.len() > 1) {
                let path = folder.join(format!("{store}-{}.svg", plot.name));
                draw(&path, &plot).map_err(|error| format!("{}: {error}", path.display()))?;
                written.push(path);
            }
        }
    }
    Ok(written)
}

#[allow(clippy::cast_precision_loss, reason = "only for display")]
fn distribution(row: &Row) -> Line {
    let quantiles = row.times.iter().filter(|(quantile, _)| *quantile < 1.0);
    let points = quantiles.map(|(quantile, nanos)| (1.0 / (1.0 - quantile), *nanos as f64 / 1e3));
    Line { subject: row.subject.clone(), role: row.role, points: points.collect() }
}

fn rates_by_tasks(rows: &[&Row]) -> Vec<Line> {
    let mut lines: Vec<Line> = Vec::new();
    for row in rows {
        // The axis is logarithmic, so it can't show 0.
        let point = (f64::from(row.tasks), row.rate.max(0.1));
        match lines.iter_mut().find(|line| line.subject == row.subject) {
            Some(line) => line.points.push(point),
            None => lines.push(Line { subject: row.subject.clone(), role: row.role, points: vec![point] }),
        }
    }
    lines
}

fn draw(path: &Path, plot: &Plot) -> Result<(), Box<dyn std::error::Error>> {
    let range = |coordinate: fn(&(f64, f64)) -> f64| {
        let values = || plot.lines.iter().flat_map(|line| &line.points).map(coordinate);
        (values().fold(f64::MAX, f64::min) / 1.2)..(values().fold(f64::MIN, f64::max) * 1.2)
    };
    let area = SVGBackend::new(path, (900, 560)).into_drawing_area();
    area.fill(&WHITE)?;
    let mut chart = ChartBuilder::on(&area)
        .caption(&plot.title, ("sans-serif", 20))
        .margin(12)
        .x_label_area_size(40)
        .y_label_area_size(70)
        .build_cartesian_2d(range(|point| point.0).log_scale(), range(|point| point.1).log_scale())?;
    chart.configure_mesh().x_desc(plot.x_label).y_desc(plot.y_label).draw()?;
    for (index, line) in plot.lines.iter().enumerate() {
        let (color, width) = match line.role {
            Role::Dlock => (RED.to_rgba(), 3),
            Role::Peer => (Palette99::pick(index + 2).to_rgba(), 1),
            _ => (BLACK.to_rgba(), 2),
        };
        let points = line.points.iter().copied();
        let series = chart.draw_series(LineSeries::new(points, color.stroke_width(width)).point_size(3))?;
        let legend = move |(x, y): (i32, i32)| PathElement::new([(x, y), (x + 18, y)], color.stroke_width(width));
        series.label(&line.subject).legend(legend);
    }
    let mut labels = chart.configure_series_labels();
    labels.background_style(WHITE.mix(0.8)).border_style(BLACK.mix(0.3));
    labels.draw()?;
    area.present()?;
    Ok(())
}
