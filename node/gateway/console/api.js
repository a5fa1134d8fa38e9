// The documents of /v1, and the live state of the cluster for all pages.

/** Asks, and gives back a document; a problem is thrown. */
export async function ask(path, { method = "GET", body, headers } = {}) {
  let response;
  try {
    response = await fetch(path, { method, body, headers: { accept: "application/json", ...headers } });
  } catch {
    throw { title: "the door does not answer", detail: "`atoll serve` has ended, or cannot be reached." };
  }
  const text = await response.text();
  const found = text.startsWith("{") ? JSON.parse(text) : {};
  if (response.ok || response.status === 300) return found;
  throw { title: response.statusText, detail: text, ...found };
}

/** The path of a key with these choices; those that are null or false are left out. */
export const path = (bucket, key, choices) =>
  `/v1/buckets/${[bucket, "keys", key].map(encodeURIComponent).join("/")}${query(choices)}`;

/** What would happen to a request about a key. */
export const explain = (bucket, key, choices) =>
  ask(`/v1/explain/${[bucket, key].map(encodeURIComponent).join("/")}${query(choices)}`);

/** `?r=1&strict`, or nothing. */
export function query(choices = {}) {
  const said = Object.entries(choices).filter(([, value]) => value != null && value !== false);
  const all = said.map(([name, value]) => (value === true ? name : `${name}=${encodeURIComponent(value)}`));
  return all.length ? `?${all.join("&")}` : "";
}

/**
 * What the door tells once a second: `status` and `moves` as /v1 has them, and in `cut` the nodes that are cut off on purpose, with the
 * seconds left; null if the nodes allow no faults. Listeners hear the last at once.
 */
export const live = {
  last: null,
  listeners: new Set(),
  listen(listener) {
    this.listeners.add(listener);
    if (this.last) listener(this.last);
    return () => this.listeners.delete(listener);
  },
  start() {
    const events = new EventSource("/ui/events");
    const tell = (news) => {
      this.last = news;
      this.listeners.forEach((listener) => listener(news));
    };
    events.onmessage = (event) => tell(JSON.parse(event.data));
    events.onerror = () => tell({ status: { nodes: [] }, moves: null, cut: null, ...this.last, isLost: true });
  },
};
