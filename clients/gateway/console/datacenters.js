// The table of datacenters, and the links between them.

import { html, scrollRegion } from "./dom.js";
import { formatCount, formatMs } from "./format.js";

/** Returns the names of the datacenters, or an empty list if there is only one. */
export function datacenterNames({ nodes }) {
  const names = [...new Set(nodes.map(({ datacenter }) => datacenter))].sort();
  return names.length > 1 ? names : [];
}

/** Maps the nodes to their labels in diagrams, such as `n1 eu`, in order of datacenter. */
export function nodeLabels(status) {
  const hasSeveral = datacenterNames(status).length > 0;
  return new Map(
    status.nodes
      .toSorted((a, b) => (hasSeveral ? a.datacenter.localeCompare(b.datacenter) : 0))
      .map(({ node, datacenter }) => [node, hasSeveral ? `${node} ${datacenter}` : node]),
  );
}

export function datacenterSection(status) {
  const names = datacenterNames(status);
  if (!names.length) return [];
  const nodesIn = Map.groupBy(status.nodes, ({ datacenter }) => datacenter);
  const columns = ["Datacenter", "Replicas", "Nodes up", ...names.map((name) => `To ${name}`)];
  const row = (name) => {
    const nodes = nodesIn.get(name);
    const cells = [
      status.datacenters.find((entry) => entry.name === name)?.replicas ?? 0,
      `${nodes.filter(({ status }) => status).length} of ${nodes.length}`,
      ...names.map((to) => (to === name ? "" : describeLink(nodes, to, nodesIn.get(to)))),
    ];
    return html("tr", html("th", { scope: "row" }, name), cells.map((text) => html("td", text)));
  };
  const header = html("tr", columns.map((name) => html("th", { scope: "col" }, name)));
  const body = html("tbody", names.map(row));
  const table = html("table", { class: "node-table" }, html("thead", header), body);
  return [html("h2", "Datacenters"), scrollRegion("Datacenters", table)];
}

/** Describes the link from `nodes` to a datacenter: round trip, pending hints and their age. */
function describeLink(nodes, name, targets) {
  const statuses = nodes.flatMap(({ status }) => status ?? []);
  if (!statuses.length) return "unknown";
  const isTarget = (peer) => peer.up && targets.some(({ node }) => node === peer.node);
  const times = statuses.flatMap(({ peers }) => peers.filter(isTarget).map((p) => p.round_trip_ms));
  const traffic = statuses
    .flatMap(({ datacenters = [] }) => datacenters)
    .filter(({ datacenter }) => datacenter === name);
  const hints = traffic.reduce((sum, { hints }) => sum + hints, 0);
  const lag = Math.max(0, ...traffic.map(({ lag_ms }) => lag_ms));
  const reach = times.length ? formatMs(Math.min(...times)) : "unreachable";
  if (!traffic.length) return reach;
  return `${reach}, ${formatCount(hints, "hint")}, lag ${(lag / 1000).toFixed(1)} s`;
}
