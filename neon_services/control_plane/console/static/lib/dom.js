// Builds elements. A string always becomes a text node, so no name, cell or log line is parsed as markup.

/** @typedef {Node | string | number | false | null | undefined | Content[]} Content */

/** Replaces an element's children. @param {Element} element @param {...Content} content */
export function fill(element, ...content) {
  element.replaceChildren(...content.flat(Infinity).filter((child) => child || child === 0));
  return element;
}

function build(create, selector, content) {
  const [tag, ...classes] = selector.split(".");
  const element = create(tag || "div");
  if (classes.length) element.classList.add(...classes.filter(Boolean));
  const attributes = content[0]?.constructor === Object ? content.shift() : {};
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (name === "style") for (const pair of Object.entries(value)) element.style.setProperty(...pair);
    else if (value != null && value !== false) element.setAttribute(name, value === true ? "" : value);
  }
  return fill(element, content);
}

/** h("a.quiet", {href}, "text"); the attributes are optional. @type {(selector: string, ...content: (object | Content)[]) => HTMLElement} */
export const h = (selector, ...content) => build((tag) => document.createElement(tag), selector, content);

/** @type {(selector: string, ...content: (object | Content)[]) => SVGElement} */
export const svg = (selector, ...content) =>
  build((tag) => document.createElementNS("http://www.w3.org/2000/svg", tag), selector, content);

/** Offers text as a file. @param {string} name @param {string[]} parts */
export function download(name, parts, type = "text/plain") {
  const href = URL.createObjectURL(new Blob(parts, { type }));
  h("a", { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}
