// The shell commands that are equivalent to the request on the Explore page.

import { keyUrl } from "./api.js";
import { html, setText } from "./dom.js";

/** Returns one row with a copy button per command. */
export function commandRows(bucket, key, value, read) {
  const write = { ...read, "max-staleness": null };
  const flag = ([name, it]) => `${name[1] ? "--" : "-"}${name}${it === true ? "" : ` ${it}`}`;
  const flags = (options) => Object.entries(options).filter(([, it]) => it).map(flag).join(" ");
  const url = (options) => `"$ATOLL_HTTP${keyUrl(bucket, key, options)}"`;
  return [
    `atoll put ${shellQuote(key)} ${shellQuote(value)} ${flags(write)}`,
    `atoll get ${shellQuote(key)} ${flags(read)}`,
    `curl -K "$ATOLL_CURL" -X PUT -d ${shellQuote(value)} ${url(write)}`,
    `curl -K "$ATOLL_CURL" ${url(read)}`,
  ].map(commandRow);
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
  return html("div", html("code", command), button);
}

const shellQuote = (text) =>
  /^[\w.:@%+/-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
