// The list on the Key page, which pages through the keys of a bucket or the rows of an index.

import { fetchJson, joinPath, queryString } from "./api.js";
import { parseName } from "./bytes.js";
import { findCommandRow } from "./commands.js";
import { button, fill, form, html, labeled, setAttributes, setText, textInput } from "./dom.js";
import { formatCount, formatProblem } from "./format.js";
import { LEVELS } from "./quorum.js";

const PAGE_KEYS = 50;
/** The keys per request while searching for a substring, which the API cannot do. */
const SEARCH_KEYS = 250;
/** The time after which an incomplete page is shown. */
const SCAN_MS = 5000;
const PREVIEW_CHARACTERS_MAX = 200;

/** The conditions on one part of an index, each with the labels of its query parameters. */
const CONDITIONS = {
  Any: {},
  Equals: { eq: "Value" },
  Range: { from: "From (inclusive)", to: "To (exclusive)" },
  Prefix: { prefix: "Prefix" },
};

/**
 * The chosen index, the submitted `inputs` by their IDs, and the cursors up to the current page.
 * They outlive a visit to another page.
 */
let state = {};

/** Returns the list's `element` and functions to `load` it and to `mark` the open key's link. */
export function keyList(bucket, bucketField, link) {
  const indexes = new Map(Object.entries(bucket.indexes ?? {}));
  const choose = (index) => {
    const definition = indexes.get(index);
    state = { bucket: bucket.id, index, definition, inputs: {}, cursors: [null] };
  };
  if (state.bucket !== bucket.id || state.definition !== indexes.get(state.index)) choose("");
  const change = () => (choose(indexSelect.value), showFields(), load());
  const indexSelect = html(
    "select",
    { id: "index", change },
    html("option", { value: "" }, "None (all keys)"),
    [...indexes.keys()].map((name) => html("option", name)),
  );
  indexSelect.value = state.index;
  const sourceFields = html("div", { class: "source" });
  const list = html("ul", { class: "key-list", "aria-label": "Keys" });
  const status = html("p", { class: "muted", role: "status" });
  const command = html("section", { class: "commands" });
  let source, next, latest, marked;
  // A disabled button would lose the keyboard focus.
  const pager = (label, move) =>
    button(label, ({ target }) => target.hasAttribute("aria-disabled") || (move(), load()));
  const back = pager("Previous", () => state.cursors.pop());
  const forward = pager("Next", () => state.cursors.push(next));
  const filter = () => {
    const controls = [...sourceFields.querySelectorAll("input, select")];
    state.inputs = Object.fromEntries(controls.map(({ id, value }) => [id, value]));
    state.cursors = [null];
    load();
  };

  function showFields() {
    source = state.index ? indexSource(bucket, link) : keySource(bucket, link);
    fill(sourceFields, source.fields, button(source.action, null, { type: "submit" }));
  }

  async function load() {
    const request = (latest = {});
    const [items, deadline] = [[], performance.now() + SCAN_MS];
    let [cursor, receipt] = [state.cursors.at(-1), null];
    setAttributes(forward, { "aria-disabled": "true" });
    setAttributes(back, { "aria-disabled": state.cursors.length < 2 && "true" });
    setText(setAttributes(status, { class: "muted" }), "Loading…");
    fill(command, source.command?.());
    try {
      do {
        const page = await source.read(cursor, PAGE_KEYS - items.length);
        if (request !== latest) return;
        items.push(...page.items);
        cursor = page.next;
        if (receipt?.guarantee !== "eventual") receipt = page.receipt;
      } while (cursor && items.length < PAGE_KEYS && performance.now() < deadline);
    } catch (problem) {
      const explanation = await source.explain(problem);
      if (request !== latest) return;
      fill(list);
      return setText(setAttributes(status, { class: "notice" }), explanation);
    }
    next = cursor;
    fill(list, ...source.links(items).map((anchor) => html("li", anchor))).scrollTop = 0;
    mark(marked);
    setAttributes(forward, { "aria-disabled": !next && "true" });
    const isOnly = !next && state.cursors.length < 2;
    const page = isOnly ? "" : `Page ${state.cursors.length}${next ? "" : " (last)"}: `;
    setText(status, page + source.summary(items.length, isOnly, receipt));
  }

  function mark(href) {
    marked = href;
    for (const anchor of list.querySelectorAll("a")) {
      setAttributes(anchor, { "aria-current": anchor.getAttribute("href") === href && "true" });
    }
  }

  showFields();
  const indexField = indexes.size > 0 && labeled("Index", indexSelect);
  const element = html(
    "div",
    form("fields filter", filter, bucketField, indexField, sourceFields),
    list,
    status,
    html("div", { class: "fields" }, back, forward),
    command,
  );
  return { element, load, mark };
}

const inputField = (label, id) => labeled(label, textInput({ id, value: state.inputs[id] }));

function selectField(label, id, options, change) {
  const option = (text) => html("option", { selected: text === state.inputs[id] }, text);
  return labeled(label, html("select", { id, change }, options.map(option)));
}

/** Returns the form fields and the functions with which the list shows all keys of a bucket. */
function keySource(bucket, link) {
  return {
    fields: [inputField("Prefix", "prefix"), inputField("Contains", "part")],
    action: "Filter",
    async read(page, missing) {
      const { prefix = "", part = "" } = state.inputs;
      const options = { limit: part ? SEARCH_KEYS : missing, page, prefix: parseName(prefix) };
      const url = `/v1/buckets/${joinPath(bucket.qualified_name, "keys")}${queryString(options)}`;
      const { keys, next } = await fetchJson(url);
      return { items: keys.filter(({ text, name }) => (text ?? name).includes(part)), next };
    },
    links: (keys) =>
      keys
        .map(({ name }) => name)
        .sort(new Intl.Collator([], { numeric: true }).compare)
        .map((name) => link(name)),
    summary(count, isOnly) {
      if (!isOnly) return `${formatCount(count, "key")}. Pages are in ring order.`;
      if (count) return `${formatCount(count, "key")}.`;
      return state.inputs.prefix || state.inputs.part ? "No key matches." : "This bucket is empty.";
    },
    // Listing needs a quorum of every partition, so it can fail while a key is readable.
    explain: (problem) => `Cannot list the keys. ${formatProblem(problem)}`,
  };
}

/** Returns the form fields and the functions with which the list queries the chosen index. */
function indexSource(bucket, link) {
  const { index, definition } = state;
  const bucketUrl = `/v1/buckets/${joinPath(bucket.qualified_name)}`;
  const parts = definition.split(",").map((text) => {
    const [, path, type = "string"] = /^(.*?)(?::(number|boolean))?$/s.exec(text);
    return { path, type };
  });
  const conditions = parts.map(({ path, type }, at) => {
    const names = Object.keys(CONDITIONS).filter((it) => it !== "Prefix" || type === "string");
    const label = `${path || "Whole value"}${type === "string" ? "" : ` (${type})`}`;
    const field = selectField(label, `condition-${at}`, names, () => (showOperands(), showParts()));
    const element = html("div", { class: "fields condition" }, field);
    const showOperands = () => {
      while (field.nextSibling) field.nextSibling.remove();
      const operands = Object.entries(CONDITIONS[field.control.value]);
      element.append(...operands.map(([name, label]) => inputField(label, `${name}-${at}`)));
    };
    showOperands();
    return element;
  });

  /** Shows a part only if all earlier parts have exact values. */
  function showParts() {
    const last = conditions.findIndex((it) => it.querySelector("select").value !== "Equals");
    conditions.forEach((it, at) => (it.hidden = last >= 0 && at > last));
  }

  /** Returns the names and values of the submitted query. An empty bound is omitted. */
  function parameters() {
    const { inputs } = state;
    const all = [];
    for (const at of parts.keys()) {
      const condition = inputs[`condition-${at}`] ?? "Any";
      const given = Object.keys(CONDITIONS[condition]).map((it) => [it, inputs[`${it}-${at}`]]);
      all.push(...given.filter(([name, value]) => name === "eq" || value));
      if (condition !== "Equals") break;
    }
    if (inputs.order === "Descending") all.push(["reverse", true]);
    if (LEVELS.includes(inputs.r)) all.push(["r", inputs.r]);
    return all;
  }

  showParts();
  return {
    fields: [
      ...conditions,
      selectField("Order", "order", ["Ascending", "Descending"]),
      bucket.kind !== "strong" && selectField("R", "r", ["default", ...LEVELS]),
    ],
    action: "Find",
    command: () => findCommandRow(bucket.qualified_name, index, parameters()),
    async read(page, limit) {
      const query = parameters().map(([name, it]) => [name, it === true || parseName(it)]);
      query.push(["limit", limit], ["page", page]);
      const url = `${bucketUrl}/indexes/${joinPath(index)}${queryString(query)}`;
      const { rows, next, receipt } = await fetchJson(url);
      return { items: rows, next, receipt };
    },
    links: (rows) =>
      rows.map((row) => {
        const anchor = link(row.key, row.sort);
        const values = parts.map(({ path }) => indexedValues(row, path).join(" | "));
        anchor.append(html("small", values.join(", ").slice(0, PREVIEW_CHARACTERS_MAX)));
        return anchor;
      }),
    summary(count, isOnly, { guarantee, meets }) {
      const rows = count || !isOnly ? formatCount(count, "row") : "No row matches";
      const owners = guarantee === "strict" && meets && formatCount(meets, "owner");
      const scope = owners ? `; reflects every write acknowledged by ${owners}` : "";
      return `${rows}. Guarantee: ${guarantee}${scope}.`;
    },
    async explain(problem) {
      if (problem.title !== "index building") {
        return `Cannot query the index. ${formatProblem(problem)}`;
      }
      const { builds = [] } = await fetchJson(bucketUrl).catch(() => ({}));
      const progress = builds
        .filter(({ name }) => name === index)
        .map((it) => `${it.node} ${it.state === "building" ? `${it.percent}%` : it.state}`);
      const detail = progress.length ? ` (${progress.join(", ")})` : "";
      return `The index ${index} is still being built${detail}. Select Find to try again.`;
    },
  };
}

/** Returns the text of one part of an index in each sibling of a row that has this part. */
function indexedValues(row, path) {
  const unescape = (step) => step.replaceAll("~1", "/").replaceAll("~0", "~");
  const [field, ...steps] = path.split("/").map(unescape);
  const holders = row.fields?.filter(({ name }) => name.text === field) ?? [row];
  const select = ({ text, base64 }) => {
    if (steps.length === 0) return text ?? base64;
    try {
      return steps.reduce((value, step) => value[step], JSON.parse(text));
    } catch {
      return undefined; // This sibling is not JSON, or lacks the part.
    }
  };
  const values = holders.flatMap((it) => it.values ?? [it]).map(select);
  return values.filter((value) => ["string", "number", "boolean"].includes(typeof value));
}
