// Key: what is under a key. Values that were written side by side stand side by side, and somebody who knows better keeps one.

import { ask, path } from "./api.js";
import { ago } from "./cluster.js";
import { change, html, say } from "./dom.js";

const BUCKET = "default";

export async function key(root, [bucket = BUCKET, name = ""]) {
  const title = html("h1");
  const says = html("p", { class: "faint", role: "status" });
  const values = html("div", { class: "values" });
  const bucketField = html("select", { id: "bucket" });
  const keyField = html("input", { id: "name", value: name, autocomplete: "off", spellcheck: "false" });
  const go = (event) => {
    event.preventDefault();
    const there = `#key/${[bucketField.value, keyField.value].map(encodeURIComponent).join("/")}`;
    if (there === location.hash) look();
    else location.hash = there;
  };
  const keys = html("ul", { class: "keys" });
  root.append(
    html(
      "section",
      title,
      says,
      html(
        "form",
        { class: "find", submit: go },
        html("label", { for: "bucket" }, "Bucket"),
        bucketField,
        html("label", { for: "name" }, "Key"),
        keyField,
        html("button", { class: "main" }, "Look"),
      ),
    ),
    values,
    html("section", { class: "others" }, html("h2", "Keys in this bucket"), keys),
  );

  const fail = ({ title: what, detail }) => {
    say(title, `No answer: ${what}`);
    say(says, detail ?? "");
    values.replaceChildren();
  };

  async function look() {
    if (!keyField.value) {
      say(title, "What is under a key");
      say(says, "Type a key, or choose one below. If it was written in two places at once you see both values here.");
      return;
    }
    try {
      const found = await ask(path(bucket, keyField.value));
      show(found);
    } catch (problem) {
      fail(problem);
    }
  }

  function show(found) {
    const siblings = found.values ?? [];
    const several = siblings.length > 1;
    if (!found.values) {
      say(title, `${found.key} is a ${found.kind}`);
      say(says, "What is written to it at the same time is merged, so there is nothing to choose.");
      values.replaceChildren(html("article", html("pre", merged(found))));
      return;
    }
    say(
      title,
      several
        ? `${siblings.length} values for ${found.key}`
        : siblings.length
          ? `One value for ${found.key}`
          : `Nothing under ${found.key}`,
    );
    say(
      says,
      several
        ? "Whoever wrote one had not seen the others, so Atoll keeps them all. Keep the right one, or put a new value that joins them."
        : siblings.length
          ? "Whoever wrote it had seen everything that was there before."
          : "It was never written, was deleted, or has expired.",
    );
    values.replaceChildren(...siblings.map((value) => card(found, value, several)));
  }

  function card(found, { text, base64, dot, written }, several) {
    const node = dot.split(".")[0];
    const keep = html(
      "button",
      {
        type: "button",
        class: "next",
        click: async () => {
          change(keep, { disabled: true });
          try {
            // what was shown is what this replaces: a value that came meanwhile stays
            await ask(path(bucket, keyField.value), {
              method: "PUT",
              body: Uint8Array.from(atob(base64), (c) => c.charCodeAt()),
              headers: { "atoll-context": found.context },
            });
            await look();
          } catch (problem) {
            fail(problem);
          }
        },
      },
      "Keep this one",
    );
    return html(
      "article",
      html("pre", { tabindex: 0 }, text ?? `${atob(base64).length} bytes: ${base64}`),
      html(
        "p",
        { class: "faint" },
        `Written through ${node}, `,
        html("time", { datetime: written, title: written }, since(written)),
      ),
      html("p", html("code", dot)),
      several && keep,
    );
  }

  try {
    const [{ buckets }, listed] = await Promise.all([
      ask("/v1/buckets"),
      ask(`/v1/buckets/${encodeURIComponent(bucket)}/keys?limit=60`),
    ]);
    bucketField.append(...buckets.map((one) => html("option", { selected: one.name === bucket }, one.name)));
    keys.replaceChildren(
      ...listed.keys.map((one) =>
        html(
          "li",
          html(
            "a",
            { href: `#key/${encodeURIComponent(bucket)}/${encodeURIComponent(one.text ?? one.name)}` },
            one.text ?? one.name,
          ),
        ),
      ),
    );
    if (!listed.keys.length) keys.replaceWith(html("p", { class: "faint" }, "There is none yet."));
  } catch (problem) {
    fail(problem);
    return () => {};
  }
  await look();
  return () => {};
}

const merged = ({ value, elements, on, fields, text }) =>
  elements
    ? elements.map((one) => one.text ?? one.name).join("\n")
    : fields
      ? fields.map((field) => `${field.text ?? field.name}: ${merged(field)}`).join("\n")
      : String(on ?? value ?? text ?? "nothing");

function since(written) {
  const seconds = (Date.now() - Date.parse(written)) / 1000;
  return Number.isFinite(seconds) ? ago(seconds) : written;
}
