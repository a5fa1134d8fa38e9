// The Key page: shows the value or the siblings of a key and its vector clock, and lets the user
// resolve a conflict by keeping one sibling.

import { fetchJson, joinPath, keyUrl } from "./api.js";
import { html, setAttributes, setText } from "./dom.js";
import { formatAge } from "./format.js";
import { dotActor, formatOtherSiblings, siblingNumber, vectorClockTable } from "./vector-clock.js";

const DEFAULT_BUCKET = "default";
const LISTED_KEYS_MAX = 60;

/** Returns the URL fragment that opens this page for a key. */
export const keyPageLink = (bucket, key) => `#key/${joinPath(bucket, key)}`;

export async function keyPage(root, [bucket = DEFAULT_BUCKET, key = ""]) {
  const title = html("h1");
  const subtitle = html("p", { class: "muted", role: "status" });
  const cards = html("div", { class: "values" });
  const clock = html("section", { class: "key-section", hidden: true });
  const keyList = html("ul", { class: "key-list" });
  const bucketSelect = html("select", { id: "bucket" });
  const keyInput = html("input", {
    id: "name",
    value: key,
    autocomplete: "off",
    spellcheck: "false",
  });
  const submit = (event) => {
    event.preventDefault();
    const link = keyPageLink(bucketSelect.value || bucket, keyInput.value);
    if (link === location.hash) load();
    else location.hash = link;
  };
  const form = html(
    "form",
    { class: "key-form", submit },
    html("label", { for: "bucket" }, "Bucket"),
    bucketSelect,
    html("label", { for: "name" }, "Key"),
    keyInput,
    html("button", { class: "primary" }, "Get"),
  );
  root.append(
    html("section", title, subtitle, form),
    cards,
    clock,
    html("section", { class: "key-section" }, html("h2", "Keys in this bucket"), keyList),
  );

  function render(heading, description, valueCards = [], read = {}) {
    const clockTable = vectorClockTable(read);
    setText(title, heading);
    setText(subtitle, description);
    cards.replaceChildren(...valueCards);
    clock.hidden = !clockTable;
    if (!clockTable) return;
    const explanation =
      "The sequence numbers (not timestamps) of the writes that this read has seen, by the node " +
      "that coordinated them." +
      (read.values?.length
        ? " A write that sends this clock as its context replaces the current versions."
        : "");
    clock.replaceChildren(
      html("h2", "Vector clock"),
      html("p", { class: "muted" }, explanation),
      clockTable,
    );
  }

  const renderError = (problem) => render(`Request failed: ${problem.title}`, problem.detail ?? "");

  async function load() {
    if (!key) {
      return render(
        "Inspect a key",
        "Enter or select a key to see its versions and its vector clock.",
      );
    }
    try {
      const read = await fetchJson(keyUrl(bucket, key));
      const valueCards = read.values?.map((_, index) => versionCard(read, index)) ?? [
        html("article", html("pre", { tabindex: 0 }, formatValue(read))),
      ];
      render(...describe(read), valueCards, read);
    } catch (problem) {
      renderError(problem);
    }
  }

  function versionCard({ values, context }, index) {
    const { text, base64, dot, written } = values[index];
    const keep = async (event) => {
      setAttributes(event.target, { disabled: true });
      try {
        // The context covers only the versions shown, so a newer write is not overwritten.
        await fetchJson(keyUrl(bucket, key), {
          method: "PUT",
          body: Uint8Array.from(atob(base64), (character) => character.charCodeAt()),
          headers: { "atoll-context": context },
        });
        await load();
      } catch (problem) {
        renderError(problem);
      }
    };
    const hasSiblings = values.length > 1;
    const concurrent = `concurrent with ${formatOtherSiblings(index, values.length)}`;
    return html(
      "article",
      html(
        "h2",
        hasSiblings ? `Sibling ${siblingNumber(index)}` : "Current value",
        hasSiblings && html("span", { class: "concurrent" }, concurrent),
      ),
      html("pre", { tabindex: 0 }, text ?? `${atob(base64).length} bytes: ${base64}`),
      html(
        "p",
        { class: "muted" },
        `Written through ${dotActor(dot).node}, `,
        html("time", { datetime: written, title: written }, formatTimestamp(written)),
      ),
      html("p", { class: "muted" }, "Dot ", html("code", dot)),
      hasSiblings &&
        html("button", { type: "button", class: "secondary", click: keep }, "Keep this version"),
    );
  }

  async function loadBuckets() {
    const { buckets } = await fetchJson("/v1/buckets");
    bucketSelect.append(
      ...buckets.map(({ name }) => html("option", { selected: name === bucket }, name)),
    );
  }

  async function loadKeyList() {
    const { keys } = await fetchJson(
      `/v1/buckets/${joinPath(bucket)}/keys?limit=${LISTED_KEYS_MAX}`,
    );
    const item = (name) => html("li", html("a", { href: keyPageLink(bucket, name) }, name));
    if (keys.length) keyList.append(...keys.map(({ text, name }) => item(text ?? name)));
    else keyList.replaceWith(html("p", { class: "muted" }, "This bucket is empty."));
  }

  // Listing needs a quorum of every partition, so it can fail while the key itself is readable.
  const renderListError = (problem) =>
    keyList.replaceWith(html("p", { class: "muted" }, `Cannot list the keys: ${problem.title}.`));
  await Promise.all([load(), Promise.all([loadBuckets(), loadKeyList()]).catch(renderListError)]);
}

/** Returns the heading and the description for a read. */
function describe({ key, kind, values, revision, vector_clock: clock }) {
  if (kind === "strong") {
    return [key, `This is a strong key at revision ${revision}. Its writes are linearizable.`];
  }
  if (!values) {
    const type = kind === "max" ? "max register" : kind;
    return [key, `This key is a ${type}. Concurrent updates are merged automatically.`];
  }
  if (!values.length) {
    return [
      `${key} has no value`,
      clock?.length
        ? "The key was deleted or has expired."
        : "The key was never written, or was deleted and garbage-collected.",
    ];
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
      ? "In this bucket, the write with the latest timestamp wins."
      : "There are no concurrent versions.",
  ];
}

/** Formats the value of a strong key, a CRDT or a map field. */
function formatValue({ elements, fields, values, on, value, text, base64 }) {
  const label = ({ text, name, base64 }) => text ?? name ?? base64;
  if (elements) return elements.map(label).join("\n");
  if (values) return values.map(label).join(", ");
  if (fields)
    return fields.map((field) => `${label(field.name)}: ${formatValue(field)}`).join("\n");
  return String(on ?? value ?? text ?? base64 ?? "(no value)");
}

function formatTimestamp(timestamp) {
  const seconds = (Date.now() - Date.parse(timestamp)) / 1000;
  return Number.isFinite(seconds) ? formatAge(seconds) : timestamp;
}
