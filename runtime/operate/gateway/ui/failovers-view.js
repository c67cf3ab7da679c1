// The node failures that this page has seen, each with its failover and recovery.

import { h } from './dom.js';
import { age, clock } from './format.js';

const OUTAGES_SHOWN = 5;

/** @typedef {{ node: string, at: number, wasLeader: boolean, successor?: string, backAt?: number }} Outage */

/**
 * Newest first, as { node, at, wasLeader, successor, backAt }. The page keeps them, because any node may be the next to die.
 * @type {Outage[]}
 */
const outages = [];
/**
 * Each node's report from when it was last up.
 * @type {Map<string, Api.Node>}
 */
const lastUp = new Map();

/**
 * Compares the nodes in a tick with their earlier reports.
 * @param {Api.Node[]} nodes
 */
export function noteOutages(nodes) {
  const leader = nodes.find((node) => node.state === 'up' && node.role === 'leader');
  for (const node of nodes) {
    const before = lastUp.get(node.name);
    const isUp = node.state === 'up';
    let outage = outages.find((it) => it.node === node.name && !it.backAt);
    // A quick restart can fall between two ticks. Two nodes' reports of one uptime differ a little.
    const hasRestarted = isUp && node.uptime_ms + 2000 < before?.uptime_ms;
    if (!outage && before && (!isUp || hasRestarted)) {
      const at = Date.now() - (hasRestarted ? node.uptime_ms : 0);
      outage = { node: node.name, at, wasLeader: before.role === 'leader' };
      outages.unshift(outage);
    }
    if (outage?.wasLeader && leader !== node) outage.successor ??= leader?.name;
    if (outage && isUp) outage.backAt = hasRestarted ? Date.now() - node.uptime_ms : Date.now();
    if (isUp) lastUp.set(node.name, node);
  }
  /** @param {Outage} outage */
  const isMember = (outage) => nodes.some((node) => node.name === outage.node);
  const kept = outages.filter((it, index) => isMember(it) && (index < OUTAGES_SHOWN || !it.backAt));
  outages.splice(0, Infinity, ...kept);
}

export function failoversView() {
  if (!outages.length) return null;
  return h(
    'section.failovers',
    { key: 'failovers' },
    h('h2', 'Node failures'),
    h('table.incidents', h('tbody', outages.map(outageView))),
  );
}

/** @param {Outage} outage */
function outageView({ node, at, wasLeader, successor, backAt }) {
  const who = wasLeader ? `${node}, the leader,` : node;
  return h(
    'tr',
    { key: `${node} ${at}` },
    h('td.soft', clock(new Date(at).toISOString())),
    h(
      'td',
      h('b', { class: backAt ? '' : 'bad' }, `${who} ${backAt ? 'went' : 'is'} down`),
      successor ? ` · ${successor} took over` : null,
      backAt ? ` · ${node} recovered` : null,
      backAt - at >= 1000 ? ` after ${age(backAt - at)}` : null,
    ),
  );
}
