// The Key page: lists the keys of a bucket, and shows, creates, edits and deletes one.
//
// Every write carries the causal context or the revision that the page has read. A concurrent
// change therefore survives as a sibling or is reported as a conflict.

import { fetchJson, joinPath, keyUrl } from "./api.js";
import { fromBase64, parseName, percentEncode, toBase64, utf8 } from "./bytes.js";
import { button, fill, form, html, labeled, setAttributes, setText, textInput } from "./dom.js";
import { bytesEditor, confirmThen, operationForm } from "./editors.js";
import { formatAge, formatBytes, formatProblem } from "./format.js";
import { keyList } from "./key-list.js";
import { dotActor, formatOtherSiblings, siblingNumber, vectorClockTable } from "./vector-clock.js";

const SHOWN_CHARACTERS_MAX = 16_384;
const BYTE_KINDS = ["register", "lww", "strong"];
const CONFLICT =
  "Conflict: the key was changed after it was loaded, so nothing was written. Review the current " +
  "value and try again.";

/** Returns the URL fragment for a key and, in a sorted bucket, optionally a sort key. */
const nameLink = (bucket, name, sort) =>
  `#key/${joinPath(bucket, name.toWellFormed(), ...(sort === undefined ? [] : [sort]))}`;

const rowName = (name, sort) => (sort === undefined ? name : `${name}[${sort}]`);

/** Returns the URL fragment that opens this page for a key that is given as text. */
export const keyPageLink = (bucket, key) =>
  nameLink(bucket, key.startsWith("%%") ? `%%${percentEncode(utf8(key))}` : key);

export async function keyPage(root, [requested, initialName = "", initialSort]) {
  const details = html("section", html("h1", "Loading…"));
  const browser = html("section", { class: "browser", "aria-label": "Find a key" });
  root.append(browser, details);
  const showError = (heading, text) =>
    fill(details, html("h1", heading), html("p", { class: "muted" }, text));
  const { buckets, ...problem } = await fetchJson("/v1/buckets").catch((problem) => problem);
  if (!buckets) return void showError("Cannot list the buckets", formatProblem(problem));
  const named = (name) => buckets.find((it) => it.qualified_name === name);
  const bucket = requested ? named(requested) : (named("default") ?? buckets[0]);
  const bucketName = bucket?.qualified_name ?? requested ?? "";
  const options = buckets.map(({ qualified_name: value, kind }) =>
    html("option", { value }, `${value} (${kind})`),
  );
  const change = () => (location.hash = nameLink(select.value, ""));
  const select = html("select", { id: "bucket", change }, options);
  select.value = bucketName;
  if (!bucket) {
    fill(browser, html("div", { class: "fields" }, labeled("Bucket", select)));
    return void showError("No such bucket", "It does not exist, or this session cannot read it.");
  }

  const nameInput = textInput({ id: "name", required: true });
  const link = (name, sort) => {
    const click = (event) => {
      if (event.ctrlKey || event.metaKey || event.shiftKey) return;
      event.preventDefault();
      navigate(name, sort);
    };
    const title = rowName(name, sort);
    return html("a", { href: nameLink(bucketName, name, sort), title, click }, title);
  };
  const list = keyList(bucket, labeled("Bucket", select), link);
  const openButton = button("Open", null, { type: "submit" });
  const openForm = [labeled("Open or create a key", nameInput), openButton];
  fill(
    browser,
    list.element,
    form("fields", () => navigate(nameInput.value), openForm),
  );

  async function navigate(name, sort) {
    const hash = nameLink(bucketName, name, sort);
    if (hash !== location.hash) history.pushState(null, "", hash);
    await open(name, sort);
    details.querySelector("h1").focus();
  }

  function open(name, sort) {
    list.mark(nameLink(bucketName, name, sort));
    if (!name) return showError("Select a key", "Choose one from the list, or enter a name.");
    const view = html("div");
    fill(details, view);
    return keyView(view, bucket, name, sort, list.load);
  }

  list.load();
  await open(initialName, initialSort);
}

/** Renders one key or row into `root`. Calls `onChange` after each write. */
async function keyView(root, bucket, key, sort, onChange) {
  const { kind } = bucket;
  const name = rowName(key, sort);
  const row = { sort: sort === undefined ? null : parseName(sort) };
  // With the ID, a write cannot reach a new bucket of the same name.
  const url = (options) =>
    keyUrl(`${bucket.name}@${bucket.id}`, parseName(key), { ...row, ...options });
  const fetchAccess = () => fetchJson(`/ui/access/${joinPath(bucket.name)}`);
  const title = html("h1", { tabindex: -1 }, name);
  const subtitle = html("p", { class: "muted" }, "Loading…");
  const notice = html("p", { class: "notice", role: "status" });
  const [content, editor, clock] = [html("div"), html("div"), html("div")];
  fill(root, title, subtitle, notice, content, editor, clock);
  let read, mayWrite, isBusy;

  const notify = (text, isOk) => {
    setText(setAttributes(notice, { class: isOk ? "notice ok" : "notice" }), text);
  };

  /** Reads the key again. An open editor keeps its text if `keepsDraft` is true. */
  async function load(keepsDraft) {
    try {
      [read, { write: mayWrite }] = await Promise.all([fetchJson(url()), fetchAccess()]);
    } catch (problem) {
      setText(subtitle, `Cannot read the key. ${formatProblem(problem)}`);
      fill(clock);
      return fill(content, html("div", { class: "fields" }, button("Reload", reload)));
    }
    const [heading, description] = describe(read, sort);
    const expiry = expiryOf(read);
    setText(title, heading);
    fill(subtitle, description, expiry && ` Expires ${new Date(expiry).toLocaleString()}.`);
    const remove = () => confirmThen(root, `Delete ${name}?`, "Delete key", () => write("DELETE"));
    const mayExist = hasValue(read) || (kind === "counter" && read.context != null);
    const actions = [
      button("Reload", reload),
      mayWrite && mayExist && button("Delete", remove, { class: "action danger" }),
      !mayWrite && html("span", { class: "muted" }, "This session cannot write to this bucket."),
    ];
    const cards = BYTE_KINDS.includes(kind) ? versionsOf(read).map(versionCard) : [typedCard()];
    fill(
      content,
      html("div", { class: "fields" }, actions),
      html("div", { class: "values" }, cards),
    );
    fill(clock, clockSection(read));
    if (!mayWrite) fill(editor);
    else if (!BYTE_KINDS.includes(kind)) fill(editor, operationForm(read, apply));
    else if (keepsDraft && editor.firstChild) return;
    else fill(editor, !hasValue(read) && bytesEditor(new Uint8Array(), put));
  }

  async function reload() {
    notify("");
    onChange();
    await load(true);
    title.focus();
  }

  const put = (bytes, version) => write("PUT", { bytes, version });
  const apply = (operation) => write("POST", { operation });

  /** Returns the option that keeps the time to live of the key, or of the chosen `version`. */
  async function ttlOption(method, version) {
    if (method === "POST") return { "keep-ttl": true };
    if (method !== "PUT" || !hasValue(read)) return {};
    const expiry = version ? version.expires : expiryOf(read);
    if (!expiry) return { ttl: "forever" };
    const ms = Date.parse(expiry) - (await fetchAccess()).now_ms;
    if (ms <= 0) throw { status: 412 };
    return { ttl: `${ms}ms` };
  }

  /** Returns the headers that tie a write to the state that was read. */
  async function conditionHeaders(method, operation) {
    if (kind === "strong") {
      return hasValue(read) ? { "if-match": `"${read.revision}"` } : { "if-none-match": "*" };
    }
    // A context does not protect last-write-wins values, or counters from a reset. Very large keys
    // have none. In these cases, check that the key is still what was read.
    const isRemoval = method === "DELETE" || operation?.update?.[0].drop;
    const isUnprotected = isRemoval && (!read.context || ["counter", "map"].includes(kind));
    if (isUnprotected || ["lww", "map"].includes(kind)) {
      const summary = (it) => JSON.stringify(isUnprotected ? contentOf(it) : lwwDots(it));
      const current = await fetchJson(url({ r: "quorum", strict: "false" }));
      if (summary(current) !== summary(read)) throw { status: 412 };
    }
    // The context `none` would remove nothing, and a whole set has no other.
    if (!read.context && (isRemoval || operation?.remove)) return {};
    return { "atoll-context": read.context ?? "none" };
  }

  async function write(method, { bytes, version, operation } = {}) {
    if (isBusy) return;
    isBusy = true;
    notify("Writing…", true);
    let isSent;
    try {
      const options = await ttlOption(method, version);
      const headers = await conditionHeaders(method, operation);
      // Browsers resend a request if its connection fails.
      headers["idempotency-key"] = toBase64(crypto.getRandomValues(new Uint8Array(18)));
      isSent = true;
      await fetchJson(url(options), { method, body: bytes ?? JSON.stringify(operation), headers });
      await load();
      const hasSurvivor = method === "DELETE" ? hasValue(read) : read.values?.length > 1;
      const done = method === "DELETE" ? "Deleted" : "Saved";
      notify(hasSurvivor ? `${done}, but a concurrent write was kept.` : `${done}.`, !hasSurvivor);
      onChange();
      title.focus();
    } catch (problem) {
      const isRefused = problem.effect ? problem.effect === "not applied" : problem.status < 500;
      const effect =
        !isSent || isRefused ? "Nothing was written" : "The write may have been applied";
      if (problem.status === 412) await load(true);
      notify(problem.status === 412 ? CONFLICT : `${effect}. ${formatProblem(problem)}`);
    }
    isBusy = false;
  }

  function versionCard(version, index, all) {
    const { base64, dot, written } = version;
    const bytes = fromBase64(base64);
    const text = /[^\P{Cc}\t\n\r]/u.test(version.text) ? null : version.text;
    const shown = text ?? base64;
    const edit = () => {
      notify("");
      const cancel = () => (fill(editor), title.focus());
      fill(editor, bytesEditor(bytes, put, cancel))
        .querySelector("textarea")
        .focus();
    };
    const download = () => {
      const href = URL.createObjectURL(new Blob([bytes], { type: "application/octet-stream" }));
      html("a", { href, download: name }).click();
      setTimeout(() => URL.revokeObjectURL(href), 60_000);
    };
    const hasSiblings = all.length > 1;
    const concurrent = `concurrent with ${formatOtherSiblings(index, all.length)}`;
    const facts = [
      formatBytes(bytes.length),
      text == null && "binary, shown as base64",
      shown.length > SHOWN_CHARACTERS_MAX && "only the beginning is shown",
      dot && `written through ${dotActor(dot).node}`,
      dot && formatAge((Date.now() - Date.parse(written)) / 1000),
    ];
    return html(
      "article",
      html(
        "h2",
        hasSiblings ? `Sibling ${siblingNumber(index)}` : "Current value",
        hasSiblings && html("span", { class: "concurrent" }, concurrent),
      ),
      html("pre", { tabindex: 0 }, shown.slice(0, SHOWN_CHARACTERS_MAX)),
      html("p", { class: "muted", title: written }, facts.filter(Boolean).join(", ")),
      dot ? html("p", { class: "muted" }, "Dot ", html("code", dot)) : null,
      html(
        "div",
        { class: "fields" },
        mayWrite && hasSiblings && button("Keep this version", () => put(bytes, version)),
        mayWrite && button(hasSiblings ? "Merge" : "Edit", edit),
        button("Download", download),
      ),
    );
  }

  /** Shows a counter, maximum or flag, or the elements or fields of a set or map. */
  function typedCard() {
    const item = (text, { name, base64 }, operation) => {
      const remove = () =>
        confirmThen(root, `Remove ${name}?`, "Confirm", () => apply(operation({ base64 })));
      const control = mayWrite && button("Remove", remove, { "aria-label": `Remove ${name}` });
      return html("li", html("pre", text.slice(0, SHOWN_CHARACTERS_MAX)), control);
    };
    const items =
      read.elements?.map((it) => item(it.name, it, (element) => ({ remove: [element] }))) ??
      read.fields?.map(({ name, kind }, at) =>
        item(formatField(read.fields[at]), name, (field) => ({
          update: [{ field, kind, drop: true }],
        })),
      );
    if (items?.length === 0) return null;
    const value = items ? html("ul", { class: "items" }, items) : html("pre", formatValue(read));
    return html("article", html("h2", "Current value"), value);
  }

  await load();
}

const versionsOf = (read) => read.values ?? (read.base64 === undefined ? [] : [read]);
const contentOf = (read) => read.values ?? read.elements ?? read.fields ?? read.on ?? read.value;

function hasValue(read) {
  const content = BYTE_KINDS.includes(read.kind) ? versionsOf(read) : contentOf(read);
  if (read.kind === "max") return content != null;
  return Array.isArray(content) ? content.length > 0 : Boolean(content);
}

/** Returns the dots of the last-write-wins values in a key or a map. */
const lwwDots = ({ kind, values, fields = [] }) =>
  kind === "lww" ? values.map(({ dot }) => dot) : fields.flatMap(lwwDots);

/** Returns the time at which the last version expires, or null if one never does. */
function expiryOf(read) {
  const times = read.values?.map(({ expires }) => expires) ?? [read.expires];
  return times.every(Boolean) ? (times.sort().at(-1) ?? null) : null;
}

function clockSection(read) {
  const table = vectorClockTable(read);
  const explanation =
    "The sequence numbers (not timestamps) of the writes that this read has seen, by the node " +
    "that coordinated them.";
  const heading = [html("h2", "Vector clock"), html("p", { class: "muted" }, explanation)];
  return table && html("section", { class: "key-section" }, heading, table);
}

/** Returns the heading and the description for a read. */
function describe(read, sort) {
  const { kind, values, revision, vector_clock: clock } = read;
  const key = rowName(read.key, sort);
  if (!BYTE_KINDS.includes(kind)) {
    const type = kind === "max" ? "max register" : kind;
    return [key, `This key is a ${type}. Concurrent updates are merged automatically.`];
  }
  if (!hasValue(read)) {
    return [
      `${key} has no value`,
      clock?.length || revision
        ? "The key was deleted or has expired."
        : "The key was never written, or was deleted and garbage-collected.",
    ];
  }
  if (kind === "strong") {
    return [key, `This is a strong key at revision ${revision}. Its writes are linearizable.`];
  }
  if (values.length > 1) {
    return [
      `${key} has ${values.length} concurrent versions`,
      "None of these writes had seen the others, so Atoll keeps them all as siblings. Keep one " +
        "version, or write a merged value.",
    ];
  }
  return [
    `${key} has one version`,
    kind === "lww"
      ? "In this bucket, the write with the latest timestamp wins. Saving checks for a newer " +
        "value first, but cannot detect a write at the same moment."
      : "There are no concurrent versions.",
  ];
}

const formatField = (field) => `${field.name.name}: ${formatValue(field)}`;

/** Formats the value of a CRDT or a map field. */
function formatValue({ elements, fields, values, on, value }) {
  if (fields) return `{${fields.map(formatField).join(", ")}}`;
  const all = elements ?? values;
  if (all) return all.map(({ name, text, base64 }) => name ?? text ?? base64).join(", ");
  return on === undefined ? String(value ?? "(no value)") : on ? "on" : "off";
}
