// Describes elements with h() and changes the document to match. Text is never parsed as HTML.

/**
 * Describes an element: h('a.button', { href: '#/' }, 'Home').
 * Properties can be left out. Lists of children may be nested; null and false are skipped.
 */
export function h(selector, ...rest) {
  const [tag, ...classes] = selector.split('.');
  const hasProps = rest[0]?.constructor === Object && !rest[0].tag;
  const { key, ...props } = hasProps ? rest.shift() : {};
  const className = [...classes, props.class].filter(Boolean).join(' ');
  if (className) props.class = className;
  const children = rest
    .flat(Infinity)
    .filter((child) => child !== null && child !== undefined && child !== false && child !== '');
  return { tag, key, props, children };
}

/** Changes the children of an element to match the description. Elements with a key keep their identity when they move. */
export function render(parent, children) {
  const keyed = new Map();
  for (const node of parent.childNodes)
    if (node.description?.key !== undefined) keyed.set(node.description.key, node);
  let next = parent.firstChild;
  for (const child of children) {
    const node = reuse(child, keyed, next) ?? create(child, parent);
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
    update(node, child);
  }
  while (next) {
    const surplus = next;
    next = next.nextSibling;
    surplus.remove();
  }
}

function reuse(child, keyed, next) {
  if (child.tag && child.key !== undefined) {
    const node = keyed.get(child.key);
    return node?.description.tag === child.tag ? node : null;
  }
  const isText = !child.tag;
  if (!next || isText !== (next.nodeType === Node.TEXT_NODE)) return null;
  return isText || (next.description?.tag === child.tag && next.description.key === undefined)
    ? next
    : null;
}

function create(child, parent) {
  if (!child.tag) return document.createTextNode('');
  const isSvg = child.tag === 'svg' || parent.namespaceURI === 'http://www.w3.org/2000/svg';
  return isSvg
    ? document.createElementNS('http://www.w3.org/2000/svg', child.tag)
    : document.createElement(child.tag);
}

function update(node, child) {
  if (!child.tag) {
    const text = String(child);
    if (node.data !== text) node.data = text;
    return;
  }
  const before = node.description?.props ?? {};
  for (const name of Object.keys(before))
    if (!(name in child.props)) setProperty(node, name, undefined, before[name]);
  for (const [name, value] of Object.entries(child.props))
    if (value !== before[name]) setProperty(node, name, value, before[name]);
  node.description = child;
  render(node, child.children);
}

function setProperty(node, name, value, before) {
  if (name === 'style') {
    for (const key of Object.keys(before ?? {}))
      if (!(key in (value ?? {}))) node.style.removeProperty(key);
    for (const [key, text] of Object.entries(value ?? {}))
      if (before?.[key] !== text) node.style.setProperty(key, text);
  } else if (name.startsWith('on')) {
    // What a handler returns does not matter; the browser would take `false` as a request to do nothing.
    node[name] = value
      ? (event) => {
          value(event);
        }
      : null;
  } else if (name === 'value') {
    // Setting the same text again would move the cursor.
    if (node.value !== (value ?? '')) node.value = value ?? '';
  } else if (value === undefined || value === null || value === false) {
    node.removeAttribute(name);
  } else {
    node.setAttribute(name, value === true ? '' : value);
  }
}
