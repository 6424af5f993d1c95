// Builds elements and updates the page in place. A string always becomes a text node.

/** An HTML element. Children may be nested arrays; null, false and "" are left out. */
export function html(tag, attributes, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

/** The same for SVG. */
export function svg(tag, attributes, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.flat(Infinity).filter((child) => child || child === 0));
  return element;
}

/** Gives `parent` these children. Nodes are reused, so that focus and scroll positions stay. */
export function update(parent, ...children) {
  patchChildren(parent, html("div", {}, children));
}

function patchChildren(parent, model) {
  const [present, wanted] = [[...parent.childNodes], [...model.childNodes]];
  wanted.forEach((node, at) => (present[at] ? patch(present[at], node) : parent.append(node)));
  for (const node of present.slice(wanted.length)) node.remove();
}

function patch(node, model) {
  if (node.isEqualNode(model)) return;
  if (node.nodeName !== model.nodeName) {
    node.replaceWith(model);
  } else if (node.nodeType === Node.TEXT_NODE) {
    node.data = model.data;
  } else {
    for (const name of node.getAttributeNames()) {
      if (!model.hasAttribute(name)) node.removeAttribute(name);
    }
    for (const { name, value } of model.attributes) node.setAttribute(name, value);
    patchChildren(node, model);
  }
}

/** A table. Each column is [heading, class of its cells, function from a row to the content]. */
export function table(columns, rows) {
  const heading = ([text, kind]) => html("th", { scope: "col", class: kind }, text);
  const cells = (row) => columns.map(([label, kind, show]) => html("td", { class: kind, "data-label": label }, show(row)));
  return html("table", {},
    html("thead", {}, html("tr", {}, columns.map(heading))),
    html("tbody", {}, rows.map((row) => html("tr", {}, cells(row)))));
}
