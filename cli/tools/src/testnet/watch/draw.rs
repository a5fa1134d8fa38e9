//! Lays out a scene on a screen of any size.
//!
//! From top to bottom: the title; the ring, with partition health and the link matrix beside it;
//! the node table; request rates; the result of the last action; and the key help.
//!
//! The table gets the lines it needs and the ring gets the rest. If not all nodes fit, those around
//! the selected node are shown. [`RenderMode::Monochrome`] uses digits and symbols instead of
//! colors.

use std::time::Duration;

use atoll_client::NodeId;
use ratatui::{
    buffer::Buffer,
    layout::Rect,
    style::{Color, Modifier, Style},
};

use super::{
    keys::HELP,
    rates::OperationRate,
    ring::{PartitionHealth, Pixel, RingDiagram},
    scene::{ClusterLoad, DashboardScene, LinkDisplay},
};
use crate::testnet::status::StatusColor;

mod table;

/// The rendering mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenderMode {
    /// Colors, with half blocks as pixels.
    Colors,
    /// `NO_COLOR`: characters with bold and dim attributes only.
    Monochrome,
}

/// Draws the scene into the buffer.
pub fn draw(buffer: &mut Buffer, scene: &DashboardScene, mode: RenderMode) {
    let all = buffer.area;
    let mut canvas = Canvas { buffer, mode };
    if all.width < WIDTH_MIN || all.height < HEIGHT_MIN {
        let message = format!("{WIDTH_MIN} columns and {HEIGHT_MIN} lines are needed; q quits");
        canvas.text(all, 0, &message, Style::new());
        return;
    }
    let lines = |from: u16, count: u16| Rect { y: all.y + from, height: count, ..all };
    let nodes = u16::try_from(scene.nodes.len()).unwrap_or(u16::MAX - 1);
    let spare = all.height - TITLE_HEIGHT - LOAD_HEIGHT - BOTTOM_HEIGHT;
    let table = (nodes + 1).min(spare - TOP_HEIGHT_MIN);
    let top = (spare - table).min((all.width - PANEL_WIDTH_MIN) / 2);
    canvas.title(lines(0, TITLE_HEIGHT), scene);
    canvas.top(lines(TITLE_HEIGHT, top), scene);
    canvas.nodes(lines(TITLE_HEIGHT + top, table), scene);
    canvas.load(lines(TITLE_HEIGHT + top + table, LOAD_HEIGHT), &scene.load);
    canvas.bottom(lines(all.height - BOTTOM_HEIGHT, BOTTOM_HEIGHT), scene);
}

/// The minimum readable screen size.
const WIDTH_MIN: u16 = 72;
const HEIGHT_MIN: u16 = 20;

/// Heights of the fixed sections, and the minimum height of the top section, in lines.
const TITLE_HEIGHT: u16 = 1;
const LOAD_HEIGHT: u16 = 4;
const BOTTOM_HEIGHT: u16 = 2;
const TOP_HEIGHT_MIN: u16 = 9;

/// Minimum width of the panel beside the ring.
const PANEL_WIDTH_MIN: u16 = 54;

/// The buffer to draw into and the rendering mode.
struct Canvas<'a> {
    buffer: &'a mut Buffer,
    mode: RenderMode,
}

impl Canvas<'_> {
    /// Draws text at `column` of the area's first line, clipped to the area. Returns the column
    /// after the text.
    fn text(&mut self, area: Rect, column: u16, text: &str, style: Style) -> u16 {
        let area = area.intersection(self.buffer.area);
        if area.is_empty() || column >= area.width {
            return column;
        }
        let available = usize::from(area.width - column);
        let (end, _) = self.buffer.set_stringn(area.x + column, area.y, text, available, style);
        end - area.x
    }

    /// Draws several texts consecutively.
    fn texts<'t>(&mut self, area: Rect, texts: impl IntoIterator<Item = (&'t str, Style)>) {
        texts.into_iter().fold(0, |column, (text, style)| self.text(area, column, text, style));
    }

    fn status_style(&self, color: StatusColor) -> Style {
        let terminal_color = match color {
            StatusColor::Good => Color::Green,
            StatusColor::Warning => Color::Yellow,
            StatusColor::Bad => Color::Red,
            StatusColor::Inactive => return Style::new().add_modifier(Modifier::DIM),
        };
        self.color_style(terminal_color)
    }

    fn color_style(&self, color: Color) -> Style {
        match self.mode {
            RenderMode::Colors => Style::new().fg(color),
            RenderMode::Monochrome => Style::new(),
        }
    }

    fn title(&mut self, area: Rect, scene: &DashboardScene) {
        let bold = Style::new().add_modifier(Modifier::BOLD);
        let (overall_health, color) = &scene.overall_health;
        let name = format!(" testnet {}   ", scene.name);
        let style = self.status_style(*color).add_modifier(Modifier::BOLD);
        self.texts(area, [(name.as_str(), bold), (overall_health.as_str(), style)]);
    }

    /// Draws the ring on the left, and partition health and the link matrix on the right.
    fn top(&mut self, area: Rect, scene: &DashboardScene) {
        let rows = area.height - 1; // a line is left free below
        let width = rows * 2;
        let ring = Rect { x: area.x + 1, width, height: rows, ..area };
        let panel = width + 4;
        let panel = Rect { x: area.x + panel, width: area.width - panel, height: rows, ..area };
        match &scene.ring {
            None => {
                self.text(panel, 0, "waiting for a ring view from a node", Style::new());
            }
            Some(partitions) => {
                self.ring(ring, partitions);
                self.health(panel, partitions, scene.epoch);
            }
        }
        let links = Rect { y: panel.y + 3, height: panel.height - 3, ..panel };
        self.links(links, scene);
    }

    fn ring(&mut self, area: Rect, ring: &RingDiagram) {
        let size = 2.0 / f64::from(area.width);
        let middle = |number: u16| (f64::from(number) + 0.5) * size - 1.0;
        for row in 0..area.height {
            for column in 0..area.width {
                let x = middle(column);
                let Some(cell) = self.buffer.cell_mut((area.x + column, area.y + row)) else {
                    continue;
                };
                match self.mode {
                    RenderMode::Colors => {
                        let half = |y: u16| ring.pixel(x, middle(y), size).map(pixel_color);
                        let (upper, lower) = (half(row * 2), half(row * 2 + 1));
                        match (upper, lower) {
                            (Some(upper), Some(lower)) => {
                                cell.set_char('▀').set_bg(lower).set_fg(upper)
                            }
                            (Some(upper), None) => cell.set_char('▀').set_fg(upper),
                            (None, Some(lower)) => cell.set_char('▄').set_fg(lower),
                            (None, None) => continue,
                        };
                    }
                    RenderMode::Monochrome => {
                        let y = (f64::from(row) + 0.5) * size * 2.0 - 1.0;
                        // a cell is two pixels high
                        if let Some(pixel) = ring.pixel(x, y, size * 2.0) {
                            cell.set_char(pixel_symbol(pixel));
                        }
                    }
                }
            }
        }
        let labels = [ring.slices.len().to_string(), format!("× {}", ring.copies)];
        for (line, label) in (0..).zip(&labels) {
            let y = area.y + (area.height - 1) / 2 + line;
            let indent =
                area.width.saturating_sub(u16::try_from(label.chars().count()).unwrap_or(0)) / 2;
            self.text(Rect { y, height: 1, ..area }, indent, label, Style::new());
        }
    }

    /// Draws the number of partitions in each health state.
    fn health(&mut self, area: Rect, ring: &RingDiagram, epoch: Option<u64>) {
        let epoch = epoch.map_or(String::new(), |epoch| format!(", epoch {epoch}"));
        let bold = Style::new().add_modifier(Modifier::BOLD);
        self.texts(area, [("partitions", bold), (epoch.as_str(), Style::new())]);
        let second = Rect { y: area.y + 1, ..area };
        let mut column = 0;
        for health in PartitionHealth::ALL {
            let count = ring.count(health);
            let sign = match self.mode {
                RenderMode::Colors => '■',
                RenderMode::Monochrome => health_symbol(health),
            };
            let style = match count {
                0 => self.status_style(StatusColor::Inactive),
                _ => self.color_style(health_color(health)),
            };
            let label = format!("{sign} {} {count}  ", health.as_str());
            column = self.text(second, column, &label, style);
        }
    }

    /// Draws the matrix of round-trip times between nodes.
    fn links(&mut self, area: Rect, scene: &DashboardScene) {
        let nodes = scene.nodes.len();
        let bold = Style::new().add_modifier(Modifier::BOLD);
        let fits = usize::from(area.width.saturating_sub(NAME_WIDTH) / (CELL_WIDTH + 1)) >= nodes;
        let cell = if fits { CELL_WIDTH + 1 } else { CELL_WIDTH };
        let columns = window(
            nodes,
            usize::from(area.width.saturating_sub(NAME_WIDTH) / cell),
            scene.selected,
        );
        let rows = window(nodes, usize::from(area.height.saturating_sub(2)), scene.selected);
        let subset_note = match rows.len() < nodes || columns.len() < nodes {
            true => format!("; {} of {nodes} nodes", rows.len().min(columns.len())),
            false => String::new(),
        };
        self.texts(
            area,
            [
                ("links", bold),
                (", round trip in ms", Style::new()),
                (subset_note.as_str(), Style::new()),
            ],
        );
        let line = |number: usize| {
            let number = u16::try_from(number).unwrap_or(u16::MAX);
            Rect { y: area.y.saturating_add(number), height: 1, ..area }
        };
        let column_x = |number: usize| {
            NAME_WIDTH + u16::try_from(number).unwrap_or(u16::MAX).saturating_mul(cell)
        };
        for (number, index) in columns.clone().enumerate() {
            let node = scene.nodes[index].id;
            let style = self.color_style(node_color(node));
            let name = format!("{:>width$}", node.to_string(), width = usize::from(CELL_WIDTH - 1));
            self.text(line(1), column_x(number), &name, style);
        }
        for (number, index) in rows.enumerate() {
            let node = scene.nodes[index].id;
            let style = self.color_style(node_color(node));
            self.text(line(number + 2), 0, &node.to_string(), style);
            for (column, other) in columns.clone().enumerate() {
                let (label, style) = self.link(scene.links[index][other]);
                let label = format!("{label:>width$}", width = usize::from(CELL_WIDTH - 1));
                self.text(line(number + 2), column_x(column), &label, style);
            }
        }
    }

    fn link(&self, link: LinkDisplay) -> (String, Style) {
        match link {
            LinkDisplay::Itself => ("·".into(), self.status_style(StatusColor::Inactive)),
            LinkDisplay::Unknown => ("-".into(), self.status_style(StatusColor::Inactive)),
            LinkDisplay::Cut => {
                ("cut".into(), self.status_style(StatusColor::Bad).add_modifier(Modifier::BOLD))
            }
            LinkDisplay::Connected { micros, is_slow } => {
                let color = if is_slow { StatusColor::Warning } else { StatusColor::Good };
                (short_ms(micros), self.status_style(color))
            }
        }
    }

    fn load(&mut self, area: Rect, load: &ClusterLoad) {
        let line = |number: u16| Rect { y: area.y + 1 + number, height: 1, ..area };
        self.operation_rate(line(0), "gets", &load.rates.reads, &load.reads);
        self.operation_rate(line(1), "puts", &load.rates.writes, &load.writes);
        let quiet_if =
            |none: bool, color: StatusColor| if none { StatusColor::Inactive } else { color };
        let share = load
            .rates
            .stale_read_share()
            .map_or(String::new(), |share| format!(" ({:.1} %)", share * 100.0));
        let parts = [
            (format!(" hints {:<6} ", load.hints), quiet_if(load.hints == 0, StatusColor::Warning)),
            (
                format!("unmet {}/s   ", format_rate(load.rates.unmet)),
                quiet_if(load.rates.unmet == 0.0, StatusColor::Bad),
            ),
            (
                format!(
                    "gets with a stale replica {}/s{share}",
                    format_rate(load.rates.stale_reads)
                ),
                quiet_if(load.rates.stale_reads == 0.0, StatusColor::Warning),
            ),
        ];
        let mut column = 0;
        for (label, color) in &parts {
            column = self.text(line(2), column, label, self.status_style(*color));
        }
    }

    fn operation_rate(
        &mut self,
        area: Rect,
        name: &str,
        operation: &OperationRate,
        series: &[f64],
    ) {
        let quantile =
            |one_in| operation.times.tail_quantile(one_in).map_or("-".into(), format_time);
        let label = format!(
            " {name} {:>7}/s   p50 {:<8} p99 {:<8} ",
            format_rate(operation.rate),
            quantile(2),
            quantile(100)
        );
        let column = self.text(area, 0, &label, Style::new());
        let available = usize::from(area.width.saturating_sub(column + 1));
        self.text(area, column, &sparkline(series, available), self.color_style(Color::Cyan));
    }

    fn bottom(&mut self, area: Rect, scene: &DashboardScene) {
        if let Some((message, color)) = &scene.message {
            self.text(area, 1, message, self.status_style(*color));
        }
        let last = Rect { y: area.y + 1, height: 1, ..area };
        self.text(last, 1, HELP, self.status_style(StatusColor::Inactive));
    }
}

/// Width of the node name before each row of the link matrix.
const NAME_WIDTH: u16 = 5;

/// Minimum width of a link matrix cell, including one space.
const CELL_WIDTH: u16 = 4;

/// Returns the range of at most `available` of `count` items that contains `selected`.
fn window(count: usize, available: usize, selected: usize) -> std::ops::Range<usize> {
    let available = available.min(count);
    let first = selected.saturating_sub(available / 2).min(count - available);
    first..first + available
}

/// Formats a duration in milliseconds or seconds.
fn format_time(time: Duration) -> String {
    let millis = time.as_secs_f64() * 1000.0;
    match millis {
        ..10.0 => format!("{millis:.1} ms"),
        10.0..1000.0 => format!("{millis:.0} ms"),
        _ => format!("{:.1} s", millis / 1000.0),
    }
}

/// Formats microseconds as milliseconds in at most three characters.
fn short_ms(micros: u32) -> String {
    match micros {
        0 => "ok".into(),
        1..9_950 => format!("{:.1}", f64::from(micros) / 1000.0),
        9_950..999_500 => format!("{:.0}", f64::from(micros) / 1000.0),
        _ => format!("{}s", micros.div_ceil(1_000_000).min(99)),
    }
}

fn format_rate(per_second: f64) -> String {
    if per_second > 0.0 && per_second < 9.95 {
        format!("{per_second:.1}")
    } else {
        format!("{per_second:.0}")
    }
}

/// Renders the most recent values as a sparkline that is scaled to their maximum.
fn sparkline(series: &[f64], available: usize) -> String {
    const BLOCKS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let series = &series[series.len().saturating_sub(available)..];
    let highest = series.iter().copied().fold(0.0, f64::max);
    let block = |number: &f64| match highest {
        0.0 => BLOCKS[0],
        _ => BLOCKS[((number / highest * 7.0).round() as usize).min(7)],
    };
    series.iter().map(block).collect()
}

fn pixel_color(pixel: Pixel) -> Color {
    match pixel {
        Pixel::Health(health) => health_color(health),
        Pixel::Owner(owner) if owner.reachable => node_color(owner.node),
        Pixel::Owner(_) => Color::Indexed(237), // nearly black
    }
}

fn pixel_symbol(pixel: Pixel) -> char {
    match pixel {
        Pixel::Health(health) => health_symbol(health),
        Pixel::Owner(owner) if owner.reachable => {
            char::from_digit(owner.node.0 % 36, 36).unwrap_or('?')
        }
        Pixel::Owner(_) => ' ',
    }
}

fn health_color(health: PartitionHealth) -> Color {
    match health {
        PartitionHealth::Full => Color::Green,
        PartitionHealth::Partial => Color::Yellow,
        PartitionHealth::Minority => Color::Red,
        PartitionHealth::Lost => Color::White,
    }
}

fn health_symbol(health: PartitionHealth) -> char {
    match health {
        PartitionHealth::Full => '·',
        PartitionHealth::Partial => '-',
        PartitionHealth::Minority => '=',
        PartitionHealth::Lost => '!',
    }
}

/// Returns a node's color. The twelve colors repeat and are distinct from the status colors.
fn node_color(node: NodeId) -> Color {
    const COLORS: [u8; 12] = [33, 80, 141, 173, 109, 218, 66, 153, 137, 183, 37, 250];
    Color::Indexed(COLORS[node.0.wrapping_sub(1) as usize % COLORS.len()])
}

#[cfg(test)]
mod tests;
