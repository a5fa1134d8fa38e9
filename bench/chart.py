#!/usr/bin/env python3
"""Draws the results of bench/peers.sh as an SVG bar chart.

Usage: bench/peers.sh target/release/atoll -o json | bench/chart.py >bench/results.svg

Reads the put-only and the get-only report from standard input or from the files given as arguments.
"""

import fileinput
import json
import sys
from html import escape

# Each group has a title, a subtitle, and labels for the peers of bench/peers.toml.
GROUPS = [
    ("Linearizable", "2 of 3 replicas fsync a put, 2 take part in a get",
     {"atoll, strong": "Atoll, strong bucket", "etcd": "etcd"}),
    ("Quorum", "2 of 3 replicas fsync a put, 2 take part in a get",
     {"atoll": "Atoll, default", "cassandra": "Cassandra, QUORUM"}),
    ("Single-replica reads", "2 of 3 replicas acknowledge a put, 1 fsyncs it, 1 serves a get",
     {"atoll dw=1 r=1": "Atoll, R=1 DW=1", "redis": "Redis, WAIT 1"}),
]
# Each panel has a title, a read ratio, the name of its latency field, and an x coordinate.
PANELS = [("Puts per second", 0, "put_ms", 170), ("Gets per second", 1, "get_ms", 525)]
WIDTH, MARGIN, BAR_WIDTH, ROW_HEIGHT = 880, 20, 180, 26

# The chart has its own background, because a page's theme can differ from the browser's.
STYLE = """
svg { font: 13px system-ui, sans-serif; }
text { fill: #1f2328; } .muted { fill: #59636e; } .bold { font-weight: 600; }
.title { font-size: 15px; font-weight: 600; }
.background { fill: #ffffff; } .atoll { fill: #1d5fd1; } .other { fill: #8c959f; }
.background, line { stroke: #d1d9e0; }
@media (prefers-color-scheme: dark) {
  text { fill: #e6edf3; } .muted { fill: #9198a1; }
  .background { fill: #0d1117; } .atoll { fill: #58a6ff; } .other { fill: #6e7681; }
  .background, line { stroke: #3d444d; }
}
"""


def parse_reports(source):
    """Parses concatenated JSON reports."""
    reports = []
    while source := source.lstrip():
        report, end = json.JSONDecoder().raw_decode(source)
        reports.append(report)
        source = source[end:]
    return reports


def text(x, y, content, style="", note=""):
    note = f'<tspan class="muted" dx="8" font-weight="400">{escape(note)}</tspan>' if note else ""
    return f'<text x="{x:.0f}" y="{y}" class="{style}">{escape(content)}{note}</text>'


def bar(x, y, peer, latency_field, maximum):
    """Returns a throughput bar, labeled with its value, its p99 latency and any failures."""
    width = BAR_WIDTH * peer["ops_per_s"] / maximum
    style = "atoll" if peer["kind"] == "atoll" else "other"
    note = f"p99 {peer[latency_field]['p99']:.1f} ms"
    if failed := sum(peer["errors"].values()):
        note += f", {failed:,} failed"
    rect = f'<rect x="{x}" y="{y - 14}" width="{width:.1f}" height="18" rx="2" class="{style}"/>'
    return rect + text(x + width + 8, y, f"{peer['ops_per_s']:,.0f}", "bold", note)


def caption(report):
    work = report["work"]
    return (
        f"3 processes per store and the load generator share {report['machine']['cores']} cores. "
        f"{work['concurrency']} clients, {work['keys']:,} keys, "
        f"{work['value_bytes']:,}-byte values. Median of {work['rounds']} rounds."
    )


def draw(reports):
    elements = [text(x, 32, title, "title") for title, _, _, x in PANELS]
    y = 46
    for title, subtitle, labels in GROUPS:
        elements.append(f'<line x1="{MARGIN}" x2="{WIDTH - MARGIN}" y1="{y}" y2="{y}"/>')
        y += 22
        elements.append(text(MARGIN, y, title, "bold", subtitle))
        for name, label in labels.items():
            y += ROW_HEIGHT
            elements.append(text(MARGIN, y, label))
            for _, read_ratio, latency_field, x in PANELS:
                peers = {peer["name"]: peer for peer in reports[read_ratio]["peers"]}
                maximum = max(peer["ops_per_s"] for peer in peers.values())
                elements.append(bar(x, y, peers[name], latency_field, maximum))
        y += 18
    elements.append(text(MARGIN, y + 16, caption(reports[0]), "muted"))
    height = y + 32
    return "\n".join([
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" '
        f'viewBox="0 0 {WIDTH} {height}" role="img">',
        "<title>Throughput and p99 latency of Atoll, Cassandra, etcd and Redis</title>",
        f"<style>{STYLE}</style>",
        f'<rect x="1" y="1" width="{WIDTH - 2}" height="{height - 2}" rx="6" class="background"/>',
        *elements,
        "</svg>",
    ])


if __name__ == "__main__":
    reports = parse_reports("".join(fileinput.input()))
    if [report["work"]["read_ratio"] for report in reports] != [0, 1]:
        sys.exit("error: expected one report with read ratio 0 and then one with read ratio 1")
    print(draw(reports))
