// DOM helpers: html("p", { class: "muted" }, "text", child), where the attributes are optional.
// Strings are never parsed as HTML, so stored values cannot inject markup.

const SVG_NAMESPACE = "http://www.w3.org/2000/svg";

export const html = (tag, ...content) => populate(document.createElement(tag), content);
export const svg = (tag, ...content) =>
  populate(document.createElementNS(SVG_NAMESPACE, tag), content);

function populate(element, children) {
  if (children[0]?.constructor === Object) setAttributes(element, children.shift());
  return fill(element, ...children);
}

/** Replaces the children. Arrays are flattened, and null and false are skipped. */
export function fill(element, ...children) {
  element.replaceChildren(...children.flat().filter((child) => child != null && child !== false));
  return element;
}

/**
 * Updates attributes. Null, undefined and false remove an attribute, and a function is added as an
 * event listener.
 */
export function setAttributes(element, attributes) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") {
      element.addEventListener(name, value);
    } else if (value == null || value === false) {
      element.removeAttribute(name);
    } else if (element.getAttribute(name) !== String(value)) {
      element.setAttribute(name, value === true ? "" : value);
    }
  }
  return element;
}

/** Sets the text only if it differs, because screen readers announce every update. */
export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** Replaces the children only if their text differs, which preserves the user's selection. */
export function setChildren(element, children) {
  const text = children.map((child) => child.textContent).join("");
  if (element.textContent !== text) element.replaceChildren(...children);
}

/** Wraps a wide element in a region that scrolls horizontally. */
export const scrollRegion = (label, content) =>
  html("div", { class: "scroll", tabindex: 0, role: "region", "aria-label": label }, content);

export const button = (label, click, attributes) =>
  html("button", { type: "button", class: "action", click, ...attributes }, label);

export const labeled = (label, control) => html("label", html("span", label), control);

export const textInput = (attributes) =>
  html("input", { autocomplete: "off", spellcheck: "false", ...attributes });

/** Returns a form that calls `submit` instead of loading another page. */
export function form(className, submit, ...content) {
  const element = html("form", { class: className }, ...content);
  return setAttributes(element, { submit: (event) => (event.preventDefault(), submit()) });
}
