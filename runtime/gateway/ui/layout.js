// Places the parts of the map. Pure functions: they know sizes and connections, and no elements.
//
//   clients ─▶ topic ─▶ service ─▶ topic ─▶ service      events go from left to right
//
// A line that passes a column gets free space there, so it crosses no card. A line that would close a cycle goes back
// below, so its ends are the lowest cards of their columns.

const GAP_MIN = 52;
const GAP_MAX = 130;
const ROW_GAP = 22;
const PORT_GAP = 11;
const CORNER = 12;

/**
 * Places nodes in columns.
 * A node is { id, kind, width, height, targets }, and gets x, y and column. Returns the lines and the size of the map.
 */
export function layOut(nodes, width) {
  const byId = new Map(nodes.map((node) => [node.id, node]));
  for (const node of nodes) node.targets = node.targets.filter((id) => byId.has(id));
  const backward = assignColumns(nodes, byId);
  const { links, columns } = connect(nodes, byId, backward);
  const low = new Set([...backward].flatMap((line) => Object.values(endsOf(line))));
  arrange(columns, links, low);
  const total = spread(columns, width);
  const height = Math.max(0, ...nodes.map((node) => node.y + node.height));
  const ports = assignPorts(links);
  const forward = [...groupBy(links, (link) => link.line)].map(([line, of]) => ({
    ...endsOf(line),
    path: path(of, ports),
  }));
  const below = [...backward].map((line, index) => ({
    ...endsOf(line),
    path: detour(byId, endsOf(line), height + 14 + index * 11),
  }));
  return {
    lines: [...forward, ...below],
    width: total,
    height: height + (below.length ? 20 + below.length * 11 : 0),
  };
}

const endsOf = (line) => {
  const [from, to] = line.split('>');
  return { from, to };
};

const middle = (node) => node.y + node.height / 2;

function groupBy(list, keyOf) {
  const groups = new Map();
  for (const item of list) groups.set(keyOf(item), [...(groups.get(keyOf(item)) ?? []), item]);
  return groups;
}

/** Gives each node the column after all that lead to it. Returns the lines that close a cycle. */
function assignColumns(nodes, byId) {
  const backward = new Set(),
    open = new Set(),
    done = new Set(),
    order = [];
  const visit = (node) => {
    open.add(node.id);
    for (const id of node.targets) {
      if (open.has(id)) backward.add(`${node.id}>${id}`);
      else if (!done.has(id)) visit(byId.get(id));
    }
    open.delete(node.id);
    done.add(node.id);
    order.unshift(node);
  };
  // Starts where events enter: what a node gets back from its own targets does not count.
  const sources = (node) =>
    nodes.filter((other) => other.targets.includes(node.id) && !node.targets.includes(other.id))
      .length;
  const byEntry = nodes.map((node) => [sources(node), node]).toSorted((a, b) => a[0] - b[0]);
  for (const [, node] of byEntry) if (!done.has(node.id)) visit(node);
  for (const node of order) node.column = node.kind === 'topic' ? 1 : 0;
  for (const node of order) {
    for (const id of node.targets) {
      const target = byId.get(id);
      if (!backward.has(`${node.id}>${id}`))
        target.column = Math.max(target.column, node.column + 1);
    }
  }
  return backward;
}

/** Splits lines into links between neighbouring columns. All lines of one node share the space in a column that they pass. */
function connect(nodes, byId, backward) {
  const columns = [],
    passes = new Map(),
    links = [];
  const add = (node) => (columns[node.column] ??= []).push(node);
  nodes.forEach(add);
  const pass = (source, column) => {
    const id = `${source.id}|${column}`;
    if (!passes.has(id)) {
      passes.set(id, { id, kind: 'pass', column, width: 0, height: 4 });
      add(passes.get(id));
    }
    return passes.get(id);
  };
  for (const node of nodes) {
    for (const id of node.targets) {
      const line = `${node.id}>${id}`;
      if (backward.has(line)) continue;
      let from = node;
      for (let column = node.column + 1; column <= byId.get(id).column; column++) {
        const to = column === byId.get(id).column ? byId.get(id) : pass(node, column);
        links.push({ from, to, line });
        from = to;
      }
    }
  }
  return { links, columns: Array.from(columns, (column) => column ?? []) };
}

/** Moves each node near those that it is connected to, again and again, and keeps the gaps. */
function arrange(columns, links, low) {
  const neighbours = new Map();
  for (const { from, to } of links) {
    neighbours.set(from, [...(neighbours.get(from) ?? []), to]);
    neighbours.set(to, [...(neighbours.get(to) ?? []), from]);
  }
  for (const column of columns)
    place(
      column,
      column.map((_, index) => index * 90),
    );
  for (let round = 0; round < 24; round++) {
    for (const column of round % 2 ? columns.toReversed() : columns) {
      const wish = new Map(
        column.map((node) => {
          const near = neighbours.get(node) ?? [node];
          return [node, near.reduce((total, other) => total + middle(other), 0) / near.length];
        }),
      );
      if (round < 16)
        column.sort((a, b) => low.has(a.id) - low.has(b.id) || wish.get(a) - wish.get(b));
      place(
        column,
        column.map((node) => wish.get(node)),
      );
    }
  }
  const top = Math.min(...columns.flat().map((node) => node.y));
  for (const node of columns.flat()) node.y = Math.round(node.y - top);
}

/** Puts nodes at their wished centres, as far as the gaps allow: those that collide move apart together. */
function place(column, wishes) {
  const blocks = [];
  column.forEach((node, index) => {
    let block = { nodes: [node], height: node.height, centre: wishes[index] };
    for (
      let above = blocks.at(-1);
      above && above.centre + above.height / 2 + ROW_GAP > block.centre - block.height / 2;
      above = blocks.at(-1)
    ) {
      blocks.pop();
      const n = above.nodes.length + block.nodes.length;
      const centre = (above.centre * above.nodes.length + block.centre * block.nodes.length) / n;
      block = {
        nodes: [...above.nodes, ...block.nodes],
        height: above.height + ROW_GAP + block.height,
        centre,
      };
    }
    blocks.push(block);
  });
  for (const block of blocks) {
    let y = block.centre - block.height / 2;
    for (const node of block.nodes) {
      node.y = y;
      y += node.height + ROW_GAP;
    }
  }
}

/** Sets the horizontal places. The gaps take what the cards leave. Returns the width of the map. */
function spread(columns, width) {
  const widths = columns.map((column) => Math.max(0, ...column.map((node) => node.width)));
  const free = width - widths.reduce((a, b) => a + b, 0);
  const gap = Math.max(GAP_MIN, Math.min(GAP_MAX, free / Math.max(1, columns.length - 1)));
  let x = 0;
  columns.forEach((column, index) => {
    for (const node of column) {
      if (node.kind === 'pass') node.width = widths[index];
      node.x = x + (widths[index] - node.width) / 2;
    }
    x += widths[index] + gap;
  });
  return x - gap;
}

/** Where lines leave and enter a node: one below the other, in the order of their other ends. */
function assignPorts(links) {
  const ports = new Map();
  const assign = (side, other) => {
    for (const [node, of] of groupBy(links, (link) => link[side])) {
      // Lines of one topic share their beginning.
      const ends = [
        ...groupBy(of, (link) => (side === 'from' && node.kind !== 'service' ? node : link[other])),
      ];
      const centre = (list) =>
        list.reduce((total, link) => total + middle(link[other]), 0) / list.length;
      ends.sort((a, b) => centre(a[1]) - centre(b[1]));
      const step = Math.min(PORT_GAP, (node.height - 16) / Math.max(1, ends.length - 1));
      ends.forEach(([, list], index) => {
        const y = middle(node) + (index - (ends.length - 1) / 2) * step;
        for (const link of list) ports.set(`${side}:${link.from.id}>${link.to.id}`, y);
      });
    }
  };
  assign('from', 'to');
  assign('to', 'from');
  return ports;
}

/** A curve from node to node that is horizontal at each of them. */
function path(links, ports) {
  const at = (side, { from, to }) => ports.get(`${side}:${from.id}>${to.id}`);
  const first = links[0];
  const parts = [`M${first.from.x + first.from.width} ${at('from', first)}`];
  for (const link of links) {
    const [x0, x1] = [link.from.x + link.from.width, link.to.x];
    const [y0, y1] = [at('from', link), at('to', link)];
    const bend = (x0 + x1) / 2;
    parts.push(`L${x0} ${y0}C${bend} ${y0} ${bend} ${y1} ${x1} ${y1}`);
  }
  return parts.join('');
}

/** A line that goes back, below all nodes. */
function detour(byId, { from, to }, low) {
  const [source, target] = [byId.get(from), byId.get(to)];
  const [x0, x1] = [source.x + source.width / 2, target.x + target.width / 2];
  const turn = x1 < x0 ? -CORNER : CORNER;
  return `M${x0} ${source.y + source.height}V${low - CORNER}q0 ${CORNER} ${turn} ${CORNER}H${x1 - turn}q${turn} 0 ${turn} ${-CORNER}V${target.y + target.height}`;
}

/** For narrow screens: each topic as a vertical line with its readers. Nodes get x, y and width. */
export function stack(topics, width) {
  const lines = [],
    nodes = [];
  let y = 0;
  for (const { topic, readers } of topics) {
    nodes.push(Object.assign(topic, { x: 0, y }));
    const start = y + topic.height;
    y = start + 12;
    for (const reader of readers) {
      nodes.push(Object.assign(reader, { x: 34, y, width: width - 34 }));
      const end = middle(reader) - CORNER;
      lines.push({
        from: topic.id,
        to: reader.id,
        path: `M16 ${start}V${end}q0 ${CORNER} ${CORNER} ${CORNER}H34`,
      });
      y += reader.height + 10;
    }
    y += 14;
  }
  return { nodes, lines, width, height: Math.max(0, y - 14) };
}
