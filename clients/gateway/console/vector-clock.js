// Renders the vector clock of a read. It is a dotted version vector that permits gaps: for each
// actor (a node and its incarnation), it lists the ranges of write counters that the read covers.

import { html, scrollRegion } from "./dom.js";
import { formatCount, formatList } from "./format.js";

const LISTED_SIBLINGS_MAX = 3;

/** Returns the number of the sibling at this position in a read, as in `atoll siblings`. */
export const siblingNumber = (index) => `${index + 1}`;

/** Returns the actor of a dot such as `n2.0.17`. */
export function dotActor(dot) {
  const [node, incarnation] = dot.split(".");
  return { node, incarnation: Number(incarnation) };
}

/** Describes the other siblings of a read: `siblings 1 and 3`, or `the 63 other siblings`. */
export function formatOtherSiblings(index, count) {
  if (count - 1 > LISTED_SIBLINGS_MAX) return `the ${count - 1} other siblings`;
  const others = Array.from({ length: count }, (_, at) => siblingNumber(at)).toSpliced(index, 1);
  return `sibling${others.length > 1 ? "s" : ""} ${formatList(others)}`;
}

const rangeLine = ([first, last]) =>
  html("div", html("code", first === last ? `${first}` : `${first}–${last}`));

const versionLine = ({ name, label }) =>
  html("div", { class: "version" }, html("b", name), " ", label);

/** Returns a table with one row per actor, or null if the read has no vector clock. */
export function vectorClockTable({ vector_clock: clock, values }) {
  if (!clock?.length) return null;
  const versions = values?.map(({ dot, text, base64 }, index) => ({
    name: siblingNumber(index),
    label: (text ?? base64).slice(0, 80),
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
  const columns = ["Node", "Sequence numbers seen", ...(versions ? ["Current versions"] : [])];
  const header = html(
    "tr",
    columns.map((name) => html("th", { scope: "col" }, name)),
  );
  return scrollRegion(
    "Vector clock",
    html("table", { class: "vector-clock" }, html("thead", header), html("tbody", clock.map(row))),
  );
}
