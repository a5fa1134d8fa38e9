// The film's strip: a lane for everybody, messages as lines between them, and a place to hold and move.

import { change, html, ms, say, svg } from "./dom.js";
import { YOU } from "./film.js";

/** The height of a lane, and the room for names. */
const LANE = 22;
const LEFT = 34;

export class Lanes {
  constructor(player) {
    this.player = player;
    const seek = () => player.seek(Number(this.place.value));
    this.drawing = svg("svg", { "aria-hidden": "true" });
    this.place = html("input", {
      type: "range",
      min: 0,
      step: 20,
      value: 0,
      "aria-label": "Place in the request",
      input: seek,
    });
    this.button = html("button", { type: "button", class: "play", click: () => player.toggle() });
    this.time = html("output");
    this.element = html(
      "div",
      { class: "lanes", hidden: true },
      html("div", { class: "strip" }, this.drawing, this.place),
      html("div", { class: "time" }, this.button, this.time),
    );
  }

  /** Draws a film. */
  lay(film, names, width) {
    const lanes = [YOU, ...names.filter((name) => film.ways.some((way) => [way.from, way.to].includes(name)))];
    const height = lanes.length * LANE;
    const x = (at) => LEFT + ((width - LEFT - 8) * at) / film.length;
    const y = (name) => (lanes.indexOf(name) + 0.5) * LANE;
    // from what came first to what left last it works on the request
    const works = (name) => {
      const came = film.ways.filter((way) => way.to === name && !way.isLost).map((way) => way.end);
      const left = film.ways.filter((way) => way.from === name).map((way) => way.start);
      return svg("path", {
        class: "work",
        d: `M${x(Math.min(...came))} ${y(name)}H${x(Math.max(...left, film.has.get(name) ?? 0))}`,
      });
    };
    const marks = (look) =>
      [
        ...lanes
          .slice(1)
          .filter((name) => film.ways.some((way) => way.to === name && !way.isLost))
          .map(works),
        ...film.ways.map((way) => {
          const end = way.isLost ? (way.start + way.end) / 2 : way.end;
          const reach = way.isLost ? (y(way.from) + y(way.to)) / 2 : y(way.to);
          return svg("path", { class: `way ${way.look}`, d: `M${x(way.start)} ${y(way.from)}L${x(end)} ${reach}` });
        }),
        ...film.counts.map(({ at }) => svg("circle", { class: "count", cx: x(at), cy: y(film.coordinator), r: 3.5 })),
      ].map((mark) => (change(mark, { class: `${mark.getAttribute("class")} ${look}` }), mark));
    this.played = svg("rect", { x: 0, y: 0, width: 0, height });
    this.head = svg("path", { class: "head", d: `M0 0V${height}` });
    this.drawing.replaceChildren(
      svg("clipPath", { id: "played" }, this.played),
      ...lanes.map((name) => svg("path", { class: "lane", d: `M${LEFT} ${y(name)}H${width - 8}` })),
      ...lanes.map((name) => svg("text", { x: 0, y: y(name) + 4 }, name)),
      ...marks("ahead"),
      svg("g", { "clip-path": "url(#played)" }, marks("")),
      this.head,
    );
    this.x = x;
    change(this.drawing, { viewBox: `0 0 ${width} ${height}`, width, height });
    change(this.place, { max: film.length });
  }

  /** The place where the player is. */
  show() {
    const { film, at, frame, isOver } = this.player;
    this.element.hidden = !film;
    if (!film) return;
    change(this.played, { width: this.x(at) });
    change(this.head, { transform: `translate(${this.x(at)} 0)` });
    this.place.value = at;
    const [time, whole] = [film.micros(at), film.end].map((micros) => ms(micros / 1000));
    change(this.place, { "aria-valuetext": time });
    const slower = Math.round((film.answered * 1000) / film.end / 10) * 10;
    say(this.time, `${time} of ${whole}${slower > 20 ? `, shown ${slower.toLocaleString("en")} × slower` : ""}`);
    say(this.button, frame ? "Pause" : isOver ? "Again" : "Play");
  }
}
