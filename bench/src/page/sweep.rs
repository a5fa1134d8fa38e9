//! The figure of a sweep: which settings are worth choosing, as a picture of what each costs and
//! what it gives.

use super::{
    axis::{Axis, Scale},
    drawing::{Anchor, Drawing, Shape},
    figure::{Figure, Room, Series, columns, rungs},
};
use crate::{
    Probed, SweepReport, SweepRow, Table,
    format::{fresh_percent, grouped, milliseconds, percent, time},
};

const FRONT: Series = Series { class: "front", name: "nothing is better", shape: Shape::Diamond };
const OTHER: Series = Series { class: "other", name: "another is better", shape: Shape::Circle };

/// Latency against freshness; `None` if no setting has both.
pub fn figure(report: &SweepReport) -> Option<Figure> {
    let points: Vec<(&SweepRow, f64, &Probed)> = (report.rows.iter())
        .filter_map(|row| Some((row, row.knee.read_p99_ms?, row.fresh_at_0.as_ref()?)))
        .filter(|(_, ms, probed)| *ms > 0.0 && probed.reads > 0)
        .collect();
    if points.is_empty() {
        return None;
    }
    let row = |(row, ms, probed): &(&SweepRow, f64, &Probed)| {
        let likely = format!("{} to {}", percent(probed.likely.low), percent(probed.likely.high));
        let fresh = fresh_percent(probed.reads, probed.fresh);
        [row.name(), milliseconds(*ms), grouped(probed.reads), fresh, likely]
    };
    Some(Figure {
        title: "What a read costs, and how probably it is fresh at once".into(),
        caption: "Up and to the left is better. Reads were sent as soon as the write was acknowledged. A hollow mark had no stale \
                  read and stands at 1 - 3/n: n reads cannot show more. What is best also in writes, throughput and failures \
                  is marked, so a mark may look beaten here and be the best elsewhere."
            .into(),
        series: vec![FRONT, OTHER],
        drawings: [Room::Wide, Room::Narrow].map(|room| draw(&points, room)),
        is_half: false,
        table: Table::new(
            ["", "reads p99 ms", "reads at once", "fresh %", "95 % interval"],
            points.iter().map(row).collect(),
        ),
    })
}

fn draw(points: &[(&SweepRow, f64, &Probed)], room: Room) -> Drawing {
    let (width, height) = (room.width(), if room == Room::Narrow { 300.0 } else { 400.0 });
    let (left, right, top, bottom) = (58.0, width - 14.0, 14.0, height - 44.0);
    let mut drawing = Drawing::new(width, height);
    let shown = |probed: &Probed| probed.share().unwrap_or(0.0).min(probed.ceiling());
    let all = || points.iter().map(|(_, ms, _)| *ms);
    let (fastest, slowest) = (all().fold(f64::MAX, f64::min), all().fold(0.0, f64::max));
    // room for the names at the right
    let x = Axis::new(Scale::Log, (fastest / 1.3, slowest * 1.8), (left, right));
    let best = points.iter().map(|(.., probed)| probed.ceiling()).fold(0.9, f64::max);
    let y = Axis::new(Scale::Nines, (0.0, 1.0 - (1.0 - best) * 0.5), (bottom, top));
    rungs(&mut drawing, &y, 6, (left, right), |share| format!("{} %", (share * 1e8).round() / 1e6));
    let title = "99 % of reads within (log)";
    columns(&mut drawing, (&x, title), room, (left, right), (top, bottom), |ms| {
        time((ms * 1000.0).round() as u64)
    });
    let place_of = |(_, ms, probed): &(&SweepRow, f64, &Probed)| (x.at(*ms), y.at(shown(probed)));
    let marks: Vec<(f64, f64)> = points.iter().map(place_of).collect();
    let n_differs = points.iter().any(|(row, ..)| row.n != points[0].0.n);
    let name_width = if n_differs { 78.0 } else { 50.0 };
    let mut names: Vec<(f64, f64)> = Vec::new();
    for (point, at) in points.iter().zip(&marks) {
        let (row, ms, probed) = point;
        let series = if row.on_front { FRONT } else { OTHER };
        let hollow = if probed.fresh == probed.reads { " hollow" } else { "" };
        let (class, at) = (series.class, *at);
        let fresh = fresh_percent(probed.reads, probed.fresh);
        let tip = format!("{}: p99 {} ms, {fresh} % fresh at once", row.name(), milliseconds(*ms));
        drawing.mark(&format!("mark {class}{hollow}"), series.shape, at, &tip);
        // a name moves down until it covers no other, and no mark
        let mut place = (at.0 + 9.0, at.1 + 4.0);
        let is_taken = |place: (f64, f64)| {
            let by_name = |other: &(f64, f64)| {
                (place.0 - other.0).abs() < name_width && (place.1 - other.1).abs() < 13.0
            };
            let by_mark = |mark: &(f64, f64)| {
                (-6.0..name_width + 6.0).contains(&(mark.0 - place.0))
                    && (mark.1 + 4.0 - place.1).abs() < 10.0
            };
            names.iter().any(by_name) || marks.iter().any(by_mark)
        };
        while is_taken(place) && place.1 < bottom - 14.0 {
            place.1 += 13.0;
        }
        names.push(place);
        let short = if n_differs { row.name() } else { format!("r={} w={}", row.r, row.w) };
        drawing.text(&format!("name {class}"), place, Anchor::Start, &short);
    }
    drawing
}
