// The supervision tree: each service's supervisors on all nodes and instances.

import { h } from './dom.js';
import { age, count, duration, eventLink, position } from './format.js';
import { get, services } from './store.js';

/** The tree of the service with this name, or of the whole cluster. */
export function treeView(name) {
  const { value: supervisors = [], error } = get(
    name ? `/v1/supervisors/${name}` : '/v1/supervisors',
    1500,
  );
  return h(
    'section',
    h('h2', 'Supervision tree'),
    name ? supervisors.map(supervisorView) : services().map((it) => serviceView(it, supervisors)),
    error?.status === 404 ? h('p.soft', 'No node or instance runs this service.') : null,
  );
}

/**
 * @param {ServiceSummary} service
 * @param {Api.Supervisor[]} supervisors
 */
function serviceView({ name, groups }, supervisors) {
  const own = supervisors.filter(({ service: group }) => groups.some((it) => it.name === group));
  if (!own.length) return null;
  return h(
    'div',
    { key: name },
    h('p', h('a', { href: `#/services/${name}` }, h('b', name))),
    h('div.supervisors', own.map(supervisorView)),
  );
}

/** @param {Api.Supervisor} supervisor */
function supervisorView({
  service: group,
  node,
  state,
  strategy,
  restarts,
  children,
  omitted,
  busy,
}) {
  const details = `, ${strategy.replaceAll('_', ' ')}, ${count(restarts, 'restart')}`;
  const othersBusy = busy - children.filter((child) => child.running).length;
  return h(
    'div.supervisor',
    { key: `${group} ${node}` },
    h(
      'p',
      h('b', node),
      h('span.soft', ` supervisor${strategy ? details : ''}`),
      state === 'running' ? null : h('span.bad', ` ${state}`),
    ),
    h(
      'ul.tree',
      [...fold(children)].map(([key, alike]) => childView(key, alike)),
      omitted
        ? h(
            'li',
            { key: 'omitted' },
            h('span', count(omitted, 'worker')),
            h('span.soft', othersBusy > 0 ? `${othersBusy} busy` : 'idle'),
          )
        : null,
    ),
  );
}

/**
 * One line for a child, or for several workers in the same state.
 * @param {string} key
 * @param {Api.Child[]} alike
 */
function childView(key, alike) {
  const [child] = alike;
  return h(
    'li',
    { key },
    h('span', alike.length > 1 ? `${alike.length} workers` : child.name),
    h(
      'span',
      { class: child.state !== 'running' ? 'bad' : child.running ? '' : 'soft' },
      child.running ? h('b', 'busy') : child.state,
    ),
    h('span.soft', alike.length > 1 && child.running ? null : describe(child)),
  );
}

/** Busy workers that have a line of their own: those that have run their event longest. */
const BUSY_SHOWN = 8;

/**
 * Idle workers share one line, and so do many busy ones, so that an unusual one stands out.
 * @param {Api.Child[]} children
 */
function fold(children) {
  const longest = children
    .filter((child) => child.running)
    .toSorted((a, b) => b.running.running_ms - a.running.running_ms)
    .slice(0, BUSY_SHOWN);
  /** @param {Api.Child} child */
  const isPlain = (child) =>
    !longest.includes(child) &&
    !(child.blocked_ms > 1000) &&
    !child.restarts &&
    child.name.startsWith('worker');
  return Map.groupBy(children, (child) =>
    isPlain(child) ? `${child.state} ${Boolean(child.running)}` : child.name,
  );
}

/** @param {Api.Child} child */
function describe({
  name,
  running,
  blocked_ms: blocked,
  restarts,
  last_reason: reason,
  state: childState,
  since_ms: sinceMs,
}) {
  return [
    running
      ? h(
          'a',
          { href: eventLink(running) },
          `handling ${position(running.topic, running)} for ${duration(running.running_ms)}`,
        )
      : childState === 'running'
        ? `${name.startsWith('worker') ? 'idle, ' : ''}up for ${age(sinceMs)}`
        : '',
    blocked > 1000 ? h('span.warn', ` blocking its thread for ${age(blocked)}`) : null,
    restarts ? `, ${count(restarts, 'restart')}` : null,
    reason ? `, last: ${reason}` : null,
  ];
}
