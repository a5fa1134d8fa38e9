//! Draws the node table. Wider screens show more columns.

use std::time::Duration;

use ratatui::{
    layout::Rect,
    style::{Modifier, Style},
};

use super::{Canvas, format_rate, format_time, node_color, window};
use crate::testnet::{
    status::StatusColor,
    watch::{
        rates::RequestRates,
        scene::{DashboardScene, NodeRow, ReportedStats},
    },
};

/// The definition of a table column.
struct TableColumn {
    title: &'static str,
    width: u16,
    /// Additional width on screens that show all columns.
    extra_width: u16,
    /// Whether the column is right-aligned.
    is_right_aligned: bool,
    /// The minimum screen width at which the column is shown.
    min_screen_width: u16,
    cell: fn(&NodeRow) -> DashboardCell,
}

/// The text and status color of a cell.
type DashboardCell = (String, Option<StatusColor>);

/// Defines a left-aligned column.
const fn text_column(
    title: &'static str,
    width: u16,
    min_screen_width: u16,
    cell: fn(&NodeRow) -> DashboardCell,
) -> TableColumn {
    TableColumn { title, width, extra_width: 0, is_right_aligned: false, min_screen_width, cell }
}

/// Defines a right-aligned column.
const fn number_column(
    title: &'static str,
    width: u16,
    min_screen_width: u16,
    cell: fn(&NodeRow) -> DashboardCell,
) -> TableColumn {
    TableColumn { title, width, extra_width: 0, is_right_aligned: true, min_screen_width, cell }
}

/// The title of the column that is shown only if there are several datacenters.
const DATACENTER: &str = "DC";

/// All columns, in order. NET uses the remaining width.
static COLUMNS: [TableColumn; 14] = [
    TableColumn {
        extra_width: 8,
        ..text_column("STATE", 12, 0, |node| (node.state.0.clone(), Some(node.state.1)))
    },
    text_column("ADDRESS", 15, WIDE_SCREEN_WIDTH, |node| (node.address.clone(), None)),
    text_column(DATACENTER, 7, 0, |node| (node.datacenter.clone().unwrap_or_default(), None)),
    text_column("ZONE", 5, 90, |node| (node.zone.clone(), None)),
    number_column("SHARE", 6, 0, |node| {
        optional_cell(node.share, |share| format!("{:.1}%", share * 100.0))
    }),
    number_column("KEYS", 7, 0, |node| reported_cell(node, |stats| stats.keys.to_string())),
    number_column("HINTS", 6, 0, hints),
    number_column("LAG", 7, 0, |node| reported_cell(node, |stats| stats.lag.clone())),
    number_column("REQ/S", 6, 0, |node| {
        optional_cell(node.rates.as_ref(), |rates| format_rate(rates.rate()))
    }),
    number_column("P99", 7, 0, |node| {
        optional_cell(node.rates.as_ref().and_then(RequestRates::p99), format_time)
    }),
    number_column("EPOCH", 5, 110, |node| reported_cell(node, |stats| stats.epoch.to_string())),
    number_column("UPTIME", 8, 110, uptime),
    number_column("RSS", 8, 120, |node| {
        reported_cell(node, |stats| format!("{} MiB", stats.resident_bytes.div_ceil(1 << 20)))
    }),
    text_column(" NET", u16::MAX, 0, net),
];

impl Canvas<'_> {
    /// Draws as many nodes as fit.
    pub(super) fn nodes(&mut self, area: Rect, scene: &DashboardScene) {
        let bold = Style::new().add_modifier(Modifier::BOLD);
        let has_datacenters = scene.nodes.iter().any(|node| node.datacenter.is_some());
        let mut columns: Vec<&TableColumn> = COLUMNS.iter().collect();
        columns.retain(|column| has_datacenters || column.title != DATACENTER);
        self.line(area, &columns, None, |column| (column.title.to_owned(), bold));
        let rows = window(scene.nodes.len(), usize::from(area.height - 1), scene.selected);
        for (number, index) in (1..).zip(rows) {
            let node = &scene.nodes[index];
            let is_selected = index == scene.selected;
            let line = Rect { y: area.y + number, height: 1, ..area };
            let styles = [
                None,
                Some(StatusColor::Good),
                Some(StatusColor::Warning),
                Some(StatusColor::Bad),
                Some(StatusColor::Inactive),
            ];
            let styles = styles
                .map(|color| (color, color.map_or(Style::new(), |color| self.status_style(color))));
            self.line(line, &columns, Some((node, is_selected)), |column| {
                let (text, color) = (column.cell)(node);
                let style = styles.iter().find(|(style_color, _)| *style_color == color);
                let style = style.map_or(Style::new(), |(_, style)| *style);
                (text, if is_selected { style.add_modifier(Modifier::BOLD) } else { style })
            });
        }
    }

    /// Draws the row of a node, or the headings if `node` is `None`.
    fn line(
        &mut self,
        area: Rect,
        columns: &[&TableColumn],
        node: Option<(&NodeRow, bool)>,
        cell: impl Fn(&TableColumn) -> (String, Style),
    ) {
        let bold = Style::new().add_modifier(Modifier::BOLD);
        match node {
            None => {
                self.text(area, 2, "NODE", bold);
            }
            Some((node, is_selected)) => {
                let mark = if is_selected { "▸" } else { " " };
                let style = self.color_style(node_color(node.id));
                let name = node.id.to_string();
                self.texts(area, [(mark, bold), ("▌", style), (name.as_str(), bold)]);
            }
        }
        let mut offset = NAME_WIDTH;
        for column in columns.iter().filter(|column| column.min_screen_width <= area.width) {
            let (text, style) = cell(column);
            let extra_width = if area.width >= WIDE_SCREEN_WIDTH { column.extra_width } else { 0 };
            let width =
                column.width.saturating_add(extra_width).min(area.width.saturating_sub(offset));
            let text: String = match text.chars().count() > usize::from(width) {
                true => {
                    let visible_chars = usize::from(width).saturating_sub(1);
                    text.chars().take(visible_chars).chain(['…']).collect()
                }
                false => text,
            };
            let text = match column.is_right_aligned {
                true => format!("{text:>width$}", width = usize::from(width)),
                false => text,
            };
            self.text(area, offset, &text, style);
            offset = offset.saturating_add(width).saturating_add(1);
        }
    }
}

/// The screen width at which all columns fit.
const WIDE_SCREEN_WIDTH: u16 = 130;

/// Width of the selection marker and the node name.
const NAME_WIDTH: u16 = 7;

fn hints(node: &NodeRow) -> DashboardCell {
    match node.stats.as_ref().filter(|stats| stats.hints > 0) {
        Some(stats) => (stats.hints.to_string(), Some(StatusColor::Warning)),
        None => reported_cell(node, |_| "0".into()),
    }
}

fn uptime(node: &NodeRow) -> DashboardCell {
    reported_cell(node, |stats| match stats.uptime {
        short if short < Duration::from_secs(3600) => humantime::format_duration(short).to_string(),
        long => format!("{}h {}m", long.as_secs() / 3600, long.as_secs() / 60 % 60),
    })
}

fn net(node: &NodeRow) -> DashboardCell {
    match &node.net {
        Some((label, color)) => (format!(" {label}"), Some(*color)),
        None => (" -".into(), Some(StatusColor::Inactive)),
    }
}

fn reported_cell(node: &NodeRow, format: impl Fn(&ReportedStats) -> String) -> DashboardCell {
    optional_cell(node.stats.as_ref(), format)
}

fn optional_cell<T>(value: Option<T>, render: impl Fn(T) -> String) -> DashboardCell {
    value.map_or(("-".into(), Some(StatusColor::Inactive)), |value| (render(value), None))
}
