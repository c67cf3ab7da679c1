// Lays out generated topologies with the module `layout.js`, and returns what is wrong with the maps.
({ layOut }) => {
  /** Half the width of a line, and a little air. */
  const CLEARANCE = 3;
  let seed = 1;
  const below = (n) => (seed = (seed * 48271) % 2147483647) % n;

  /** Clients, topics and services; or any graph, with self loops and edges within one kind. */
  function topology(isAny) {
    const some = (n, make) => Array.from({ length: n }, (_, index) => make(index));
    const node = (kind, width, height) => (index) => ({
      id: `${kind}${index}`,
      kind,
      width: width(),
      height: height(),
    });
    const clients = some(
      below(3),
      node(
        'client',
        () => 40 + below(80),
        () => 24,
      ),
    );
    const topics = some(
      1 + below(8),
      node(
        'topic',
        () => 60 + below(340),
        () => 30,
      ),
    );
    const services = some(
      1 + below(9),
      node(
        'service',
        () => 214,
        () => [38, 76, 98][below(3)],
      ),
    );
    const nodes = [...clients, ...services, ...topics];
    const percent = 5 + below(45);
    for (const from of nodes) {
      const possible = isAny ? nodes : from.kind === 'topic' ? services : topics;
      from.targets = possible.filter(() => below(100) < percent).map(({ id }) => id);
    }
    return nodes;
  }

  /** The path as a list of points with straight pieces between them. */
  function pointsOf(path) {
    const points = [];
    const mix = (a, b, t) => a.map((value, axis) => value + (b[axis] - value) * t);
    const at = (controls, t) =>
      controls.length === 1
        ? controls[0]
        : at(
            controls.slice(1).map((point, index) => mix(controls[index], point, t)),
            t,
          );
    const curve = (...controls) =>
      Array.from({ length: 16 }, (_, step) => at(controls, (step + 1) / 16));
    for (const [, command, text] of path.matchAll(/([MLHVCq])([^MLHVCq]*)/g)) {
      const [a, b, c, d, e, f] = text.split(' ').map(Number);
      const [x, y] = points.at(-1) ?? [];
      if (command === 'C') points.push(...curve([x, y], [a, b], [c, d], [e, f]));
      else if (command === 'q') points.push(...curve([x, y], [x + a, y + b], [x + c, y + d]));
      else points.push({ M: [a, b], L: [a, b], H: [a, y], V: [x, a] }[command]);
    }
    return points;
  }

  /** Whether the bounds of the piece from one point to another overlap the box, grown by a margin. */
  const meets = ([x0, y0], [x1, y1], box, margin) =>
    Math.max(x0, x1) > box.x - margin &&
    Math.min(x0, x1) < box.x + box.width + margin &&
    Math.max(y0, y1) > box.y - margin &&
    Math.min(y0, y1) < box.y + box.height + margin;

  function faultsOf(nodes, { lines, width, height }) {
    const faults = [];
    const nEdges = nodes.flatMap((node) => node.targets).length;
    if (lines.length !== nEdges) faults.push(`${lines.length} lines for ${nEdges} edges`);
    const map = { x: 0, y: 0, width, height };
    for (const { from, to, path } of lines) {
      const points = pointsOf(path);
      const touches = (point, id) =>
        meets(
          point,
          point,
          nodes.find((node) => node.id === id),
          0.1,
        );
      if (!touches(points[0], from) || !touches(points.at(-1), to))
        faults.push(`${from}>${to} misses an end`);
      if (!points.every((point) => meets(point, point, map, 0.1)))
        faults.push(`${from}>${to} leaves the map`);
      for (const node of nodes) {
        const margin = node.id === from || node.id === to ? -0.1 : CLEARANCE;
        const crosses = points
          .slice(1)
          .some((point, index) => meets(points[index], point, node, margin));
        if (crosses) faults.push(`${from}>${to} runs through ${node.id}`);
      }
    }
    for (const a of nodes) {
      const covers = (b) => a !== b && meets([a.x, a.y], [a.x + a.width, a.y + a.height], b, 0);
      if (nodes.some(covers)) faults.push(`${a.id} covers another box`);
    }
    return faults;
  }

  const wrong = [];
  for (let index = 0; index < 400; index++) {
    const nodes = topology(index % 4 === 0);
    const [fault] = faultsOf(nodes, layOut(nodes, 720 + below(1500)));
    if (fault) wrong.push(`map ${index}: ${fault}`);
  }
  return wrong;
};
