// Elements from plain calls: html("p", { class: "why" }, "text", child), or without attributes. Nothing is ever parsed, so no value can
// become markup.

const SVG = "http://www.w3.org/2000/svg";

export const html = (tag, ...rest) => filled(document.createElement(tag), rest);
export const svg = (tag, ...rest) => filled(document.createElementNS(SVG, tag), rest);

function filled(element, children) {
  if (children[0]?.constructor === Object) change(element, children.shift());
  element.append(...children.flat().filter((child) => child != null && child !== false));
  return element;
}

/** Sets attributes that differ; null, undefined and false take one away, a function listens to an event. */
export function change(element, attributes) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.addEventListener(name, value);
    else if (value == null || value === false) element.removeAttribute(name);
    else if (element.getAttribute(name) !== String(value)) element.setAttribute(name, value === true ? "" : value);
  }
  return element;
}

/** Sets a text if it differs: a screen reader says changes, and these only. */
export function say(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** `n1`, `n1 and n2`, `n1, n2 and n3`. */
export const list = (names) =>
  names.length < 2 ? names.join("") : `${names.slice(0, -1).join(", ")} and ${names.at(-1)}`;

/** Milliseconds with as many digits as say something. */
export const ms = (time) => `${time >= 100 ? time.toFixed(0) : time >= 10 ? time.toFixed(1) : time.toFixed(2)}\u00a0ms`;
