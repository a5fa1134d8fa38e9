// The list on the Key page, which filters and pages through the keys of a bucket.

import { fetchJson, joinPath, queryString } from "./api.js";
import { parseName, percentEncode } from "./bytes.js";
import { button, fill, form, html, labeled, setAttributes, setText, textInput } from "./dom.js";
import { formatCount, formatProblem } from "./format.js";

const PAGE_KEYS = 50;
/** The keys per request while searching for a substring, which the API cannot do. */
const SEARCH_KEYS = 250;
/** The time after which an incomplete page is shown. */
const SCAN_MS = 5000;

/** The filter and the cursors up to the current page. They outlive a visit to another page. */
let state = {};

/** Returns the list's `element` and functions to `load` it and to `mark` the open key. */
export function keyList(bucket, bucketField, link) {
  if (state.bucket !== bucket) state = { bucket, prefix: "", part: "", cursors: [null] };
  const prefix = textInput({ id: "prefix", value: state.prefix });
  const part = textInput({ id: "part", value: state.part });
  const list = html("ul", { class: "key-list", "aria-label": "Keys" });
  const status = html("p", { class: "muted", role: "status" });
  let next, latest, marked;
  // A disabled button would lose the keyboard focus.
  const pager = (label, move) =>
    button(label, ({ target }) => target.hasAttribute("aria-disabled") || (move(), load()));
  const back = pager("Previous", () => state.cursors.pop());
  const forward = pager("Next", () => state.cursors.push(next));
  const filter = () => {
    state = { bucket, prefix: prefix.value, part: part.value, cursors: [null] };
    load();
  };

  async function load() {
    const request = (latest = {});
    const [keys, deadline] = [[], performance.now() + SCAN_MS];
    let cursor = state.cursors.at(-1);
    setAttributes(forward, { "aria-disabled": "true" });
    setAttributes(back, { "aria-disabled": state.cursors.length < 2 && "true" });
    setText(status, "Loading…");
    try {
      do {
        const limit = state.part ? SEARCH_KEYS : PAGE_KEYS - keys.length;
        const query = `${queryString({ limit, page: cursor })}&prefix=`;
        const url = `/v1/buckets/${joinPath(bucket)}/keys${query}`;
        const page = await fetchJson(url + percentEncode(parseName(state.prefix)));
        if (request !== latest) return;
        keys.push(...page.keys.filter(({ text, name }) => (text ?? name).includes(state.part)));
        cursor = page.next;
      } while (cursor && keys.length < PAGE_KEYS && performance.now() < deadline);
    } catch (problem) {
      if (request !== latest) return;
      // Listing needs a quorum of every partition, so it can fail while a key is readable.
      fill(list);
      return setText(status, `Cannot list the keys. ${formatProblem(problem)}`);
    }
    next = cursor;
    const names = keys
      .map(({ name }) => name)
      .sort(new Intl.Collator([], { numeric: true }).compare);
    fill(list, ...names.map((name) => html("li", link(name)))).scrollTop = 0;
    mark(marked);
    setAttributes(forward, { "aria-disabled": !next && "true" });
    const count = formatCount(keys.length, "key");
    const none = state.prefix || state.part ? "No key matches." : "This bucket is empty.";
    const page = `Page ${state.cursors.length}${next ? "" : " (last)"}: ${count}.`;
    const isOnly = !next && state.cursors.length < 2;
    setText(
      status,
      !isOnly ? `${page} Pages are in ring order.` : keys.length ? `${count}.` : none,
    );
  }

  function mark(name) {
    marked = name;
    for (const anchor of list.querySelectorAll("a")) {
      setAttributes(anchor, { "aria-current": anchor.textContent === name && "true" });
    }
  }

  const fields = [bucketField, labeled("Prefix", prefix), labeled("Contains", part)];
  const element = html(
    "div",
    form("fields filter", filter, fields, button("Filter", null, { type: "submit" })),
    list,
    status,
    html("div", { class: "fields" }, back, forward),
  );
  return { element, load, mark };
}
