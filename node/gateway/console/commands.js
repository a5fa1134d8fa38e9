// The shell commands that are equivalent to the request on the Explore page.

import { keyUrl } from "./api.js";
import { html, setText } from "./dom.js";

/** Returns one row with a copy button per command. */
export function commandRows(bucket, key, value, { n, r, w, strict, via }) {
  const flags = [`-n ${n} -r ${r} -w ${w}`, strict && "--strict", via && `--via ${via}`]
    .filter(Boolean)
    .join(" ");
  const url = `"$ATOLL_HTTP${keyUrl(bucket, key, { n, r, w, strict, via })}"`;
  return [
    `atoll put ${shellQuote(key)} ${shellQuote(value)} ${flags}`,
    `atoll get ${shellQuote(key)} ${flags}`,
    `curl -K "$ATOLL_CURL" -X PUT -d ${shellQuote(value)} ${url}`,
    `curl -K "$ATOLL_CURL" ${url}`,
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
