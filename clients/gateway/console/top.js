// The Top page: the tables of `atoll top`, which the gateway formats.

import { fetchJson } from "./api.js";
import { html, scrollRegion, setChildren, setText } from "./dom.js";
import { capitalize, formatProblem } from "./format.js";

const REFRESH_MS = 2000;

export function topPage(root) {
  const summary = html("p", { class: "muted" }, "Collecting the reports of the nodes.");
  const sections = html("div");
  root.append(html("section", html("h1", "Busiest buckets and keys"), summary), sections);
  let timer;
  let isOpen = true;

  async function refresh() {
    try {
      // A hidden page must not keep the nodes surveying their records.
      if (!document.hidden) {
        const activity = await fetchJson("/ui/top");
        setText(summary, activity.summary);
        setChildren(sections, activity.tables.map(renderTable));
      }
    } catch (problem) {
      setText(summary, `The figures are outdated. ${formatProblem(problem)}`);
    }
    if (isOpen) timer = setTimeout(refresh, REFRESH_MS);
  }

  refresh();
  return () => {
    isOpen = false;
    clearTimeout(timer);
  };
}

function renderTable({ title, headings, rows }) {
  const row = (tag, cells) =>
    html(
      "tr",
      cells.map((cell) => html(tag, cell)),
    );
  const labels = headings.map((heading) => capitalize(heading.toLowerCase()));
  const body = rows.map((cells) => row("td", cells));
  const table = html("table", html("thead", row("th", labels)), html("tbody", body));
  return html("section", html("h2", title), scrollRegion(title, table));
}
