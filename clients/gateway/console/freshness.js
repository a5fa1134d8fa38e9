// The Freshness page: how soon reads return an acknowledged write, for probes and for real traffic.

import { explain, fetchJson, queryString } from "./api.js";
import { html, scrollRegion, setAttributes, setChildren, setText } from "./dom.js";
import { capitalize, formatProblem } from "./format.js";
import { QuorumControl } from "./quorum.js";

/** The duration of the gateway's measurement. */
const DURATION_S = 10;

const TRAFFIC_REFRESH_MS = 5000;

export async function freshnessPage(root) {
  const title = html("h1", "How soon does a read see a write?");
  const subtitle = html(
    "p",
    { class: "muted", role: "status" },
    "A write is acknowledged before every replica has stored it. For a few milliseconds, a read ",
    "may still return the previous value.",
  );
  const output = html("div", { class: "chart" });
  const traffic = html("div");
  const button = html(
    "button",
    { type: "button", class: "primary", click: measure, disabled: true },
    `Measure for ${DURATION_S} seconds`,
  );
  root.append(
    html("section", { class: "measurement" }, html("div", title, subtitle), html("div", button)),
    output,
    html("section", { class: "traffic" }, html("h2", "Staleness of real traffic"), traffic),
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
      const failed = report.failed ? ` ${report.failed} probes failed and are not counted.` : "";
      setText(subtitle, `Measured ${scope} R = ${r} and W = ${w}.${failed}`);
      // The gateway draws the chart of `atoll bench run`. It contains no stored values.
      output.innerHTML = report.figure ?? "";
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
    const { settings } = await explain("default", "cart", { cached: true });
    quorum = await QuorumControl.create(settings.n, () => {});
    const one = quorum.hasLevels ? "local-one" : 1;
    quorum.set({ r: one, w: one });
    button.before(quorum.element);
    button.disabled = false;
  } catch (problem) {
    setText(subtitle, problem.detail ?? problem.title);
  }
  const refresh = async () => setChildren(traffic, [await trafficTable()]);
  refresh();
  const timer = setInterval(refresh, TRAFFIC_REFRESH_MS);
  return () => clearInterval(timer);
}

/** Returns the staleness that the nodes have sampled for each bucket in use. */
async function trafficTable() {
  const note = (text) => html("p", { class: "muted" }, text);
  const row = (tag, cells) =>
    html(
      "tr",
      cells.map((cell) => html(tag, cell)),
    );
  try {
    const { buckets } = await fetchJson("/ui/freshness");
    if (!buckets.length) return note("No bucket has had requests since the nodes started.");
    const rows = buckets.map((it) => row("td", [it.bucket, it.mix, capitalize(it.staleness)]));
    const head = html("thead", row("th", ["Bucket", "Recent requests", "Sampled reads"]));
    return scrollRegion("Staleness by bucket", html("table", head, html("tbody", rows)));
  } catch (problem) {
    return note(formatProblem(problem));
  }
}
