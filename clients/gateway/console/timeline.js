// A sequence diagram of a request, with one row per participant and playback controls.

import { CLIENT } from "./animation.js";
import { html, setAttributes, setText, svg } from "./dom.js";
import { formatMs, formatNumber } from "./format.js";

const ROW_HEIGHT = 22;
const CHARACTER_WIDTH = 7.3;
const RIGHT_MARGIN = 8;

export class Timeline {
  constructor(player) {
    this.player = player;
    this.diagram = svg("svg", { "aria-hidden": "true" });
    this.slider = html("input", {
      type: "range",
      min: 0,
      step: 20,
      value: 0,
      "aria-label": "Playback position",
      input: () => player.seek(Number(this.slider.value)),
    });
    this.button = html("button", { type: "button", class: "play", click: () => player.toggle() });
    this.time = html("output");
    this.element = html(
      "div",
      { class: "timeline", hidden: true },
      html("div", { class: "sequence" }, this.diagram, this.slider),
      html("div", { class: "playback" }, this.button, this.time),
    );
  }

  /** Draws an animation at the given width. `labels` maps each node to its label. */
  layout(animation, labels, width) {
    const { messages, acks, completedAt, coordinator, duration } = animation;
    const participants = [...labels.keys()].filter((name) =>
      messages.some(({ from, to }) => from === name || to === name),
    );
    const rows = [CLIENT, ...participants];
    const label = (name) => labels.get(name) ?? name;
    const labelWidth = Math.ceil(CHARACTER_WIDTH * Math.max(...rows.map((it) => label(it).length)));
    this.slider.style.left = `${labelWidth}px`;
    const height = rows.length * ROW_HEIGHT;
    const x = (position) =>
      labelWidth + ((width - labelWidth - RIGHT_MARGIN) * position) / duration;
    const y = (name) => (rows.indexOf(name) + 0.5) * ROW_HEIGHT;

    // A node is busy from the first message that it receives to the last one that it sends.
    const busyBar = (name) => {
      const received = messages
        .filter(({ to, isLost }) => to === name && !isLost)
        .map(({ end }) => end);
      if (!received.length) return null;
      const sent = messages.filter(({ from }) => from === name).map(({ start }) => start);
      const end = Math.max(...sent, completedAt.get(name) ?? 0);
      return svg("path", { class: "busy", d: `M${x(Math.min(...received))} ${y(name)}H${x(end)}` });
    };
    // A lost message ends halfway.
    const messageLine = ({ from, to, start, end, isLost, style }) => {
      const target = isLost
        ? `${x((start + end) / 2)} ${(y(from) + y(to)) / 2}`
        : `${x(end)} ${y(to)}`;
      return svg("path", {
        class: `message-path ${style}`,
        d: `M${x(start)} ${y(from)}L${target}`,
      });
    };
    const ackMark = ({ time }) =>
      svg("circle", { class: "ack-mark", cx: x(time), cy: y(coordinator), r: 3.5 });
    const marks = () => [
      ...participants.map(busyBar),
      ...messages.map(messageLine),
      ...acks.map(ackMark),
    ];
    const rowLine = (name) =>
      svg("path", { class: "row-line", d: `M${labelWidth} ${y(name)}H${width - RIGHT_MARGIN}` });

    this.playedArea = svg("rect", { x: 0, y: 0, width: 0, height });
    this.playhead = svg("path", { class: "playhead", d: `M0 0V${height}` });
    this.diagram.replaceChildren(
      svg("clipPath", { id: "played" }, this.playedArea),
      ...rows.map(rowLine),
      ...rows.map((name) => svg("text", { x: 0, y: y(name) + 4 }, label(name))),
      svg("g", { class: "unplayed" }, marks()),
      svg("g", { "clip-path": "url(#played)" }, marks()),
      this.playhead,
    );
    this.x = x;
    setAttributes(this.diagram, { viewBox: `0 0 ${width} ${height}`, width, height });
    setAttributes(this.slider, { max: duration });
  }

  /** Updates the playhead and the controls. */
  render() {
    const { animation, position, isPlaying, isFinished } = this.player;
    this.element.hidden = !animation;
    if (!animation) return;
    setAttributes(this.playedArea, { width: this.x(position) });
    setAttributes(this.playhead, { transform: `translate(${this.x(position)} 0)` });
    const elapsed = formatMs(animation.microsAt(position) / 1000);
    const latencyMs = animation.latencyMicros / 1000;
    this.slider.value = position;
    setAttributes(this.slider, { "aria-valuetext": elapsed });
    const slowdown = Math.round(animation.replyReceivedAt / latencyMs / 10) * 10;
    const speed = slowdown > 20 ? `, slowed down ${formatNumber(slowdown)}×` : "";
    setText(this.time, `${elapsed} of ${formatMs(latencyMs)}${speed}`);
    setText(this.button, isPlaying ? "Pause" : isFinished ? "Replay" : "Play");
  }
}
