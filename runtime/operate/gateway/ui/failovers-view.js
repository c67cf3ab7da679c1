// Recent node failures, each with its failover and recovery.

import { h } from './dom.js';
import { clock, duration } from './format.js';
import { get, state } from './store.js';

const OUTAGES_SHOWN = 5;
/** A node that recovered longer ago appears only among the cluster page's incidents. */
const SHOWN_FOR_MS = 600e3;

export function failoversView() {
  if (state.tick.nodes.length < 2) return null;
  const isDown = (name) => state.tick.nodes.some((it) => it.name === name && it.state !== 'up');
  const recent = outagesIn(get('/v1/incidents', 1000).value ?? []).filter(({ node, backAt }) =>
    backAt ? Date.now() - backAt < SHOWN_FOR_MS : isDown(node),
  );
  if (!recent.length) return null;
  return h(
    'section.failovers',
    { key: 'failovers' },
    h('h2', 'Node failures'),
    h('table.incidents', h('tbody', recent.slice(0, OUTAGES_SHOWN).map(outageView))),
  );
}

/** Pairs each lost node with the election and the recovery that followed. Both lists have the newest first. */
function outagesIn(incidents) {
  const outages = [];
  const open = new Map();
  for (const { kind, time, message } of incidents.toReversed()) {
    // The messages of these three kinds begin with the node's name.
    const [node] = message.split(' ');
    const at = Date.parse(time);
    if (kind === 'node_unreachable' && !open.has(node)) {
      open.set(node, { node, time, at });
      outages.unshift(open.get(node));
    } else if (kind === 'leader_elected') {
      for (const outage of open.values()) outage.election ??= { node, at };
    } else if (kind === 'node_reachable' && open.has(node)) {
      open.get(node).backAt = at;
      open.delete(node);
    }
  }
  return outages;
}

function outageView({ node, time, at, election, backAt }) {
  return h(
    'tr',
    { key: `${node} ${time}` },
    h('td.soft', { title: time }, clock(time)),
    h(
      'td',
      h('b', { class: backAt ? '' : 'bad' }, `${node} ${backAt ? 'went' : 'is'} down`),
      election ? ` · ${election.node} took over after ${duration(election.at - at)}` : null,
      backAt ? ` · ${node} recovered after ${duration(backAt - at)}` : null,
    ),
  );
}
