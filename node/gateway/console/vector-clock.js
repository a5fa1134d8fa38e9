// Renders the vector clock of a read. It is a dotted version vector that permits gaps: for each
// actor (a node and its incarnation), it lists the ranges of write counters that the read covers.

import { html, scrollRegion } from "./dom.js";
import { formatCount, formatList } from "./format.js";

/** Returns the name of the sibling at this position in a read: A to Z, then numbers. */
export const versionName = (index) =>
  index < 26 ? String.fromCharCode(65 + index) : `${index + 1}`;

/** Returns the actor of a dot such as `n2.0.17`. */
export function dotActor(dot) {
  const [node, incarnation] = dot.split(".");
  return { node, incarnation: Number(incarnation) };
}

/** Returns `version A` or `versions A and B`. */
export const formatVersions = (names) =>
  `version${names.length > 1 ? "s" : ""} ${formatList(names)}`;

const rangeLine = ([first, last]) =>
  html("div", html("code", first === last ? `${first}` : `${first}–${last}`));

const versionLine = ({ name, label }) =>
  html("div", { class: "version" }, html("b", name), " ", label);

/** Returns a table with one row per actor, or null if the read has no vector clock. */
export function vectorClockTable({ vector_clock: clock, values }) {
  if (!clock?.length) return null;
  const versions = values?.map(({ dot, text, base64 }, index) => ({
    name: versionName(index),
    label: text ?? base64,
    ...dotActor(dot),
  }));
  const row = ({ node, incarnation, ranges }) => {
    const own = versions?.filter((it) => it.node === node && it.incarnation === incarnation);
    const note = (text) => html("div", { class: "muted" }, text);
    const gaps = ranges.length - 1;
    return html(
      "tr",
      html("th", { scope: "row" }, node, incarnation > 0 && note(`incarnation ${incarnation}`)),
      html("td", ranges.map(rangeLine), gaps > 0 && note(formatCount(gaps, "gap"))),
      own && html("td", own.length ? own.map(versionLine) : note("none")),
    );
  };
  const columns = ["Node", "Counters seen", ...(versions ? ["Current versions"] : [])];
  const header = html(
    "tr",
    columns.map((name) => html("th", { scope: "col" }, name)),
  );
  return scrollRegion(
    "Vector clock",
    html("table", { class: "vector-clock" }, html("thead", header), html("tbody", clock.map(row))),
  );
}
