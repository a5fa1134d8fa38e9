//! Latency by percentile, in the form that Gil Tene gave it with the HDR histogram: the rarer, the further to the right, with as much
//! room from 99 to 99.9 % as from 90 to 99 %. A tail that an average hides is half of this picture.

use super::{
    axis::{Axis, Scale},
    drawing::{Drawing, Point, Shape},
    figure::{Figure, READS, Room, Series, WRITES, columns, rungs},
};
use crate::{
    Latencies, Report, Table,
    format::{milliseconds, time},
};

const PREDICTED: Series =
    Series { class: "predicted", name: "predicted p99", shape: Shape::Diamond };

/// The figure, beside another one or alone; `None` if nothing succeeded.
pub fn figure(report: &Report, is_half: bool) -> Option<Figure> {
    let all = [(READS, &report.reads.latencies_us), (WRITES, &report.writes.latencies_us)];
    let curves: Vec<(Series, &Latencies)> =
        all.into_iter().filter(|(_, latencies)| latencies.total() > 0).collect();
    if curves.is_empty() {
        return None;
    }
    let predicted: Vec<(&str, f64)> = (report.prediction.iter())
        .flat_map(|it| [("reads", it.read_p99_ms), ("writes", it.write_p99_ms)])
        .filter(|(_, ms)| *ms > 0.0)
        .collect();
    let mut series: Vec<Series> = curves.iter().map(|(series, _)| *series).collect();
    series.extend((!predicted.is_empty()).then_some(PREDICTED));
    let waited = match report.schedule {
        Some(_) => "from the moment an operation was due",
        None => "from the sending of an operation: a closed loop sends less while it waits",
    };
    Some(Figure {
        title: "How long it took, by percentile".into(),
        caption: format!("Counted {waited}. Both axes are logarithmic."),
        series,
        drawings: [if is_half { Room::Half } else { Room::Wide }, Room::Narrow]
            .map(|room| draw(&curves, &predicted, room)),
        is_half,
        table: table(&curves),
    })
}

const LADDER: [f64; 11] = [0.0, 0.25, 0.5, 0.75, 0.9, 0.95, 0.99, 0.999, 0.9999, 0.99999, 1.0];

/// What a percentile of so few operations would say is only the slowest of them: the ladder ends there.
fn is_known(share: f64, total: u64) -> bool {
    share == 1.0 || (1.0 - share) * total as f64 >= 1.0
}

fn table(curves: &[(Series, &Latencies)]) -> Table {
    let most = curves.iter().map(|(_, latencies)| latencies.total()).max().unwrap_or(0);
    let cell = |latencies: &Latencies, share: f64| match latencies.quantile(share) {
        Some(micros) if is_known(share, latencies.total()) => milliseconds(micros as f64 / 1000.0),
        _ => "-".to_owned(),
    };
    let row = |share: &f64| {
        let name = match *share {
            0.0 => "fastest".to_owned(),
            1.0 => "slowest".to_owned(),
            share => format!("{} %", (share * 1e7).round() / 1e5),
        };
        let cells = curves.iter().map(|(_, latencies)| cell(latencies, *share));
        std::iter::once(name).chain(cells).collect()
    };
    let headings = curves.iter().map(|(series, _)| format!("{}, ms", series.name));
    Table {
        headings: std::iter::once("percentile".to_owned()).chain(headings).collect(),
        rows: LADDER.iter().filter(|share| is_known(**share, most)).map(row).collect(),
    }
}

fn draw(curves: &[(Series, &Latencies)], predicted: &[(&str, f64)], room: Room) -> Drawing {
    let (width, height) = (room.width(), 300.0);
    let (left, right, top, bottom) = (58.0, width - 14.0, 14.0, height - 44.0);
    let mut drawing = Drawing::new(width, height);
    let totals = curves.iter().map(|(_, latencies)| latencies.total());
    let rarest = 1.0 - 1.0 / (totals.max().unwrap_or(0) as f64).max(10.0);
    let x = Axis::new(Scale::Nines, (0.0, rarest), (left, right));
    let at = |share: f64| curves.iter().filter_map(move |(_, latencies)| latencies.quantile(share));
    let (fastest, slowest) = (at(0.0).min().unwrap_or(1), at(1.0).max().unwrap_or(1));
    let times =
        (fastest.max(1) as f64 * 0.9, (slowest.max(1) as f64 * 1.1).max(fastest as f64 * 2.0));
    let y = Axis::new(Scale::Log, times, (bottom, top));
    rungs(&mut drawing, &y, 8, (left, right), |micros| time(micros as u64));
    let title = "% of operations were faster";
    columns(&mut drawing, (&x, title), room, (left, right), (top, bottom), |share| {
        format!("{}", (share * 1e8).round() / 1e6)
    });
    for (series, latencies) in curves {
        let class = series.class;
        let place = |share: f64| {
            let micros = latencies.quantile(share).unwrap_or(0) as f64;
            (x.at(share), y.at(micros))
        };
        let end = 1.0 - 1.0 / latencies.total() as f64;
        let steps =
            (0..=STEPS).map(|step| 1.0 - (1.0 - end).powf(f64::from(step) / f64::from(STEPS)));
        drawing.path(&format!("line {class}"), &steps.map(place).collect::<Vec<Point>>());
        for share in [0.5, 0.9, 0.99, 0.999, 0.9999] {
            if is_known(share, latencies.total()) {
                let ms = milliseconds(latencies.quantile(share).unwrap_or(0) as f64 / 1000.0);
                let tip = format!("{} % of {} within {ms} ms", share * 100.0, series.name);
                drawing.mark(&format!("mark {class}"), series.shape, place(share), &tip);
            }
        }
    }
    for (what, ms) in predicted {
        let tip = format!("p99 of {what}: {} ms predicted", milliseconds(*ms));
        let at = (x.at(0.99), y.at(ms * 1000.0));
        drawing.mark("mark predicted", PREDICTED.shape, at, &tip);
    }
    drawing
}

/// Points of a curve: enough for each pixel that matters.
const STEPS: u32 = 150;
