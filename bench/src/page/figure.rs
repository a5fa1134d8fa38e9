//! A figure: its finding in words, a drawing for wide and one for narrow screens, what the marks mean, and the numbers behind
//! it.
//!
//! A drawing that is only made smaller cannot be read on a telephone, so each is made twice and the style sheet shows one.
//! A series is hidden by its box in the legend; that is done by the style sheet, too, and needs no script.

use std::fmt::{self, Display, Formatter};

use super::{
    axis::Axis,
    drawing::{Anchor, Drawing, Shape},
    html::{Escaped, Html},
};
use crate::Table;

/// One of some things that are drawn alike. Its class gives it colour and line, its shape marks its points.
#[derive(Clone, Copy, Debug)]
pub struct Series {
    pub class: &'static str,
    pub name: &'static str,
    pub shape: Shape,
}

pub const READS: Series = Series { class: "reads", name: "reads", shape: Shape::Circle };
pub const WRITES: Series = Series { class: "writes", name: "writes", shape: Shape::Square };

/// How much room a drawing has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Room {
    /// All of a wide screen.
    Wide,
    /// Half of it, beside another figure.
    Half,
    /// A telephone.
    Narrow,
}

/// All of it.
pub struct Figure {
    /// What is to be seen, in a sentence.
    pub title: String,
    /// How to read it.
    pub caption: String,
    pub series: Vec<Series>,
    /// For more room, then for less.
    pub drawings: [Drawing; 2],
    /// Whether it shares its row with another one.
    pub is_half: bool,
    pub table: Table,
}

impl Room {
    pub fn width(self) -> f64 {
        match self {
            Room::Wide => 1040.0,
            Room::Half => 508.0,
            Room::Narrow => 358.0,
        }
    }

    /// About so many labels have room side by side.
    pub fn labels(self) -> usize {
        match self {
            Room::Wide => 12,
            Room::Half => 6,
            Room::Narrow => 4,
        }
    }
}

/// Lines and labels across a drawing: for each tick of an axis that goes up, from `left` to `right`.
pub fn rungs(
    drawing: &mut Drawing,
    axis: &Axis,
    most: usize,
    (left, right): (f64, f64),
    label: impl Fn(f64) -> String,
) {
    for tick in axis.ticks(most) {
        let y = axis.at(tick);
        drawing.line("grid", (left, y), (right, y));
        drawing.text("", (left - 7.0, y + 4.0), Anchor::End, &label(tick));
    }
}

/// Lines and labels up a drawing, for each tick of an axis that goes across, and below them what the axis counts.
pub fn columns(
    drawing: &mut Drawing,
    (axis, title): (&Axis, &str),
    room: Room,
    (left, right): (f64, f64),
    (top, bottom): (f64, f64),
    label: impl Fn(f64) -> String,
) {
    for tick in axis.ticks(room.labels()) {
        let x = axis.at(tick);
        drawing.line("grid", (x, top), (x, bottom));
        drawing.text("", (x, bottom + 18.0), Anchor::Middle, &label(tick));
    }
    drawing.line("axis", (left, bottom), (right, bottom));
    let middle = f64::midpoint(left, right);
    drawing.text("title", (middle, bottom + 37.0), Anchor::Middle, title);
}

/// Two strokes through an axis that leaves something out.
pub fn cut(drawing: &mut Drawing, (x, y): (f64, f64)) {
    for offset in [-2.5, 2.5] {
        drawing.line("cut", (x - 4.0 + offset, y + 5.0), (x + 4.0 + offset, y - 5.0));
    }
}

impl Display for Figure {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let Figure { title, caption, series, drawings: [wide, narrow], is_half, table } = self;
        let class = if *is_half { " class=\"half\"" } else { "" };
        writeln!(out, "<figure{class}><h2>{}</h2>", Escaped(title))?;
        if series.len() > 1 {
            out.write_str("<div class=\"legend\">")?;
            for Series { class, name, shape } in series {
                let mut key = Drawing::new(30.0, 12.0);
                key.line(&format!("line {class}"), (0.0, 6.0), (30.0, 6.0));
                key.mark(&format!("mark {class}"), *shape, (15.0, 6.0), "");
                write!(
                    out,
                    "<label class=\"key-{class}\"><input type=\"checkbox\" checked>{}{}</label>",
                    key.svg("key", name),
                    Escaped(name)
                )?;
            }
            out.write_str("</div>\n")?;
        }
        out.write_str(&wide.svg("wide", title))?;
        out.write_str(&narrow.svg("narrow", title))?;
        writeln!(out, "<figcaption>{}</figcaption>", Escaped(caption))?;
        writeln!(out, "<details><summary>The numbers</summary>{}</details></figure>", Html(table))
    }
}
