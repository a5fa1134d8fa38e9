// The Freshness page: plots how soon reads return an acknowledged write.

import { explain, fetchJson, queryString } from "./api.js";
import { html, setAttributes, setText, svg } from "./dom.js";
import { formatMs } from "./format.js";
import { QuorumControl } from "./quorum.js";

/** The duration of the gateway's measurement. */
const DURATION_S = 10;

export async function freshnessPage(root) {
  const title = html("h1", "How soon does a read see a write?");
  const subtitle = html(
    "p",
    { class: "muted", role: "status" },
    "A write is acknowledged before every replica has stored it. For a few milliseconds, a read ",
    "may still return the previous value.",
  );
  const output = html("div", { class: "chart" });
  const button = html(
    "button",
    { type: "button", class: "primary", click: measure, disabled: true },
    `Measure for ${DURATION_S} seconds`,
  );
  root.append(
    html("section", { class: "measurement" }, html("div", title, subtitle), html("div", button)),
    output,
  );
  let quorum;

  async function measure() {
    setAttributes(button, { disabled: true });
    const endTime = performance.now() + (DURATION_S + 1) * 1000;
    const countdown = setInterval(() => {
      const seconds = Math.max(0, Math.ceil((endTime - performance.now()) / 1000));
      setText(button, `Measuring, ${seconds} s left`);
    }, 200);
    try {
      const { n, r, w, datacenter } = quorum;
      const report = await fetchJson(`/ui/freshness${queryString(quorum.readOptions)}`, {
        method: "POST",
      });
      setText(title, report.title);
      const scope = n ? `with N = ${n},` : `in ${datacenter} with`;
      setText(subtitle, `Measured ${scope} R = ${r} and W = ${w}.`);
      output.replaceChildren(...(report.points.length ? [figure(report, output.clientWidth)] : []));
    } catch (problem) {
      setText(title, `Measurement failed: ${problem.title}`);
      setText(subtitle, problem.detail ?? "");
      output.replaceChildren();
    }
    clearInterval(countdown);
    setText(button, "Measure again");
    setAttributes(button, { disabled: false });
  }

  try {
    // Any key reveals the replication factor of the default bucket.
    const { settings } = await explain("default", "cart");
    quorum = await QuorumControl.create(settings.n, () => {});
    const one = quorum.hasLevels ? "local-one" : 1;
    quorum.set({ r: one, w: one });
    button.before(quorum.element);
    button.disabled = false;
  } catch (problem) {
    setText(subtitle, problem.detail ?? problem.title);
  }
}

const percent = (share) => `${Number((100 * share).toFixed(2))}\u00a0%`;
const freshShare = ({ reads, stale }) => 1 - stale / reads;

/** The highest share that a point's reads can demonstrate (the "rule of three"). */
const ceiling = ({ reads }) => Math.max(0, 1 - 3 / reads);

/** Returns the chart with its caption and a table of the same data. */
function figure({ points, failed }, width) {
  const row = (tag, cells) =>
    html(
      "tr",
      cells.map((cell) => html(tag, String(cell))),
    );
  const rows = points.map((point) => {
    const interval = `${percent(point.fresh_low)} to ${percent(point.fresh_high)}`;
    return row("td", [
      `${point.delay_ms}\u00a0ms`,
      point.reads,
      point.stale,
      percent(freshShare(point)),
      interval,
    ]);
  });
  return html(
    "figure",
    html("h2", "Share of fresh reads, by the time since the write was acknowledged"),
    chart(points, Math.max(width, 300)),
    html(
      "figcaption",
      "Bars are 95 % confidence intervals. A hollow point had no stale reads and is drawn at ",
      "1 − 3/n (dotted line), the highest share that n reads can demonstrate.",
      failed > 0 && ` Failed probes, which are not counted: ${failed}.`,
    ),
    html(
      "details",
      html("summary", "Data"),
      html(
        "table",
        html("thead", row("th", ["Delay", "Reads", "Stale", "Fresh", "95 % interval"])),
        html("tbody", rows),
      ),
    ),
  );
}

/**
 * Draws the chart. The time axis is logarithmic, with a separate position for zero. The vertical
 * axis is linear in the number of nines.
 */
function chart(points, width) {
  const height = width < 600 ? 300 : 430;
  const [left, right, top, bottom] = [58, width - 20, 14, height - 44];
  const scale = (from, to, start, end) => (value) =>
    start + ((value - from) / (to - from)) * (end - start);

  const longest = Math.max(200, ...points.map((point) => point.actual_delay_ms));
  const logX = scale(-1, Math.log10(longest), left + 50, right);
  const x = (time) => (time === 0 ? left + 12 : logX(Math.log10(time)));

  const nines = (share) => -Math.log10(1 - share);
  const highest = nines(Math.max(0.9, ...points.map(ceiling))) + 0.2;
  const lowest = Math.floor(
    Math.min(highest - 1, ...points.map((point) => nines(point.fresh_low))),
  );
  const ninesY = scale(lowest, highest, bottom, top);
  const y = (share) => ninesY(Math.min(nines(share), highest));

  const line = (name, x1, y1, x2, y2) => svg("line", { class: name, x1, y1, x2, y2 });
  const label = (text, x, y, anchor) => svg("text", { x, y, "text-anchor": anchor }, text);
  const shares = [0, 0.5, 0.9, 0.95, 0.99, 0.995, 0.999].filter(
    (share) => y(share) > top && y(share) < bottom + 1,
  );
  const axes = [
    ...shares.map((share) => [
      line("grid", left, y(share), right, y(share)),
      label(percent(share), left - 8, y(share) + 4, "end"),
    ]),
    ...[0, 0.1, 1, 10, 100].map((time) => [
      line("grid", x(time), top, x(time), bottom),
      label(time === 0 ? "0" : `${time} ms`, x(time), bottom + 18, "middle"),
    ]),
    label("time from the acknowledgement to the read", (left + right) / 2, height - 4, "middle"),
  ];

  const placed = points.map((point) => ({
    ...point,
    cx: x(point.delay_ms === 0 ? 0 : point.actual_delay_ms),
    cy: y(Math.min(freshShare(point), ceiling(point))),
  }));
  // Two points without stale reads are not connected: their true shares are unknown.
  const curve = placed.slice(1).map((to, index) => {
    const from = placed[index];
    return from.stale + to.stale > 0 && line("curve", from.cx, from.cy, to.cx, to.cy);
  });
  const marks = placed.map((point) => {
    const { cx, cy, reads, stale } = point;
    const delay = formatMs(point.actual_delay_ms);
    const tip = `${delay} after the acknowledgement: ${stale} of ${reads} reads were stale`;
    return [
      line("interval", cx, y(point.fresh_low), cx, stale ? y(point.fresh_high) : cy),
      svg("circle", { class: stale ? "point" : "point hollow", cx, cy, r: 4 }, svg("title", tip)),
    ];
  });
  const limit = placed.map((point) => `${point.cx},${y(ceiling(point))}`).join(" ");
  return svg(
    "svg",
    {
      viewBox: `0 0 ${width} ${height}`,
      role: "img",
      "aria-label": "Share of fresh reads by delay",
    },
    axes.flat(),
    svg("polyline", { class: "ceiling", points: limit }),
    curve,
    marks.flat(),
  );
}
