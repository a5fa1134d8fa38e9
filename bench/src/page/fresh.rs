//! The figure that this program exists for: how probably a read is fresh, by the time since the write was acknowledged.
//!
//! Time is logarithmic, because replicas catch up within milliseconds or, in a partition, within minutes. Shares stand on an
//! axis of nines, because the question is never "99 or 100 %" but "how many nines". Such an axis has no 100 %, and no run
//! can show it: if none of n reads was stale, the truth may still be 1 - 3/n (the "rule of three"). That ceiling is drawn, and
//! whatever lies at it is hollow: it may be better, and the run was too short to know.

use super::{
    axis::{Axis, Scale},
    drawing::{Anchor, Drawing, Point, Shape},
    figure::{Figure, Room, Series, columns, cut, rungs},
};
use crate::{
    FreshAfter, Probed, Report, Table,
    format::{fresh_percent, grouped, percent, time},
};

const PROBED: Series = Series { class: "probed", name: "probes", shape: Shape::Circle };
const MET: Series = Series { class: "met", name: "reads of the load", shape: Shape::Square };
const PREDICTED: Series = Series { class: "predicted", name: "predicted", shape: Shape::Diamond };

/// Fewer reads of the load say nothing at their distance, fresh or not.
const READS_MIN: u64 = 30;

/// The figure; `None` if no read was judged.
pub fn figure(report: &Report) -> Option<Figure> {
    let probed: Vec<Probed> = report
        .probes
        .iter()
        .flat_map(|probes| &probes.after)
        .copied()
        .filter(|it| it.reads > 0)
        .collect();
    let met: Vec<Probed> = FreshAfter::in_pairs(&report.staleness.by_time_since_ack)
        .iter()
        .filter(|bucket| bucket.reads >= READS_MIN)
        .map(bucket)
        .collect();
    let predicted: Vec<(f64, f64)> = (report.prediction.iter().flat_map(|it| &it.after))
        .map(|it| (it.t_us as f64, it.fresh))
        .collect();
    let measured = if probed.is_empty() { &met } else { &probed };
    if measured.is_empty() {
        return None;
    }
    let chart = Chart { probed: &probed, met: &met, predicted: &predicted };
    let series = [(PROBED, probed.len()), (MET, met.len()), (PREDICTED, predicted.len())];
    Some(Figure {
        title: "How probably a read is fresh, by the time since the write was acknowledged".into(),
        caption: caption(report),
        series: series.into_iter().filter(|(_, points)| *points > 0).map(|(it, _)| it).collect(),
        drawings: [Room::Wide, Room::Narrow].map(|room| chart.draw(room)),
        is_half: false,
        table: table(measured, &predicted),
    })
}

fn caption(report: &Report) -> String {
    let mut said = "Bars are 95 % intervals. A hollow mark had no stale read and stands at the ceiling, 1 - 3/n: n reads cannot \
                    show more."
        .to_owned();
    if let Some(prediction) = &report.prediction {
        said += &format!(" The prediction's latencies: {}", prediction.source);
        match prediction.rms_error_points {
            Some(error) => said += &format!("; it is off by {error:.2} points (RMS)."),
            None => said += ".",
        }
    }
    said
}

fn table(measured: &[Probed], predicted: &[(f64, f64)]) -> Table {
    let row = |seen: &Probed| {
        let likely = seen.likely;
        let expected = predicted.iter().find(|(t_us, _)| *t_us == seen.t_us as f64);
        [
            time(seen.t_us),
            grouped(seen.reads),
            grouped(seen.reads - seen.fresh),
            fresh_percent(seen.reads, seen.fresh),
            format!("{} to {}", percent(likely.low), percent(likely.high)),
            expected.map_or("-".to_owned(), |(_, fresh)| percent(*fresh)),
        ]
    };
    Table::new(
        ["after the ack", "reads", "stale", "fresh %", "95 % interval", "predicted %"],
        measured.iter().map(row).collect(),
    )
}

/// A bucket stands in its middle, on a logarithmic axis; what is below or above the grid stands at its bound.
fn bucket(bucket: &FreshAfter) -> Probed {
    let FreshAfter { t_from_us, t_to_us, reads, fresh } = *bucket;
    let t_us = (t_from_us as f64 * t_to_us.unwrap_or(t_from_us) as f64).sqrt() as u64;
    Probed::new(t_us, t_us, reads, fresh)
}

/// Where it stands on the axis of time: when it was sent, and not when it should have been. At once is at once.
fn sent_us(probed: &Probed) -> f64 {
    if probed.t_us == 0 { 0.0 } else { probed.sent_us as f64 }
}

/// Where it stands on the axis of shares: never above what it can show.
fn shown(probed: &Probed) -> f64 {
    probed.share().unwrap_or(0.0).min(probed.ceiling())
}

/// Then the truth is somewhere above the ceiling, and no line leads there.
fn is_all_fresh(probed: &Probed) -> bool {
    probed.fresh == probed.reads
}

fn tip(probed: &Probed) -> String {
    let Probed { reads, fresh, .. } = *probed;
    let (t, share) = (time(sent_us(probed) as u64), fresh_percent(reads, fresh));
    format!("{t} after the ack: {share} % of {} reads fresh", grouped(reads))
}

struct Chart<'a> {
    probed: &'a [Probed],
    met: &'a [Probed],
    predicted: &'a [(f64, f64)],
}

/// The scales of a [`Chart`] in a room. On a logarithmic axis there is no 0, so it has a place of its own before it.
struct Place {
    left: f64,
    right: f64,
    top: f64,
    bottom: f64,
    x: Axis,
    y: Axis,
}

impl Place {
    fn of(&self, t_us: f64, share: f64) -> Point {
        (if t_us > 0.0 { self.x.at(t_us) } else { self.left }, self.y.at(share))
    }
}

impl Chart<'_> {
    fn draw(&self, room: Room) -> Drawing {
        let height = if room == Room::Narrow { 300.0 } else { 430.0 };
        let mut drawing = Drawing::new(room.width(), height);
        let place = self.place(room, height);
        self.axes(&mut drawing, &place, room);
        self.ceiling(&mut drawing, &place);
        // it ends where it leaves the figure: what is expected above may not be flattened
        let inside = self.predicted.iter().take_while(|it| place.y.at(it.1) > place.top);
        let expected: Vec<Point> = inside.map(|(t_us, fresh)| place.of(*t_us, *fresh)).collect();
        drawing.path("line predicted", &expected);
        for ((t_us, fresh), at) in self.predicted.iter().zip(&expected) {
            let tip =
                format!("{} after the ack: {} % predicted", time(*t_us as u64), percent(*fresh));
            drawing.mark("mark predicted", PREDICTED.shape, *at, &tip);
        }
        for (series, seen) in [(MET, self.met), (PROBED, self.probed)] {
            let class = series.class;
            let at = |it: &Probed| place.of(sent_us(it), shown(it));
            for pair in seen.windows(2).filter(|pair| !pair.iter().all(is_all_fresh)) {
                drawing.line(&format!("line {class}"), at(&pair[0]), at(&pair[1]));
            }
            for probed in seen {
                let ((x, y), low) = (at(probed), place.y.at(probed.likely.low));
                let (hollow, high) = match is_all_fresh(probed) {
                    true => (" hollow", y),
                    false => ("", place.y.at(probed.likely.high)),
                };
                drawing.line(&format!("interval {class}"), (x, low), (x, high));
                drawing.mark(&format!("mark {class}{hollow}"), series.shape, (x, y), &tip(probed));
            }
        }
        drawing
    }

    fn place(&self, room: Room, height: f64) -> Place {
        let (left, right, top, bottom) = (58.0, room.width() - 14.0, 14.0, height - 44.0);
        let all = || self.probed.iter().chain(self.met);
        let times = || all().map(sent_us).chain(self.predicted.iter().map(|it| it.0));
        let positive = || times().filter(|t_us| *t_us > 0.0);
        let (first, last) = (positive().fold(1e9, f64::min), positive().fold(1.0, f64::max));
        let has_zero = times().any(|t_us| t_us == 0.0);
        let x_from = left + if has_zero { 46.0 } else { 0.0 };
        let x = Axis::new(Scale::Log, (first.min(last / 10.0), last), (x_from, right - 8.0));
        let best = all().map(Probed::ceiling).fold(0.9, f64::max);
        let lowest = all().map(|seen| seen.likely.low).fold(1.0, f64::min);
        // down to a whole nine, up to a little above the ceiling
        let from = if lowest < 0.9 { 0.0 } else { 1.0 - 10f64.powf((1.0 - lowest).log10().ceil()) };
        let y = Axis::new(Scale::Nines, (from, 1.0 - (1.0 - best) * 0.6), (bottom, top));
        Place { left: left + if has_zero { 12.0 } else { 0.0 }, right, top, bottom, x, y }
    }

    fn axes(&self, drawing: &mut Drawing, place: &Place, room: Room) {
        let (left, bottom) = (58.0, place.bottom);
        rungs(drawing, &place.y, 6, (left, place.right), |share| {
            format!("{} %", (share * 1e8).round() / 1e6)
        });
        let title = "time from the acknowledgement to the read";
        let height = (place.top, bottom);
        columns(drawing, (&place.x, title), room, (left, place.right), height, |t_us| {
            time(t_us as u64)
        });
        if place.left > left {
            drawing.text("", (place.left, bottom + 18.0), Anchor::Middle, "0");
            cut(drawing, (place.left + 20.0, bottom));
        }
        if place.y.is_cut() {
            cut(drawing, (left, bottom - 10.0));
        }
    }

    /// Above it nothing can be known from so few reads.
    fn ceiling(&self, drawing: &mut Drawing, place: &Place) {
        let reads = |seen: &[Probed]| seen.iter().map(|it| it.reads).max();
        let seen = if reads(self.met) > reads(self.probed) { self.met } else { self.probed };
        let edge: Vec<Point> =
            seen.iter().map(|seen| place.of(sent_us(seen), seen.ceiling())).collect();
        let top: Vec<Point> = edge.iter().map(|(x, _)| (*x, place.top)).collect();
        drawing.area("unknown", &edge, &top);
        drawing.path("ceiling", &edge);
        // where the curve is low, at the left, there is room to say what that is
        if let Some((x, _)) = edge.first().filter(|_| place.right > Room::Half.width()) {
            let at = (x + 8.0, place.top + 14.0);
            drawing.text("note", at, Anchor::Start, "more than so many reads can show");
        }
    }
}
