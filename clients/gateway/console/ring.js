// The ring diagram: the nodes with their values, the client in the center, and messages in flight.

import { CLIENT } from "./animation.js";
import { setAttributes, setText, svg } from "./dom.js";

/** The fade-out times of a message that has arrived and of one that is lost. */
const FADE_MS = 120;
const LOST_FADE_MS = 200;

export class RingDiagram {
  /** `onSelect` is called with the name of a node when the user clicks it. */
  constructor(onSelect) {
    this.onSelect = onSelect;
    this.outline = svg("circle", { class: "ring-outline" });
    this.pathLayer = svg("g");
    this.nodeLayer = svg("g");
    this.messageLayer = svg("g");
    const layers = [this.outline, this.pathLayer, this.nodeLayer, this.messageLayer];
    this.element = svg("svg", { class: "ring", role: "img" }, layers);
    this.shapes = new Map();
  }

  /** Positions the nodes for the given width. `labels` maps each node to its label. */
  layout(labels, width) {
    const names = [...labels.keys()];
    const layoutKey = `${[...labels.values()]} ${width}`;
    if (layoutKey === this.layoutKey || !width) return;
    this.layoutKey = layoutKey;
    this.labels = labels;
    const baseRadius = width < 480 ? 31 : 40;
    const nodeRadius = baseRadius * Math.min(1, 7 / Math.max(1, names.length));
    const ringRadius = Math.min(width, 520) / 2 - nodeRadius - 10;
    const [x, y] = [width / 2, nodeRadius + 10 + ringRadius];
    this.circles = new Map([[CLIENT, { x, y, r: baseRadius * 0.86 }]]);
    names.forEach((name, index) => {
      const angle = (index / names.length) * 2 * Math.PI - Math.PI / 2;
      this.circles.set(name, {
        x: x + ringRadius * Math.cos(angle),
        y: y + ringRadius * Math.sin(angle),
        r: nodeRadius,
      });
    });
    const bottoms = [...this.circles.values()].map((circle) => circle.y + circle.r + 28);
    const height = Math.ceil(Math.max(y + ringRadius + 2, ...bottoms));
    setAttributes(this.element, { viewBox: `0 0 ${width} ${height}`, width, height });
    setAttributes(this.outline, { cx: x, cy: y, r: ringRadius });
    this.shapes = new Map(
      [...this.circles].map(([name, circle]) => [name, this.createShape(name, circle)]),
    );
    this.nodeLayer.replaceChildren(...[...this.shapes.values()].map((shape) => shape.group));
  }

  createShape(name, { x, y, r }) {
    // A small node has its value below the circle.
    const isSmall = r < 26;
    const parts = {
      circle: svg("circle", { class: "node-circle", r }),
      progress: svg("g", { class: "quorum-progress" }),
      name: svg("text", { class: "name" }, this.labels.get(name) ?? name),
      value: svg("text", { class: "value", y: isSmall ? r + 17 : r * 0.32 }),
      note: svg("text", { class: "note", y: r + (isSmall ? 34 : 21) }),
    };
    const nameY = (value) => (value && !isSmall ? -r * 0.2 : 4.5);
    const click = name === CLIENT ? null : () => this.onSelect(name);
    const group = svg("g", { transform: `translate(${x} ${y})`, click }, Object.values(parts));
    return { group, nameY, maxLength: isSmall || r > 33 ? 8 : 7, ...parts };
  }

  /**
   * Draws one frame. `nodes` is the result of `ringState`, `position` is the playback position of
   * the `messages`, and `description` is the text for screen readers.
   */
  render(nodes, messages, position, description) {
    for (const [name, { classes, value = "", note = "", progress }] of nodes) {
      const shape = this.shapes.get(name);
      if (!shape) continue;
      setAttributes(shape.group, { class: `node ${classes}` });
      const { maxLength } = shape;
      setText(shape.value, value.length > maxLength ? `${value.slice(0, maxLength - 1)}…` : value);
      setText(shape.note, note);
      setAttributes(shape.name, { y: shape.nameY(value) });
      const progressKey = progress ? `${progress.received}/${progress.needed}` : "";
      if (shape.progressKey !== progressKey) {
        shape.progressKey = progressKey;
        const arcs = progress ? progressArcs(this.circles.get(name).r + 6, progress) : [];
        shape.progress.replaceChildren(...arcs);
      }
    }
    const sent = messages.filter(({ start }) => position > start);
    this.pathLayer.replaceChildren(
      ...sent.map((message) => svg("path", { class: "message-path", d: this.curve(message).d })),
    );
    this.messageLayer.replaceChildren(
      ...sent.flatMap((message) => this.marker(message, position) ?? []),
    );
    setAttributes(this.element, { "aria-label": description });
  }

  /** Returns the marker of a message, or null once it has faded. A lost message stops halfway. */
  marker(message, position) {
    const { start, end, kind, style, isLost } = message;
    const faded = isLost
      ? (position - (start + end) / 2) / LOST_FADE_MS
      : (position - end) / FADE_MS;
    if (faded >= 1) return null;
    const fraction = Math.min(1, (position - start) / (end - start));
    const eased = fraction * fraction * (3 - 2 * fraction);
    const { x, y } = this.curve(message).pointAt(isLost ? Math.min(eased, 0.5) : eased);
    return svg("circle", {
      class: `message ${kind} ${style}`,
      cx: x,
      cy: y,
      r: kind === "value" ? 8 : 5.5,
      opacity: 1 - Math.max(0, faded),
    });
  }

  /** Returns a quadratic Bézier curve between the edges of two nodes that avoids the client. */
  curve({ from, to }) {
    const [a, b, center] = [from, to, CLIENT].map((name) => this.circles.get(name));
    const control = { x: (a.x + b.x) / 2, y: (a.y + b.y) / 2 };
    const [dx, dy] = [control.x - center.x, control.y - center.y];
    const distance = Math.hypot(dx, dy);
    const clearance = center.r + 26;
    if (from !== CLIENT && to !== CLIENT && distance < clearance) {
      // Bend away from the center, or sideways if the line passes straight through it.
      const length = Math.hypot(b.x - a.x, b.y - a.y);
      const [ux, uy] =
        distance > 1
          ? [dx / distance, dy / distance]
          : [(b.y - a.y) / length, (a.x - b.x) / length];
      control.x += ux * 2 * (clearance - distance);
      control.y += uy * 2 * (clearance - distance);
    }
    const edgePoint = ({ x, y, r }, gap) => {
      const scale = (r + gap) / Math.hypot(control.x - x, control.y - y);
      return { x: x + (control.x - x) * scale, y: y + (control.y - y) * scale };
    };
    const [start, end] = [edgePoint(a, 4), edgePoint(b, 8)];
    const pointAt = (t) => ({
      x: (1 - t) ** 2 * start.x + 2 * t * (1 - t) * control.x + t * t * end.x,
      y: (1 - t) ** 2 * start.y + 2 * t * (1 - t) * control.y + t * t * end.y,
    });
    return { d: `M${start.x} ${start.y}Q${control.x} ${control.y} ${end.x} ${end.y}`, pointAt };
  }
}

/** Returns one arc per response that the quorum needs, and highlights those received. */
function progressArcs(r, { needed, received }) {
  const gap = needed > 1 ? 9 / r : 0.0001;
  return Array.from({ length: needed }, (_, index) => {
    const [from, to] = [index, index + 1].map((n) => (n / needed) * 2 * Math.PI - Math.PI / 2);
    const [a, b] = [from + gap / 2, to - gap / 2].map(
      (angle) => `${r * Math.cos(angle)} ${r * Math.sin(angle)}`,
    );
    return svg("path", {
      class: index < received ? "received" : null,
      d: `M${a}A${r} ${r} 0 ${to - from > Math.PI ? 1 : 0} 1 ${b}`,
    });
  });
}
