// Cluster: whether all is well, and if not, why. Then the nodes, who hears whom, and what goes on by itself.

import { live } from "./api.js";
import { change, html, list, ms, say, svg } from "./dom.js";

/** Requests per second of each node, the last minute: kept while other pages are open. */
const past = new Map();
const SECONDS = 60;
live.listen(({ status, isLost }) => {
  if (isLost) return;
  for (const { node, status: now } of status.nodes) {
    const one = past.get(node) ?? { rates: [] };
    const sum = now && now.reads + now.writes;
    const at = performance.now();
    if (now && one.sum <= sum && at > one.at) one.rates.push(((sum - one.sum) * 1000) / (at - one.at));
    one.rates.splice(0, one.rates.length - SECONDS);
    past.set(node, Object.assign(one, { sum, at }));
  }
});

export function cluster(root) {
  const title = html("h1");
  const reasons = html("div", { class: "reasons", role: "status" });
  const nodes = html("tbody");
  const heading = (name, ...rest) => html("th", { scope: "col", class: rest[0] }, name);
  const hearing = html("table", { class: "hearing" });
  const work = html("dl", { class: "promises" });
  root.append(
    html("section", { class: "verdict" }, title, reasons),
    html(
      "div",
      { class: "scroll", tabindex: 0, role: "region", "aria-label": "Nodes" },
      html(
        "table",
        { class: "nodes-table" },
        html(
          "thead",
          html(
            "tr",
            heading("Node"),
            heading("Requests"),
            heading("Read p99"),
            heading("Write p99"),
            heading("Keys"),
            heading("Disk"),
            heading("Free"),
            heading("Memory"),
            heading("Running for"),
          ),
        ),
        nodes,
      ),
    ),
    html(
      "section",
      { class: "pair" },
      html(
        "div",
        html("h2", "Who hears whom"),
        html("p", { class: "faint" }, "Round trips in milliseconds, as the node on the left measures them."),
        html("div", { class: "scroll", tabindex: 0, role: "region", "aria-label": "Who hears whom" }, hearing),
      ),
      html("div", html("h2", "What goes on by itself"), work),
    ),
  );
  return live.listen(({ status, moves, isLost }) => {
    verdict(title, reasons, status, isLost);
    nodes.replaceChildren(...status.nodes.map(row));
    hearing.replaceChildren(...matrix(status.nodes));
    const says = underWay(status.nodes, moves);
    if (work.textContent !== says.flat().join(""))
      work.replaceChildren(
        ...says.flatMap(([what, ...text]) => [
          html("dt", what),
          html(
            "dd",
            text.map((line) => html("p", line)),
          ),
        ]),
      );
  });
}

function verdict(title, place, { nodes, healthy, frozen, warning }, isLost) {
  const reasons = nodes.flatMap(({ node, reason, warnings = [] }) =>
    [reason, ...warnings].filter(Boolean).map((text) => [node, text]),
  );
  [frozen, warning].filter(Boolean).forEach((text) => reasons.push(["", text]));
  say(title, isLost ? "The door does not answer" : healthy ? "All is well" : "Not all is well");
  change(title, { class: isLost ? "bad" : healthy ? "good" : "stale" });
  if (isLost)
    reasons.splice(0, reasons.length, [
      "",
      "What is below was so a moment ago. This page goes on by itself when the door is back.",
    ]);
  if (!reasons.length) reasons.push(["", `${nodes.length} nodes answer, serve, and hear each other.`]);
  const who = Map.groupBy(reasons, ([, text]) => text);
  const lines = [...who].map(([text, all]) => [all.map(([node]) => node).join(", "), text]);
  if (place.textContent !== lines.flat().join(""))
    place.replaceChildren(...lines.map(([names, text]) => html("p", names && html("b", names), text)));
}

function row({ node, zone, state, reason, status }) {
  const cell = (text) => html("td", text);
  const name = html(
    "th",
    { scope: "row" },
    html("i", { class: `light ${state !== "up" ? "bad" : reason ? "stale" : "good"}` }),
    node,
    html("span", state === "up" ? zone : state),
  );
  if (!status) return html("tr", name, html("td", { colspan: 8, class: "faint" }, reason));
  const rates = past.get(node)?.rates ?? [];
  return html(
    "tr",
    name,
    html(
      "td",
      spark(rates),
      html("span", { class: "rate" }, rates.length ? `${Math.round(rates.at(-1)).toLocaleString("en")}/s` : ""),
    ),
    cell(status.read_ms ? ms(status.read_ms.p99) : "–"),
    cell(status.write_ms ? ms(status.write_ms.p99) : "–"),
    cell(status.keys.toLocaleString("en")),
    cell(bytes(status.disk_bytes)),
    cell(bytes(status.free_bytes)),
    cell(bytes(status.resident_bytes)),
    cell(time(status.uptime_ms / 1000)),
  );
}

/** The last minute as a line; its height is that of the busiest second of any node. */
function spark(rates) {
  const most = Math.max(1, ...[...past.values()].flatMap((one) => one.rates));
  const points = rates.map(
    (rate, index) => `${((SECONDS - rates.length + index) * 84) / (SECONDS - 1)} ${20 - (rate / most) * 18}`,
  );
  return svg(
    "svg",
    { class: "spark", viewBox: "0 0 84 21", width: 84, height: 21, "aria-hidden": "true" },
    points.length > 1 && svg("path", { d: `M${points.join("L")}` }),
  );
}

function matrix(nodes) {
  const head = html(
    "tr",
    html("td"),
    nodes.map(({ node }) => html("th", { scope: "col" }, node)),
  );
  return [
    head,
    ...nodes.map(({ node, status }) => {
      const hears = ({ node: other }) => {
        if (other === node) return html("td", { class: "self" });
        const peer = status?.peers.find((peer) => peer.node === other);
        if (!peer) return html("td", { class: "unsaid" }, "?");
        if (!peer.up)
          return html("td", { class: "not", title: `${node} does not hear ${other}: ${peer.reason ?? ""}` }, "cut");
        return html(
          "td",
          { class: peer.round_trip_ms < 20 ? "well" : "slow" },
          peer.round_trip_ms.toFixed(peer.round_trip_ms < 10 ? 1 : 0),
        );
      };
      return html("tr", html("th", { scope: "row" }, node), nodes.map(hears));
    }),
  ];
}

/** What repairs itself and what moves, in sentences. */
function underWay(nodes, moves) {
  const all = nodes.filter(({ status }) => status).map(({ node, status }) => ({ node, ...status }));
  const sum = (name) => all.reduce((sum, status) => sum + (status[name] ?? 0), 0).toLocaleString("en");
  const waiting = all.flatMap(({ node, peers }) =>
    peers
      .filter(({ hints }) => hints)
      .map((peer) => `${peer.hints.toLocaleString("en")} for ${peer.node}, kept by ${node}.`),
  );
  const ages = all.map((status) => status.compared_ms_ago);
  const compared = ages.includes(undefined)
    ? "Not all copies have been compared since the nodes started."
    : `All copies were equal ${ago(Math.max(...ages) / 1000)}.`;
  return [
    ["Hints", ...(waiting.length ? waiting : ["None waits: every owner has what was written."])],
    ["Repair", compared, `Keys mended since the start: ${sum("repaired")} by reads, ${sum("exchanged")} by comparing.`],
    ["Moves", ...moving(moves)],
  ];
}

/** When what moves was first seen, to know how fast it goes. */
let began = null;

function moving(moves) {
  const under = moves?.moving ?? [];
  const left = under.length + (moves?.waiting.length ?? 0);
  if (!left) return ((began = null), ["No partition moves."]);
  const keys = under.reduce((sum, move) => sum + move.keys, 0);
  const all = under.reduce((sum, move) => sum + Math.max(move.keys, move.keys_estimated), 0);
  // a partition that is done counts whole, one that is copied by its keys
  const done = all ? (keys / all) * under.length : 0;
  began ??= { at: performance.now(), left: left - done };
  const gone = began.left - (left - done);
  const seconds = ((performance.now() - began.at) / 1000 / gone) * (left - done);
  const stuck = [...new Set(under.flatMap((move) => move.waits_for))];
  return [
    `${left} ${left === 1 ? "partition moves" : "partitions move"}${gone > 0 && seconds > 1 ? `, about ${time(seconds)} left` : ""}.`,
    ...(stuck.length ? [`Waiting for ${list(stuck)}.`] : []),
  ];
}

function bytes(count) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, count)) / 10));
  const value = count / 1024 ** power;
  return `${value.toFixed(value < 10 && power ? 1 : 0)} ${units[power]}`;
}

/** A length of time in its largest unit, `90 s`, `12 min`, `3 h`, `5 d`. */
function time(seconds) {
  const [size, unit] = [
    [86400, "d"],
    [3600, "h"],
    [60, "min"],
    [1, "s"],
  ].find(([size]) => seconds >= 2 * size) ?? [1, "s"];
  return `${Math.round(seconds / size)} ${unit}`;
}

export const ago = (seconds) => (seconds < 2 ? "just now" : `${time(seconds)} ago`);
