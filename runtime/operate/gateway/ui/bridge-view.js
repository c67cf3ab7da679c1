// Bridges, outboxes and webhooks: which system is at the other end, and how does copying go?

import { h } from './dom.js';
import { count, since } from './format.js';

const KINDS = { postgres: 'Outbox', http: 'Webhook', https: 'Webhook' };

/** @param {Api.Bridge} bridge */
const kindOf = ({ url }) => KINDS[url.split(':')[0]] ?? 'Bridge';

/**
 * Whether the service reads from another system. It then has no workers, retries or dead letters.
 * @param {ServiceSummary} service
 */
export const isInbound = (service) => service?.bridge?.direction === 'in';

/**
 * The other system in a few words, for the map.
 * @param {Api.Bridge} bridge
 */
export function otherEnd(bridge) {
  const [scheme, address] = bridge.url.split('://');
  if (kindOf(bridge) === 'Outbox') return `outbox of ${address.split('/').at(-1)}`;
  if (kindOf(bridge) === 'Webhook') return `to ${address}`;
  return `${bridge.direction === 'in' ? 'from' : 'to'} ${scheme} ${bridge.remote}`;
}

/** @param {ServiceSummary} service */
export function bridgeView(service) {
  const { bridge, problem } = service;
  if (!bridge) return null;
  const { url, remote, topics, copied, node, last_copied_at, last_error, last_error_at } = bridge;
  const there = h('code', `${url} ${remote}`.trim());
  const here = topics.includes('*') ? 'all topics' : h('code', topics.join(', '));
  const [from, to] = isInbound(service) ? [there, here] : [here, there];
  const last = last_copied_at ? `, most recently on ${node}, ${since(last_copied_at)} ago` : '';
  return h(
    'section',
    h('h2', kindOf(bridge)),
    h('p', 'From ', from, ' to ', to, '.'),
    h('p.soft', `${count(copied, 'event')} since the nodes started${last}.`),
    last_error_at && last_error !== problem?.error
      ? h('p.soft', `Last error, ${since(last_error_at)} ago: `, h('code', last_error))
      : null,
  );
}
