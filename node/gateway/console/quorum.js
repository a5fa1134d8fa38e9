// Sliders for N, R and W, drawn as rows of cells. W fills from the left and R from the right, so
// the cells that are filled in both rows show the overlap of the read and write quorums.

import { html, setAttributes, setText } from "./dom.js";

const SLIDERS = {
  n: { label: "Replicas", description: "nodes that store each key" },
  w: { label: "Write", description: "replicas that must acknowledge a write" },
  r: { label: "Read", description: "replicas that must respond to a read" },
};

export class QuorumControl {
  /** `maxN` is the bucket's replication factor. `onChange` is called after each user input. */
  constructor(maxN, onChange) {
    this.maxN = maxN;
    const onInput = (settings) => {
      this.set(settings);
      onChange();
    };
    this.sliders = Object.entries(SLIDERS).map(([name, { label, description }]) => {
      const letter = name.toUpperCase();
      const input = html("input", {
        type: "range",
        min: 1,
        dir: name === "r" ? "rtl" : null,
        "aria-label": `${letter}: ${description}`,
        input: () => onInput({ [name]: Number(input.value) }),
      });
      const cells = Array.from({ length: maxN }, () => html("i"));
      const number = html("b", { "aria-hidden": "true" });
      const row = html(
        "div",
        { class: `slider ${name}`, title: description },
        html("span", label, " ", html("em", letter)),
        html("div", { class: "cells" }, input, cells),
        number,
      );
      return { name, input, cells, number, row };
    });
    this.strictCheckbox = html("input", {
      type: "checkbox",
      change: () => onInput({ strict: this.strictCheckbox.checked }),
    });
    this.element = html(
      "div",
      this.sliders.map(({ row }) => row),
      html(
        "label",
        { class: "checkbox" },
        this.strictCheckbox,
        " Strict quorum: owners only, no fallbacks",
      ),
    );
    const majority = Math.floor(maxN / 2) + 1;
    this.set({ n: maxN, r: majority, w: majority, strict: false });
  }

  /** Updates any of `n`, `r`, `w` and `strict`. R and W are capped at N. */
  set(settings) {
    Object.assign(this, settings);
    [this.r, this.w] = [this.r, this.w].map((level) => Math.min(level, this.n));
    const { n, r, w } = this;
    for (const { name, input, cells, number, row } of this.sliders) {
      const max = name === "n" ? this.maxN : n;
      setAttributes(input, { max });
      input.value = this[name];
      setText(number, String(this[name]));
      row.style.setProperty("--cells", max);
      cells.forEach((cell, index) => {
        cell.classList.toggle("filled", name === "r" ? index >= n - r : index < this[name]);
        cell.classList.toggle("overlap", name !== "n" && index < w && index >= n - r);
        cell.hidden = index >= max;
      });
    }
    this.strictCheckbox.checked = this.strict;
  }

  /** The settings as request options. */
  get options() {
    const { n, r, w, strict } = this;
    return { n, r, w, strict };
  }
}
