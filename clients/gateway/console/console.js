// Entry point: login check, page routing, the health indicator and the theme switch.

import { fetchJson, statusFeed } from "./api.js";
import { clusterPage, overallHealth } from "./cluster.js";
import { html, setAttributes, setText } from "./dom.js";
import { explorePage } from "./explore.js";
import { capitalize } from "./format.js";
import { freshnessPage } from "./freshness.js";
import { keyPage } from "./key.js";
import { topPage } from "./top.js";

/** Each function renders a page into an element and may return a cleanup function. */
const PAGES = {
  explore: explorePage,
  cluster: clusterPage,
  top: topPage,
  freshness: freshnessPage,
  key: keyPage,
};

const main = document.getElementById("page");
let currentPage = {};
let defaultPage = "explore";

function decode(segment) {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment; // A link that was typed by hand may contain a bare percent sign.
  }
}

/** Opens the page that the URL fragment names. */
async function route() {
  const [requested, ...parameters] = location.hash.slice(1).split("/");
  const name = Object.hasOwn(PAGES, requested) ? requested : defaultPage;
  currentPage.cleanup?.();
  const page = (currentPage = {});
  main.className = name;
  main.replaceChildren();
  document.title = `${capitalize(name)} · Atoll`;
  for (const link of document.querySelectorAll("nav a")) {
    setAttributes(link, { "aria-current": link.hash === `#${name}` ? "page" : null });
  }
  page.cleanup = await PAGES[name](main, parameters.map(decode));
  // The user may have navigated away while the page was loading.
  if (page !== currentPage) page.cleanup?.();
}

function renderHealth(event) {
  const { label, severity } = overallHealth(event);
  const indicator = document.getElementById("health");
  setAttributes(indicator, { class: severity });
  setText(indicator, label);
}

function initThemeSwitch() {
  const button = document.getElementById("theme");
  const root = document.documentElement;
  const prefersDark = matchMedia("(prefers-color-scheme: dark)");
  const isDark = () => (root.dataset.theme ? root.dataset.theme === "dark" : prefersDark.matches);
  const updateLabel = () => setText(button, isDark() ? "Light" : "Dark");
  button.addEventListener("click", () => {
    root.dataset.theme = isDark() ? "light" : "dark";
    try {
      localStorage.setItem("theme", root.dataset.theme);
    } catch {
      // Storage is disabled, so the choice lasts until the page is reloaded.
    }
    updateLabel();
  });
  prefersDark.addEventListener("change", updateLabel);
  updateLabel();
}

function renderLogin() {
  const instructions = html(
    "p",
    "Run ",
    html("code", "atoll console"),
    " in a terminal. It opens a login link that starts a 12-hour session in this browser.",
  );
  main.replaceChildren(
    html("section", { class: "login" }, html("h1", "Login required"), instructions),
  );
}

async function start() {
  const ring = await fetchJson("/v1/ring").catch((problem) => problem);
  if (ring.status === 401) return renderLogin();
  // A cluster on loopback addresses is probably a testnet, for which Explore is the better start.
  const isTestnet = ring.members?.every(({ address }) =>
    /^(127\.|\[::1\]|localhost:)/.test(address),
  );
  if (!isTestnet) defaultPage = "cluster";
  addEventListener("hashchange", route);
  statusFeed.subscribe(renderHealth);
  statusFeed.start();
  await route();
}

initThemeSwitch();
start();
