// The shell commands that are equivalent to the requests on the Explore and Key pages.

import { keyUrl } from "./api.js";
import { html, setText } from "./dom.js";

/** Returns one row with a copy button per command. */
export function commandRows(bucket, key, value, read, write) {
  const flag = ([name, it]) => `${name[1] ? "--" : "-"}${name}${it === true ? "" : ` ${it}`}`;
  const withSloppy = (it) => (it.strict === "false" ? { ...it, strict: false, sloppy: true } : it);
  const flags = (options) =>
    Object.entries(withSloppy(options)).filter(([, it]) => it).map(flag).join(" ");
  const url = (options) => `"$ATOLL_HTTP${keyUrl(bucket, key, options)}"`;
  return [
    `atoll put ${shellQuote(key)} ${shellQuote(value)} ${flags(write)}`,
    `atoll get ${shellQuote(key)} ${flags(read)}`,
    `curl -K "$ATOLL_CURL" -X PUT -d ${shellQuote(value)} ${url(write)}`,
    `curl -K "$ATOLL_CURL" ${url(read)}`,
  ].map(commandRow);
}

/** Returns the row for a query of an index. `parameters` is a list of names and values. */
export function findCommandRow(bucket, index, parameters) {
  const flag = ([name, value]) => {
    const option = `${name[1] ? "--" : "-"}${name}`;
    if (value === true) return option;
    return `${option}${value.startsWith("-") ? "=" : " "}${shellQuote(value)}`;
  };
  const flags = [["bucket", bucket], ...parameters].map(flag).join(" ");
  return commandRow(`atoll find ${shellQuote(index)} ${flags}`);
}

function commandRow(command) {
  const copy = async () => {
    await navigator.clipboard.writeText(command);
    setText(button, "Copied");
    setTimeout(() => setText(button, "Copy"), 1200);
  };
  const button = html(
    "button",
    { type: "button", "aria-label": `Copy ${command}`, click: copy },
    "Copy",
  );
  // A line must not break at the hyphens of an option.
  const pieces = command.split(/(?<= )(--?[a-z][a-z-]*)/);
  const content = pieces.map((text, at) => (at % 2 ? html("span", text) : text));
  return html("div", html("code", content), button);
}

const shellQuote = (text) =>
  /^[\w.:@%+/-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
