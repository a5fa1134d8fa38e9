// The console: four pages, the live state of the cluster, light and dark.

import { ask, live } from "./api.js";
import { change, html, say } from "./dom.js";
import { cluster } from "./cluster.js";
import { explore } from "./explore.js";
import { freshness } from "./freshness.js";
import { key } from "./key.js";

const PAGES = { explore, cluster, freshness, key };

const main = document.getElementById("page");
/** The page that is open, and how to leave it. */
let current = { leave() {} };
/** What is open if nothing is chosen. */
let first = "explore";

async function turn() {
  const [name, ...rest] = (location.hash.slice(1) || first).split("/");
  const open = PAGES[name] ?? explore;
  current.leave();
  const page = (current = { leave() {} });
  main.className = open.name;
  main.replaceChildren();
  document.title = `${open.name[0].toUpperCase()}${open.name.slice(1)} · Atoll`;
  for (const link of document.querySelectorAll("nav a")) {
    change(link, { "aria-current": link.hash === `#${open.name}` ? "page" : null });
  }
  const leave = await open(main, rest.map(decodeURIComponent));
  if (page === current) page.leave = leave;
  else leave(); // somebody went on before it was there
}

function health({ status: { healthy }, isLost }) {
  const says = isLost ? "No connection" : healthy ? "All is well" : "Not all is well";
  const place = document.getElementById("health");
  change(place, { class: isLost ? "bad" : healthy ? "good" : "stale" });
  say(place, says);
}

const theme = document.getElementById("theme");
const isDark = () =>
  (document.documentElement.dataset.theme ||
    (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light")) === "dark";
const name = () => say(theme, isDark() ? "Light" : "Dark");
theme.addEventListener("click", () => {
  const chosen = isDark() ? "light" : "dark";
  document.documentElement.dataset.theme = chosen;
  try {
    localStorage.setItem("theme", chosen);
  } catch {} // it lasts as long as the page
  name();
});
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", name);
name();

/** Whoever has no cookie sees how to get one. */
async function begin() {
  const ring = await ask("/v1/ring").catch((problem) => problem);
  if (ring.status === 401) {
    const how = [
      "Type ",
      html("code", "atoll console"),
      " in a shell. It opens this page for you, and lets this browser in for 12 hours.",
    ];
    return main.replaceChildren(html("section", { class: "outside" }, html("h1", "Come in by a link"), html("p", how)));
  }
  // nodes that are all on this machine are there to learn from
  const isTestnet = ring.members?.every(({ address }) => /^(127\.|\[::1\])/.test(address));
  if (!isTestnet) first = "cluster";
  addEventListener("hashchange", turn);
  live.listen(health);
  live.start();
  await turn();
}

begin();
