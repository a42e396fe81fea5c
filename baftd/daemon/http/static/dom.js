// Build and update the DOM. Strings only ever become text nodes or attribute values, never markup.

export const byId = (id) => document.getElementById(id);

function build(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value) node.setAttribute(name, value);
  }
  node.append(...children.flat().filter(Boolean));
  return node;
}

export function html(tag, attributes = {}, ...children) {
  return build(document.createElement(tag), attributes, children);
}

export function svg(tag, attributes = {}, ...children) {
  return build(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

/** Set the children of `parent`. Unchanged nodes are kept, so that focus and selected text survive a refresh. */
export function update(parent, ...children) {
  const focused = parent.querySelector("a:focus")?.href;
  patchChildren(parent, html("div", {}, ...children));
  const link = [...parent.querySelectorAll("a")].find(({ href }) => href === focused); // its row may have moved
  link?.focus({ preventScroll: true });
}

function patchChildren(current, wanted) {
  const children = [...wanted.childNodes];
  while (current.childNodes.length > children.length) current.lastChild.remove();
  children.forEach((child, index) => {
    const existing = current.childNodes[index];
    if (!existing) {
      current.append(child);
    } else if (existing.nodeName !== child.nodeName || child.nodeType === Node.TEXT_NODE) {
      if (!existing.isEqualNode(child)) existing.replaceWith(child);
    } else if (!existing.isEqualNode(child)) {
      for (const name of existing.getAttributeNames()) {
        if (!child.hasAttribute(name)) existing.removeAttribute(name);
      }
      for (const { name, value } of child.attributes) existing.setAttribute(name, value);
      patchChildren(existing, child);
    }
  });
}

export const badge = (text, tone = "") => html("span", { class: `badge ${tone}` }, text);
export const muted = (text) => html("span", { class: "muted" }, text);
export const empty = (...content) => html("p", { class: "empty" }, ...content);
export const legendItem = (style, text) => html("span", {}, html("span", { class: `swatch ${style}` }), text);

/** Build a table. Each column is [heading, function from a row to the cell's content, CSS classes]. */
export function table(columns, rows, rowClass = () => "") {
  const headings = columns.map(([heading, , style]) => html("th", { class: style, scope: "col" }, heading));
  const blank = () => html("span", { class: "muted blank" }, "–");
  const cells = (row) => columns.map(([, cell, style]) => html("td", { class: style }, cell(row) ?? blank()));
  return html(
    "table",
    {},
    html("thead", {}, html("tr", {}, headings)),
    html(
      "tbody",
      {},
      rows.map((row) => html("tr", { class: rowClass(row) }, cells(row))),
    ),
  );
}

/** Show `lines` next to the pointer, or hide the tooltip if there are none. */
export function showTooltip(event, lines = []) {
  const tooltip = byId("tooltip");
  tooltip.hidden = !lines.length;
  tooltip.textContent = lines.join("\n");
  const right = document.documentElement.clientWidth - tooltip.offsetWidth - 8;
  tooltip.style.left = `${Math.max(0, Math.min(event.clientX + 12, right))}px`;
  tooltip.style.top = `${event.clientY - tooltip.offsetHeight - 10}px`;
}
