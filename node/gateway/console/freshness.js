// Freshness: how soon a read sees a write with these levels. The door measures it, and draws it as `atoll bench` does.

import { ask, explain, query } from "./api.js";
import { change, html, say } from "./dom.js";
import { Quorum } from "./quorum.js";

/** How long the door measures. */
const SECONDS = 10;

export async function freshness(root) {
  const title = html("h1", "How soon does a read see a write?");
  const says = html("p", { class: "faint", role: "status" });
  const figure = html("div", { class: "figure" });
  const measure = html("button", { type: "button", class: "main", click: run }, `Measure for ${SECONDS} seconds`);
  root.append(html("section", { class: "measure" }, html("div", title, says), html("div", measure)), figure);
  const idle =
    "A write is confirmed before all copies have it. For a few milliseconds a read may still find an old one.";
  say(says, idle);
  let quorum;

  async function run() {
    change(measure, { disabled: true });
    const began = performance.now();
    const tick = setInterval(
      () => say(measure, `Measuring, ${Math.max(0, Math.ceil(SECONDS + 1 - (performance.now() - began) / 1000))} s`),
      200,
    );
    try {
      const { n, r, w } = quorum;
      const found = await ask(`/ui/freshness${query(quorum.choices)}`, { method: "POST" });
      say(title, found.title);
      say(says, `With N = ${n}, R = ${r} and W = ${w}, counted from the moment in which a write was confirmed.`);
      // drawn by the door itself; what comes from elsewhere is escaped there
      const drawn = found.figure && new DOMParser().parseFromString(found.figure, "text/html").body;
      figure.replaceChildren(...(drawn?.children ?? []));
    } catch (problem) {
      say(title, `Nothing measured: ${problem.title}`);
      say(says, problem.detail ?? "");
    }
    clearInterval(tick);
    say(measure, "Measure again");
    change(measure, { disabled: false });
  }

  try {
    const known = await explain("default", "cart");
    quorum = new Quorum(known.settings.n, () => {});
    quorum.set({ r: 1, w: 1 });
    measure.before(quorum.element);
  } catch (problem) {
    say(says, problem.detail ?? problem.title);
    change(measure, { disabled: true });
  }
  return () => {};
}
