// A line chart over time. The pointer or the arrow keys select the values that its legend shows.

import { fill, html, setAttributes, svg } from "./dom.js";

const [HEIGHT, LEFT, TOP, BOTTOM] = [170, 62, 8, 148];
const TICK_MINUTES = [1, 2, 5, 10, 15, 30, 60, 120, 240, 360, 720];

const formatTime = (ms, timeStyle) =>
  new Date(ms).toLocaleTimeString([], { timeStyle, hourCycle: "h23" });

/** Returns a round distance between grid lines, of which at most four cover `max`. */
function gridStep(max, { least, base = 1 }) {
  const unit = base > 1 && max >= base ? base ** Math.floor(Math.log(max) / Math.log(base)) : 1;
  const wanted = Math.max(max / 4, least) / unit;
  const power = 10 ** Math.floor(Math.log10(wanted));
  return [1, 2, 5, 10].find((factor) => factor * power >= wanted) * power * unit;
}

export class Chart {
  /** `unit` has `format`, the `least` distance of grid lines, and a `base` if it is not decimal. */
  constructor(title, unit) {
    this.unit = unit;
    this.time = html("time");
    this.legend = html("div", { class: "legend" });
    this.cursor = svg("line", { class: "cursor", y1: TOP, y2: BOTTOM });
    const point = (event) => this.select(this.indexAt(event));
    this.plot = svg("svg", {
      tabindex: 0,
      role: "img",
      "aria-label": `${title}. The arrow keys select a time.`,
      pointermove: point,
      pointerdown: point,
      pointerleave: (event) => event.pointerType === "mouse" && this.select(null),
      focus: () => setAttributes(this.legend, { "aria-live": "polite" }),
      blur: () => (setAttributes(this.legend, { "aria-live": null }), this.select(null)),
      keydown: (event) => {
        const at = this.selected ?? this.data?.count - 1;
        const next = { ArrowLeft: at - 1, ArrowRight: at + 1, Home: 0, End: Infinity }[event.key];
        if (next === undefined) return;
        event.preventDefault();
        this.select(next);
      },
    });
    this.element = html("figure", html("h3", title, this.time), this.plot, this.legend);
  }

  /**
   * Draws `count` intervals of `stepMs` from `startMs`. Each of the `series` has a `label`, a
   * `style` and `values`, in which null is a gap. `notes` marks the intervals that lack a node.
   */
  draw(data = this.data) {
    if (!(this.data = data)) return;
    const { startMs, stepMs, count, series, notes } = data;
    const width = Math.max(240, this.legend.clientWidth);
    const cell = (this.cell = (width - LEFT) / count);
    const max = Math.max(0, ...series.map(({ values }) => Math.max(...values)));
    const step = gridStep(max, this.unit);
    const lines = Math.max(1, Math.ceil(max / step));
    const y = (value) => BOTTOM - (value / (lines * step)) * (BOTTOM - TOP);
    const label = (text, x, y, anchor) => svg("text", { x, y, "text-anchor": anchor }, text);
    const axes = Array.from({ length: lines + 1 }, (_, index) => index * step).flatMap((value) => [
      svg("line", { class: "grid", x1: LEFT, x2: width, y1: y(value), y2: y(value) }),
      label(this.unit.format(value), LEFT - 8, y(value) + 4, "end"),
    ]);
    const tickMs =
      60_000 * (TICK_MINUTES.find((it) => ((it * 60_000) / stepMs) * cell > 64) ?? 720);
    const zoneMs = new Date(startMs).getTimezoneOffset() * 60_000;
    for (let ms = Math.ceil((startMs - zoneMs) / tickMs) * tickMs + zoneMs; ; ms += tickMs) {
      const x = LEFT + ((ms - startMs) / stepMs) * cell;
      if (x > width - 12) break;
      axes.push(label(formatTime(ms, "short"), x, HEIGHT - 4, "middle"));
    }
    const band = (index) => `M${LEFT + index * cell} ${TOP}h${cell}V${BOTTOM}h${-cell}z`;
    const bands = notes.map((note, index) => (note ? band(index) : "")).join("");
    const paths = series.map(({ style, values }) => {
      const segments = values.map((value, index) => {
        if (value == null) return "";
        const at = `${this.x(index).toFixed(1)} ${y(value).toFixed(1)}`;
        return values[index - 1] == null ? `M${at}m-1 0h2` : `L${at}`;
      });
      return svg("path", { class: `series ${style}`, d: segments.join("") });
    });
    const isEmpty = series.every(({ values }) => values.every((value) => value == null));
    fill(
      setAttributes(this.plot, { viewBox: `0 0 ${width} ${HEIGHT}` }),
      svg("path", { class: "incomplete", d: bands }),
      axes,
      paths,
      isEmpty && label("No data in this range", (LEFT + width) / 2, HEIGHT / 2, "middle"),
      this.cursor,
    );
    this.select(this.selected);
  }

  x(index) {
    return LEFT + (index + 0.5) * this.cell;
  }

  indexAt({ clientX }) {
    return Math.floor((clientX - this.plot.getBoundingClientRect().left - LEFT) / this.cell);
  }

  /** Shows the values of an interval, or the latest values if `index` is null. */
  select(index) {
    if (!this.data) return;
    const { startMs, stepMs, count, series, notes } = this.data;
    const at = Math.max(0, Math.min(count - 1, index ?? count));
    this.selected = index == null ? null : at;
    const x = this.x(at);
    setAttributes(this.cursor, { x1: x, x2: x, visibility: index == null && "hidden" });
    fill(this.time, notes[at] && `${notes[at]} · `, formatTime(startMs + at * stepMs, "medium"));
    const entry = ({ label, style, values }) =>
      html(
        "span",
        svg(
          "svg",
          { viewBox: "0 0 16 4" },
          svg("path", { class: `series ${style}`, d: "M0 2h16" }),
        ),
        `${label} `,
        html("b", values[at] == null ? "–" : this.unit.format(values[at])),
      );
    fill(this.legend, series.map(entry));
  }
}
