// Places the parts of the map. Pure functions: they know sizes and connections, and no elements.
//
//   clients ─▶ topic ─▶ service ─▶ topic ─▶ service      events go from left to right
//
// No line crosses a card, because lines change their height only in the gaps between columns. Within a
// column they are horizontal, beside their own card or in a row that is kept free for them. A line that
// would close a cycle goes down a gap, back on a track below all cards, and up another gap.

const GAP_MIN = 52;
const GAP_MAX = 130;
const ROW_GAP = 22;
const PORT_GAP = 11;
const CORNER = 8;
/** Each line ends with a straight piece of this length, for its arrowhead. */
export const ARROW = 8;
const TRACK_GAP = 11;
/** Capacity at the sides of the map for lines that go back. */
const MARGIN = GAP_MIN / 2;

/**
 * Places nodes in columns.
 * A node is { id, kind, width, height, targets }, and gets x, y and column. Returns the lines, each with its `path` and its `end`, and the size of the map.
 */
export function layOut(nodes, width) {
  const byId = new Map(nodes.map((node) => [node.id, node]));
  for (const node of nodes) node.targets = [...new Set(node.targets)].filter((id) => byId.has(id));
  const backward = assignColumns(nodes, byId);
  const { links, columns } = connect(nodes, byId, backward);
  arrange(columns, links, new Set([...backward].flatMap((line) => line.split('>'))));
  const bottom = Math.max(0, ...columns.flat().map((node) => node.y + node.height));
  const detours = assignTracks(backward, byId, bottom + ROW_GAP);
  const margins = {
    left: detours.some(({ to }) => to.column === 0) ? MARGIN : 0,
    right: detours.some(({ from }) => from.column === columns.length - 1) ? MARGIN : 0,
  };
  const edges = spread(columns, width, margins);
  const toTracks = detours.flatMap(({ from, track, to }) => [
    { from, to: track },
    { from: track, to },
  ]);
  const portOf = assignPorts([...links, ...toTracks]);
  const forward = [...groupBy(links, (link) => link.line)].map(([line, of]) => ({
    ...endsOf(line),
    path: forwardPath(of, edges, portOf),
    end: { x: of.at(-1).to.x, y: portOf('to', of.at(-1)) },
  }));
  const back = detours.map((detour) => ({
    from: detour.from.id,
    to: detour.to.id,
    path: detourPath(detour, detours, edges, portOf),
    end: { x: detour.to.x, y: portOf('to', { from: detour.track, to: detour.to }) },
  }));
  return {
    lines: [...forward, ...back],
    width: (edges.at(-1)?.right ?? 0) + margins.right,
    height: Math.max(bottom, ...detours.map(({ track }) => track.y)),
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

/**
 * Moves each node near its neighbours, again and again, and keeps the gaps. The ends of lines that go back
 * are at the bottom, so that these lines cross few others on the way to their tracks.
 */
function arrange(columns, links, lowest) {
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
        column.sort((a, b) => lowest.has(a.id) - lowest.has(b.id) || wish.get(a) - wish.get(b));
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

/** Gives each line that goes back a track, from `top` down. Lines of one topic share theirs. Returns { from, track, to } for each line. */
function assignTracks(backward, byId, top) {
  const lines = [...backward]
    .map(endsOf)
    .map(({ from, to }) => ({ from: byId.get(from), to: byId.get(to) }));
  // Short and low lines are innermost, so that they cross fewer others.
  const length = ({ from, to }) => from.column - to.column;
  lines.sort((a, b) => length(a) - length(b) || b.from.y - a.from.y);
  const byTopic = groupBy(lines, ({ from, to }) => (from.kind === 'topic' ? from : to));
  return [...byTopic.values()].flatMap((shared, index) => {
    const track = { id: `track ${index}`, kind: 'track', y: top + index * TRACK_GAP, height: 0 };
    return shared.map((line) => ({ ...line, track }));
  });
}

/** Sets the horizontal places. The gaps take what the cards leave. Returns { left, right } of each column. */
function spread(columns, width, margins) {
  const widths = columns.map((column) => Math.max(0, ...column.map((node) => node.width)));
  const free = width - margins.left - margins.right - widths.reduce((a, b) => a + b, 0);
  const gap = Math.max(GAP_MIN, Math.min(GAP_MAX, free / Math.max(1, columns.length - 1)));
  let x = margins.left;
  return columns.map((column, index) => {
    const left = x;
    for (const node of column) node.x = left + (widths[index] - node.width) / 2;
    x += widths[index] + gap;
    return { left, right: left + widths[index] };
  });
}

/** Where lines leave and enter a node: one below the other, in the order of their other ends. Returns a function that gives the y at the side `from` or `to` of a link. */
function assignPorts(links) {
  const ports = new Map();
  // Tracks come last. The lowest track turns furthest out, so it takes the highest of their ports.
  const level = (node) => (node.kind === 'track' ? 1e6 - node.y : middle(node));
  const assign = (side, other) => {
    for (const [node, of] of groupBy(links, (link) => link[side])) {
      // Lines of one topic share their beginning.
      const ends = [
        ...groupBy(of, (link) => (side === 'from' && node.kind !== 'service' ? node : link[other])),
      ];
      const centre = (list) =>
        list.reduce((total, link) => total + level(link[other]), 0) / list.length;
      ends.sort((a, b) => centre(a[1]) - centre(b[1]));
      const step = Math.min(PORT_GAP, Math.max(0, node.height - 16) / Math.max(1, ends.length - 1));
      ends.forEach(([, list], index) => {
        const y = middle(node) + (index - (ends.length - 1) / 2) * step;
        for (const link of list) ports.set(`${side}:${link.from.id}>${link.to.id}`, y);
      });
    }
  };
  assign('from', 'to');
  assign('to', 'from');
  return (side, { from, to }) => ports.get(`${side}:${from.id}>${to.id}`);
}

/** A line that is horizontal in each column and a curve in each gap. */
function forwardPath(links, edges, portOf) {
  const [first, last] = [links[0], links.at(-1)];
  const curves = links.map((link) => {
    const [x0, x1] = [edges[link.from.column].right, edges[link.to.column].left - ARROW];
    const [y0, y1] = [portOf('from', link), portOf('to', link)];
    const bend = (x0 + x1) / 2;
    return `H${x0}C${bend} ${y0} ${bend} ${y1} ${x1} ${y1}`;
  });
  return `M${first.from.x + first.from.width} ${portOf('from', first)}${curves.join('')}H${last.to.x}`;
}

/** A line that goes back: down right of its first column, along its track, and up left of its last column. */
function detourPath(detour, detours, edges, portOf) {
  const { from, track, to } = detour;
  // The tracks that turn beside one column stay apart, as far as half of the smallest gap allows.
  const distance = (side) => {
    const beside = detours.filter((other) => other[side].column === detour[side].column);
    const tracks = [...new Set(beside.map((other) => other.track))];
    return (
      CORNER +
      ARROW +
      tracks.indexOf(track) *
        Math.min(8, (MARGIN - CORNER - ARROW - 2) / Math.max(1, tracks.length - 1))
    );
  };
  const right = edges[from.column].right + distance('from');
  const left = edges[to.column].left - distance('to');
  const [start, end] = [portOf('from', { from, to: track }), portOf('to', { from: track, to })];
  const c = CORNER;
  return [
    `M${from.x + from.width} ${start}`,
    `H${right - c}q${c} 0 ${c} ${c}`,
    `V${track.y - c}q0 ${c} ${-c} ${c}`,
    `H${left + c}q${-c} 0 ${-c} ${-c}`,
    `V${end + c}q0 ${-c} ${c} ${-c}`,
    `H${to.x}`,
  ].join('');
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
        end: { x: 34, y: middle(reader) },
      });
      y += reader.height + 10;
    }
    y += 14;
  }
  return { nodes, lines, width, height: Math.max(0, y - 14) };
}
