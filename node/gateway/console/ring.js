// The ring: nodes with what they hold, messages between them, and in the middle whoever asks.
//
// `show` takes a scene and changes what differs; it is called for every frame of a film.

import { change, say, svg } from "./dom.js";
import { YOU } from "./film.js";

export class Ring {
  /** `choose` is told when somebody points at a node. */
  constructor(choose) {
    this.choose = choose;
    this.reef = svg("circle", { class: "reef" });
    this.ways = svg("g");
    this.nodes = svg("g");
    this.messages = svg("g");
    this.element = svg("svg", { class: "ring", role: "img" }, this.reef, this.ways, this.nodes, this.messages);
    this.drawn = new Map();
  }

  /** Lays the nodes out in this width. */
  lay(names, width) {
    const layout = `${names} ${width}`;
    if (layout === this.layout || !width) return;
    this.layout = layout;
    const size = Math.min(width, 520);
    const r = width < 480 ? 31 : 40;
    const dot = r * Math.min(1, 7 / Math.max(1, names.length));
    const reach = size / 2 - dot - 10;
    const [x, y] = [width / 2, dot + 10 + reach];
    this.places = new Map([[YOU, { x, y, r: r * 0.86 }]]);
    names.forEach((name, index) => {
      const angle = (index / names.length) * 2 * Math.PI - Math.PI / 2;
      this.places.set(name, { x: x + reach * Math.cos(angle), y: y + reach * Math.sin(angle), r: dot });
    });
    const below = [...this.places.values()].map((place) => place.y + place.r + 28);
    const height = Math.ceil(Math.max(y + reach + 2, ...below));
    change(this.element, { viewBox: `0 0 ${width} ${height}`, width, height });
    change(this.reef, { cx: x, cy: y, r: reach });
    this.drawn = new Map([...this.places].map(([name, place]) => [name, this.island(name, place)]));
    this.nodes.replaceChildren(...[...this.drawn.values()].map((drawn) => drawn.group));
  }

  island(name, { x, y, r }) {
    // a small one has its value beneath it
    const isSmall = r < 26;
    const parts = {
      body: svg("circle", { class: "body", r }),
      tally: svg("g", { class: "tally" }),
      name: svg("text", { class: "name" }, name),
      value: svg("text", { class: "value", y: isSmall ? r + 17 : r * 0.32 }),
      note: svg("text", { class: "note", y: r + (isSmall ? 34 : 21) }),
    };
    const nameAt = (value) => (value && !isSmall ? -r * 0.2 : 4.5);
    const click = name === YOU ? null : () => this.choose(name);
    const group = svg("g", { transform: `translate(${x} ${y})`, click }, Object.values(parts));
    return { group, nameAt, room: isSmall || r > 33 ? 8 : 7, ...parts };
  }

  /** `nodes`: name → { look, value, note, tally: { needed, has } }; `ways` of a film at a moment; in words for those who cannot see it. */
  show(nodes, ways, at, label) {
    for (const [name, { look, value = "", note = "", tally }] of nodes) {
      const drawn = this.drawn.get(name);
      if (!drawn) continue;
      change(drawn.group, { class: `island ${look}` });
      say(drawn.value, value.length > drawn.room ? `${value.slice(0, drawn.room - 1)}…` : value);
      say(drawn.note, note);
      change(drawn.name, { y: drawn.nameAt(value) });
      const counted = tally ? `${tally.has}/${tally.needed}` : "";
      if (drawn.counted !== counted) {
        drawn.counted = counted;
        drawn.tally.replaceChildren(...(tally ? arcs(this.places.get(name).r + 6, tally) : []));
      }
    }
    const begun = ways.filter((way) => at > way.start);
    this.ways.replaceChildren(...begun.map((way) => svg("path", { class: `way ${way.look}`, d: this.path(way).d })));
    const travelling = begun.filter(
      (way) => at < way.end + 120 && !(way.isLost && at > (way.start + way.end) / 2 + 200),
    );
    this.messages.replaceChildren(...travelling.map((way) => this.message(way, at)));
    change(this.element, { "aria-label": label });
  }

  message(way, at) {
    const part = Math.min(1, (at - way.start) / (way.end - way.start));
    const eased = part * part * (3 - 2 * part);
    const { x, y } = this.path(way).at(way.isLost ? Math.min(eased, 0.5) : eased);
    const fades = way.isLost
      ? Math.max(0, 1 - Math.max(0, at - (way.start + way.end) / 2) / 200)
      : 1 - Math.max(0, at - way.end) / 120;
    return svg("circle", {
      class: `message ${way.kind} ${way.look}`,
      cx: x,
      cy: y,
      r: way.kind === "value" ? 8 : 5.5,
      opacity: fades,
    });
  }

  /** From rim to rim; a way that would pass over the middle goes around it. */
  path({ from, to }) {
    const [a, b, middle] = [this.places.get(from), this.places.get(to), this.places.get(YOU)];
    const [dx, dy] = [(a.x + b.x) / 2 - middle.x, (a.y + b.y) / 2 - middle.y];
    const distance = Math.hypot(dx, dy);
    const clear = middle.r + 26;
    const bend = { x: middle.x + dx, y: middle.y + dy };
    if (from !== YOU && to !== YOU && distance < clear) {
      // away from the middle, or to one side if it leads straight through
      const across = Math.hypot(b.x - a.x, b.y - a.y);
      const [ux, uy] = distance > 1 ? [dx / distance, dy / distance] : [(b.y - a.y) / across, (a.x - b.x) / across];
      bend.x += ux * 2 * (clear - distance);
      bend.y += uy * 2 * (clear - distance);
    }
    const rim = (place, gap) => {
      const away = Math.hypot(bend.x - place.x, bend.y - place.y);
      return {
        x: place.x + ((bend.x - place.x) / away) * (place.r + gap),
        y: place.y + ((bend.y - place.y) / away) * (place.r + gap),
      };
    };
    const [start, end] = [rim(a, 4), rim(b, 8)];
    const at = (t) => ({
      x: (1 - t) ** 2 * start.x + 2 * t * (1 - t) * bend.x + t * t * end.x,
      y: (1 - t) ** 2 * start.y + 2 * t * (1 - t) * bend.y + t * t * end.y,
    });
    return { d: `M${start.x} ${start.y}Q${bend.x} ${bend.y} ${end.x} ${end.y}`, at };
  }
}

/** A part of a rim for each answer that is needed; those that have come are lit. */
function arcs(r, { needed, has }) {
  const gap = needed > 1 ? 9 / r : 0.0001;
  return Array.from({ length: needed }, (_, index) => {
    const [from, to] = [index, index + 1].map((n) => (n / needed) * 2 * Math.PI - Math.PI / 2);
    const [a, b] = [from + gap / 2, to - gap / 2].map((angle) => `${r * Math.cos(angle)} ${r * Math.sin(angle)}`);
    return svg("path", {
      class: index < has ? "has" : "",
      d: `M${a}A${r} ${r} 0 ${to - from > Math.PI ? 1 : 0} 1 ${b}`,
    });
  });
}
