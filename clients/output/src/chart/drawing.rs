//! An SVG builder. Later elements are drawn on top of earlier ones.
//!
//! Coordinates are roughly in pixels, from the top left. Appearance is defined by CSS classes in
//! a style sheet, so one drawing works in light mode, dark mode and print.

use std::fmt::Display;

use itertools::Itertools;

use super::Escaped;

/// The (x, y) coordinates from the top left.
pub type SvgPoint = (f64, f64);

/// An SVG drawing under construction.
#[derive(Debug)]
pub struct SvgDrawing {
    width: f64,
    height: f64,
    body: String,
}

/// The horizontal alignment of text relative to its position.
#[derive(Clone, Copy, Debug)]
pub enum TextAnchor {
    /// The text begins there.
    Start,
    /// The text is centered there.
    Middle,
    /// The text ends there.
    End,
}

/// The shape of a marker. Each series has its own, so that charts do not rely on color.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MarkerShape {
    /// A circle.
    Circle,
    /// A square.
    Square,
    /// A square on its corner.
    Diamond,
}

impl SvgDrawing {
    /// Creates an empty drawing.
    pub fn new(width: f64, height: f64) -> SvgDrawing {
        SvgDrawing { width, height, body: String::new() }
    }

    /// Draws a straight line.
    pub fn line(&mut self, class: &str, from: SvgPoint, to: SvgPoint) {
        self.path(class, &[from, to]);
    }

    /// Draws a line through the points, if there are at least two.
    pub fn path(&mut self, class: &str, points: &[SvgPoint]) {
        if points.len() > 1 {
            self.add(format_args!("<path class=\"{class}\" d=\"{}\"/>", steps(points)));
        }
    }

    /// Fills the area between two lines with the same number of points.
    pub fn area(&mut self, class: &str, upper: &[SvgPoint], lower: &[SvgPoint]) {
        if upper.len() > 1 {
            let around = upper.iter().chain(lower.iter().rev()).copied().collect_vec();
            self.add(format_args!("<path class=\"{class}\" d=\"{}Z\"/>", steps(&around)));
        }
    }

    /// Draws a rectangle with its top left corner at `at` and a tooltip.
    pub fn bar(&mut self, class: &str, at: SvgPoint, (width, height): SvgPoint, tip: &str) {
        let [x, y, width, height] = [at.0, at.1, width, height].map(rounded);
        self.add(format_args!(
            "<rect class=\"{class}\" x=\"{x}\" y=\"{y}\" width=\"{width}\" \
             height=\"{height}\">{}</rect>",
            tooltip(tip)
        ));
    }

    /// Draws text whose baseline passes through `at`.
    pub fn text(&mut self, class: &str, at: SvgPoint, anchor: TextAnchor, text: &str) {
        let anchor = match anchor {
            TextAnchor::Start => "",
            TextAnchor::Middle => " text-anchor=\"middle\"",
            TextAnchor::End => " text-anchor=\"end\"",
        };
        let class = if class.is_empty() { String::new() } else { format!(" class=\"{class}\"") };
        self.add(format_args!(
            "<text{class} x=\"{}\" y=\"{}\"{anchor}>{}</text>",
            rounded(at.0),
            rounded(at.1),
            Escaped(text)
        ));
    }

    /// Draws a marker with a tooltip.
    pub fn mark(&mut self, class: &str, shape: MarkerShape, (x, y): SvgPoint, tip: &str) {
        let corners: &[SvgPoint] = match shape {
            MarkerShape::Circle => {
                let [x, y] = [x, y].map(rounded);
                let tip = tooltip(tip);
                return self.add(format_args!(
                    "<circle class=\"{class}\" cx=\"{x}\" cy=\"{y}\" r=\"4\">{tip}</circle>"
                ));
            }
            MarkerShape::Square => &[(-3.6, -3.6), (3.6, -3.6), (3.6, 3.6), (-3.6, 3.6)],
            MarkerShape::Diamond => &[(0.0, -5.4), (5.0, 0.0), (0.0, 5.4), (-5.0, 0.0)],
        };
        let corners = corners.iter().map(|(dx, dy)| (x + dx, y + dy)).collect_vec();
        self.add(format_args!(
            "<path class=\"{class}\" d=\"{}Z\">{}</path>",
            steps(&corners),
            tooltip(tip)
        ));
    }

    fn add(&mut self, element: impl Display) {
        self.body += &format!("{element}\n");
    }

    /// Returns the `<svg>` element. `name` is its accessible label.
    pub fn svg(&self, class: &str, name: &str) -> String {
        let SvgDrawing { width, height, body } = self;
        let name = Escaped(name);
        format!(
            "<svg class=\"{class}\" viewBox=\"0 0 {width} {height}\" role=\"img\" \
             aria-label=\"{name}\">\n{body}</svg>\n"
        )
    }
}

/// Returns SVG path data in relative coordinates, which halves the size of a long series.
fn steps(points: &[SvgPoint]) -> String {
    // Round first, so that the errors of many small steps do not accumulate.
    let tenths = |(x, y): &SvgPoint| ((x * 10.0).round() as i64, (y * 10.0).round() as i64);
    let mut out = String::new();
    let mut last = (0, 0);
    for (index, (x, y)) in points.iter().map(tenths).enumerate() {
        let [dx, dy] = [x - last.0, y - last.1].map(|tenths| tenths as f64 / 10.0);
        let letter = if index == 0 { "M" } else { "l" };
        out += &format!("{letter}{dx} {dy}");
        last = (x, y);
    }
    out
}

/// Rounds a coordinate to a tenth of a pixel. Adding zero turns -0 into 0.
fn rounded(coordinate: f64) -> f64 {
    (coordinate * 10.0).round() / 10.0 + 0.0
}

/// Returns the element of a tooltip, or nothing if the text is empty.
fn tooltip(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("<title>{}</title>", Escaped(text)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The relative steps add up to the end point, however many there are.
    #[test]
    fn steps_do_not_drift() {
        assert_eq!(steps(&[(10.0, 20.04), (10.06, 20.0), (0.0, 0.0)]), "M10 20l0.1 0l-10.1 -20");
        let points: Vec<SvgPoint> = (0..1000).map(|n| (f64::from(n) * 0.333, 0.0)).collect();
        let sum: f64 = steps(&points)[1..]
            .split('l')
            .map(|step| step.split(' ').next().unwrap().parse::<f64>().unwrap())
            .sum();
        assert!((sum - 332.7).abs() < 0.01, "{sum}");
    }

    #[test]
    fn text_in_a_drawing_is_escaped() {
        let mut drawing = SvgDrawing::new(10.0, 10.0);
        drawing.text("", (1.0, 1.0), TextAnchor::End, "a<b");
        drawing.mark("reads", MarkerShape::Circle, (1.0, -0.01), "\"tip\"");
        let svg = drawing.svg("wide", "x & y");
        for expected in ["a&lt;b", "&quot;tip&quot;", "aria-label=\"x &amp; y\"", "cy=\"0\""] {
            assert!(svg.contains(expected), "{svg}");
        }
    }
}
