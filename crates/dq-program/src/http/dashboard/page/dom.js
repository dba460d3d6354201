// Builds elements, and updates them in place. Strings always become text, never markup.

/** @typedef {Node | string} Content */

/**
 * Returns the element of index.html with this id.
 * @template {HTMLElement} [T=HTMLElement]
 * @param {string} id
 * @param {new () => T} [type]
 * @returns {T}
 */
export function byId(id, type) {
  const element = document.getElementById(id);
  if (!(element instanceof (type ?? HTMLElement))) throw new TypeError(`the page has no such element: ${id}`);
  return /** @type {T} */ (element);
}

/**
 * @template {Element} T
 * @param {T} element
 * @param {Record<string, string | number>} attributes
 * @param {Content[]} children
 * @returns {T}
 */
export function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, String(value));
  for (const child of children) element.append(child);
  return element;
}

/**
 * @param {string} tag
 * @param {Record<string, string | number>} attributes
 * @param {...Content} children
 * @returns {HTMLElement}
 */
export function make(tag, attributes, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

/**
 * Renders a message about the cluster, in which commands stand between backticks.
 * @param {string} text
 * @returns {Content[]}
 */
export function prose(text) {
  return text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? make("code", {}, part) : part));
}

/**
 * Gives an element these children, and changes only what differs. That keeps the focus, the selection and the scroll
 * positions. Children are matched by their `data-key`, or else in order. An old element may stand in for a new one, so
 * listeners belong on `parent`.
 * @param {Element} parent
 * @param {Content[]} contents
 */
export function update(parent, contents) {
  const unused = Map.groupBy(parent.childNodes, identity);
  const wanted = contents.map((content) => {
    const fresh = typeof content === "string" ? new Text(content) : content;
    const old = unused.get(identity(fresh))?.shift();
    if (old) copy(fresh, old);
    return old ?? fresh;
  });
  for (const node of [...unused.values()].flat()) node.remove();

  let next = parent.firstChild;
  for (const node of wanted) {
    // Moving a node would take the focus or the selection from it, so the others make way.
    while (next && next !== node && isInUse(node)) {
      const displaced = next;
      next = next.nextSibling;
      parent.append(displaced);
    }
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/**
 * @param {Node} node
 * @returns {string}
 */
function identity(node) {
  return `${node.nodeName} ${node instanceof Element ? node.getAttribute("data-key") : ""}`;
}

/**
 * @param {Node} node
 * @returns {boolean}
 */
function isInUse(node) {
  return node.contains(document.activeElement) || node.contains(getSelection()?.anchorNode ?? null);
}

/**
 * @param {Node} from
 * @param {Node} to
 */
function copy(from, to) {
  if (to.isEqualNode(from)) return;
  if (!(from instanceof Element && to instanceof Element)) {
    to.nodeValue = from.nodeValue;
    return;
  }
  for (const name of to.getAttributeNames()) if (!from.hasAttribute(name)) to.removeAttribute(name);
  for (const { name, value } of from.attributes) if (to.getAttribute(name) !== value) to.setAttribute(name, value);
  update(to, [...from.childNodes]);
}

/**
 * Updates a table.
 * @param {HTMLElement} table
 * @param {[name: string, style?: "name" | "number" | "sql"][]} columns
 * @param {[key: string, ...cells: (Content | number | null)[]][]} rows
 * @param {string} ifEmpty
 */
export function updateTable(table, columns, rows, ifEmpty) {
  if (rows.length === 0) {
    update(table, [make("caption", { class: "soft" }, ...prose(ifEmpty))]);
    return;
  }
  const head = columns.map(([name, style]) => make("th", style === "number" ? { class: style } : {}, name));
  const body = rows.map(([key, ...cells]) =>
    make("tr", { "data-key": key }, ...columns.map(([name, style = ""], index) => {
      const cell = cells[index] ?? "–";
      return make("td", { "data-name": name, class: style }, typeof cell === "number" ? String(cell) : cell);
    })));
  update(table, [make("thead", {}, make("tr", {}, ...head)), fill(make("tbody", {}), {}, body)]);
}
