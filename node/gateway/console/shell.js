// The same requests for a shell, each with a button that copies it.

import { path } from "./api.js";
import { html, say } from "./dom.js";

export function lines(bucket, key, value, { n, r, w, strict, via }) {
  const [name, text] = [key, value].map(quoted);
  const flags = [`-n ${n} -r ${r} -w ${w}`, strict && "--strict", via && `--via ${via}`].filter(Boolean).join(" ");
  const url = `"$ATOLL_HTTP${path(bucket, key, { n, r, w, strict, via })}"`;
  return [
    `atoll put ${name} ${text} ${flags}`,
    `atoll get ${name} ${flags}`,
    `curl -K "$ATOLL_CURL" -X PUT -d ${text} ${url}`,
    `curl -K "$ATOLL_CURL" ${url}`,
  ].map(line);
}

function line(text) {
  const copy = async () => {
    await navigator.clipboard.writeText(text);
    say(button, "Copied");
    setTimeout(() => say(button, "Copy"), 1200);
  };
  const button = html("button", { type: "button", "aria-label": `Copy ${text}`, click: copy }, "Copy");
  return html("div", html("code", text), button);
}

const quoted = (word) => (/^[\w.:@%+/-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
