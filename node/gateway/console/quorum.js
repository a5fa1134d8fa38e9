// N, R and W as rows of cells that one slider each fills: a write from the left, a read from the right. Where both are full, every read
// meets every write.

import { change, html, say } from "./dom.js";

const ROWS = {
  n: ["Copies", "N", "nodes that hold each key"],
  w: ["Write", "W", "copies that must be stored before a write is confirmed"],
  r: ["Read", "R", "copies that a read compares"],
};

export class Quorum {
  /** `most` copies are there; `changed` is told when somebody turns one. */
  constructor(most, changed) {
    this.most = most;
    Object.assign(this, { n: most, r: Math.floor(most / 2) + 1, w: Math.floor(most / 2) + 1, strict: false });
    this.rows = Object.entries(ROWS).map(([name, [word, letter, says]]) => {
      const input = html("input", {
        type: "range",
        min: 1,
        dir: name === "r" ? "rtl" : null,
        "aria-label": `${letter}: ${says}`,
      });
      input.addEventListener("input", () => (this.set({ [name]: Number(input.value) }), changed()));
      const cells = Array.from({ length: most }, () => html("i"));
      const number = html("b", { "aria-hidden": "true" });
      const row = html(
        "div",
        { class: `row ${name}`, title: says },
        html("span", word, " ", html("em", letter)),
        html("div", { class: "cells" }, input, cells),
        number,
      );
      return { name, input, cells, number, row };
    });
    this.box = html("input", { type: "checkbox", change: () => (this.set({ strict: this.box.checked }), changed()) });
    this.element = html(
      "div",
      { class: "quorum" },
      this.rows.map(({ row }) => row),
      html("label", { class: "check" }, this.box, " Strict: only the key’s owners count, no stand-ins"),
    );
    this.set({});
  }

  set(levels) {
    Object.assign(this, levels);
    [this.r, this.w] = [this.r, this.w].map((level) => Math.min(level, this.n));
    const { n, r, w } = this;
    for (const { name, input, cells, number, row } of this.rows) {
      const most = name === "n" ? this.most : n;
      change(input, { max: most });
      input.value = this[name];
      say(number, String(this[name]));
      row.style.setProperty("--cells", most);
      cells.forEach((cell, index) => {
        const isFull = name === "r" ? index >= n - r : index < this[name];
        const isMet = index < w && index >= n - r && index < n;
        change(cell, {
          class: [isFull && "full", name !== "n" && isMet && "met"].filter(Boolean).join(" ") || null,
          hidden: index >= most,
        });
      });
    }
    this.box.checked = this.strict;
  }

  /** As a query has them. */
  get choices() {
    const { n, r, w, strict } = this;
    return { n, r, w, strict };
  }
}
