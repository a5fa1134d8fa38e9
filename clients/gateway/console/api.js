// Client for the gateway's HTTP API, and the status feed that all pages share.

import { percentEncode, toBase64, utf8 } from "./bytes.js";

/** Sends a request and returns the JSON response. Throws the problem document on failure. */
export async function fetchJson(url, { method = "GET", body, headers } = {}) {
  let response, text;
  try {
    response = await fetch(url, {
      method,
      body,
      headers: { accept: "application/json", ...headers },
    });
    text = await response.text();
  } catch {
    throw { title: "gateway unreachable", detail: "Check that the gateway is running." };
  }
  const json = text.startsWith("{") ? JSON.parse(text) : {};
  // Status 300 is a successful read that returned siblings.
  if (response.ok || response.status === 300) return json;
  throw { title: response.statusText, detail: text, ...json };
}

/** Joins URL path segments and escapes each of them. */
export const joinPath = (...segments) => segments.map(encodeURIComponent).join("/");

/** Appends a key, given as text or bytes. Browsers and proxies alter paths such as `..`. */
function withKey(path, key, options) {
  const isText = typeof key === "string";
  if (isText && /^\w[\w:.-]*$/.test(key)) return path + joinPath(key) + queryString(options);
  const base64 = toBase64(isText ? utf8(key) : key);
  const key64 = base64.replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
  return path + queryString({ key64, ...options });
}

/** Returns the URL of a key with the given request options. */
export const keyUrl = (bucket, key, options) =>
  withKey(`/v1/buckets/${joinPath(bucket)}/keys/`, key, options);

/** Fetches the routing and the guarantees of a request for a key. */
export const explain = (bucket, key, options) =>
  fetchJson(withKey(`/v1/explain/${joinPath(bucket)}/`, key, options));

/**
 * Formats options as `?r=1&strict`. They are an object or, if a name is repeated, a list of names
 * and values. A value can be bytes. Options that are null or false are omitted.
 */
export function queryString(options = {}) {
  const escape = (it) => (it instanceof Uint8Array ? percentEncode(it) : encodeURIComponent(it));
  const parameters = (Array.isArray(options) ? options : Object.entries(options))
    .filter(([, value]) => value != null && value !== false)
    .map(([name, value]) => (value === true ? name : `${name}=${escape(value)}`));
  return parameters.length ? `?${parameters.join("&")}` : "";
}

/** The time without an event after which the gateway counts as unreachable. */
const FEED_TIMEOUT_MS = 10_000;

/**
 * The events that the gateway sends once per second. `status` and `moves` are the documents of /v1.
 * `cut` maps each isolated node or datacenter to the remaining seconds, and is null if fault
 * injection is disabled. `datacenter` is the gateway's. If the connection fails, the last event is
 * repeated with `isDisconnected` set.
 */
export const statusFeed = {
  last: null,
  listeners: new Set(),

  /** Calls `listener` with the latest and all future events. Returns a function to unsubscribe. */
  subscribe(listener) {
    this.listeners.add(listener);
    if (this.last) listener(this.last);
    return () => this.listeners.delete(listener);
  },

  start() {
    const publish = (event) => {
      this.last = event;
      this.listeners.forEach((listener) => listener(event));
    };
    const onDisconnect = () =>
      publish({
        status: { nodes: [] },
        moves: null,
        cut: null,
        ...this.last,
        isDisconnected: true,
      });
    let timeout = setTimeout(onDisconnect, FEED_TIMEOUT_MS);
    const source = new EventSource("/ui/events");
    source.onerror = onDisconnect;
    source.onmessage = (message) => {
      clearTimeout(timeout);
      timeout = setTimeout(onDisconnect, FEED_TIMEOUT_MS);
      publish(JSON.parse(message.data));
    };
  },
};
