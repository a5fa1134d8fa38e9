// The controls that change a key: an editor for bytes, and the operations of the other kinds.

import { editableText, fromBase64, parseName, toBase64, utf8 } from "./bytes.js";
import { button, fill, form, html, labeled, setText, textInput } from "./dom.js";
import { capitalize } from "./format.js";

const VALUE_BYTES_MAX = 1 << 20;
const FIELD_KINDS = ["register", "lww", "counter", "set", "flag", "max"];

const submit = (label) => button(label, null, { type: "submit", class: "action primary" });
const select = (attributes, names) =>
  html("select", attributes, ...names.map((name) => html("option", name)));

/** Returns a form that edits bytes as text or base64, and passes them to `save`. */
export function bytesEditor(initial, save, cancel) {
  const area = html("textarea", { id: "value", spellcheck: "false" });
  const error = html("p", { class: "notice", role: "alert" });
  let isText;
  const current = () => (isText ? utf8(area.value) : fromBase64(area.value));
  const show = (bytes, prefersText) => {
    const text = prefersText ? editableText(bytes) : null;
    isText = text !== null;
    area.value = text ?? toBase64(bytes).replace(/.{76}/g, "$&\n");
    encoding.value = isText ? "Text" : "Base64";
    const isForced = prefersText && !isText;
    setText(error, isForced ? "The value is binary or has control characters." : "");
  };
  const withBytes = (action) => () => {
    let bytes;
    try {
      bytes = current();
    } catch {
      encoding.value = "Base64";
      return setText(error, "The value is not valid base64.");
    }
    action(bytes);
  };
  const change = withBytes((bytes) => show(bytes, encoding.value === "Text"));
  const encoding = select({ id: "encoding", change }, ["Text", "Base64"]);
  const upload = async ({ target: { files } }) => {
    if (files[0]?.size > VALUE_BYTES_MAX) return setText(error, "The file exceeds 1 MiB.");
    if (files[0]) show(new Uint8Array(await files[0].arrayBuffer()), true);
  };
  show(initial, true);
  const fields = form(
    "fields editor",
    withBytes(save),
    labeled("New value", area),
    submit("Save"),
    cancel && button("Cancel", cancel),
    labeled("Encoding", encoding),
    labeled("Load from a file", html("input", { type: "file", change: upload })),
  );
  return html("div", fields, error);
}

/** For each kind: the label of the input, and the operation for its text. */
const OPERATIONS = {
  counter: ["Amount to add", (text) => ({ increment: text })],
  max: ["New maximum", (text) => ({ raise: text })],
  set: ["New element", (text) => ({ add: [{ base64: toBase64(parseName(text)) }] })],
  flag: ["on or off", (text) => ({ enable: text === "on" })],
  register: ["Value", (text) => ({ put: text })],
  lww: ["Value", (text) => ({ put: text })],
};
const PATTERNS = { counter: "-?[0-9]+", max: "-?[0-9]+", flag: "on|off" };

/** Returns the form that passes an operation on a counter, maximum, set, flag or map to `apply`. */
export function operationForm({ kind, on }, apply) {
  if (kind === "flag") {
    return form("fields editor", () => apply({ enable: !on }), submit(on ? "Turn off" : "Turn on"));
  }
  const [input, caption] = [textInput({ id: "operand", required: true }), html("span")];
  const name = textInput({ id: "field", required: true });
  const chosen = () => (kind === "map" ? kinds.value : kind);
  const change = () => {
    setText(caption, capitalize(OPERATIONS[chosen()][0]));
    input.pattern = PATTERNS[chosen()] ?? ".*";
  };
  const kinds = select({ id: "field-kind", change }, FIELD_KINDS);
  const send = () => {
    const operation = OPERATIONS[chosen()][1](input.value);
    const field = { base64: toBase64(parseName(name.value)) };
    apply(kind === "map" ? { update: [{ field, kind: chosen(), ...operation }] } : operation);
  };
  change();
  const field = kind === "map" && [labeled("Field", name), labeled("Kind", kinds)];
  return form("fields editor", send, field, html("label", caption, input), submit("Apply"));
}

/** Opens a modal dialog in `parent`, and calls `action` if the user confirms it. */
export function confirmThen(parent, question, label, action) {
  const dialog = html("dialog", { "aria-label": question, close: () => dialog.remove() });
  const confirm = () => (dialog.close(), action());
  const buttons = [
    button("Cancel", () => dialog.close()),
    button(label, confirm, { class: "action danger" }),
  ];
  const warning = html("p", { class: "muted" }, "This cannot be undone.");
  fill(dialog, html("h2", question), warning, html("div", { class: "fields" }, buttons));
  parent.append(dialog);
  dialog.showModal();
}
