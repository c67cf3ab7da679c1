// The part of a service's page that says which keys and tenants wait, and for what.

import { openForget } from './dialogs.js';
import { h } from './dom.js';
import { age, count, number, printable } from './format.js';
import { LASTING_MS_MIN } from './store.js';

const table = (headers, rows) =>
  rows.length ? h('table', h('thead', h('tr', headers)), h('tbody', rows)) : null;

const numberCell = (n) => h('td.number', number(n));

/** @param {ServiceSummary} service */
export function backlogView({ main }) {
  const { backlog, lag, oldest_unsettled_ms: oldest } = main;
  // The notice of a pause says already why events wait.
  if (main.paused_by) return null;
  if (!backlog || backlog.events + backlog.unread === 0 || oldest < LASTING_MS_MIN) return null;
  const nWaiting = lag - backlog.running;
  if (nWaiting <= 0) return null;
  return h(
    'section.backlog',
    { key: 'backlog' },
    h('h2', 'Waiting events'),
    h(
      'p.soft',
      count(nWaiting, 'event is waiting', 'events are waiting'),
      // The oldest event may be one that runs.
      backlog.running
        ? `, with ${number(backlog.running)} more running.`
        : `, the oldest for ${age(oldest)}.`,
      backlog.events && backlog.unread
        ? ` The reasons below cover the first ${number(backlog.events)}.`
        : null,
    ),
    table(
      [h('th', 'Waiting for'), h('th.number', 'Keys'), h('th.number', 'Events')],
      backlog.reasons.map((it) =>
        h('tr', h('td', it.waits_for.text), numberCell(it.keys), numberCell(it.events)),
      ),
    ),
    table(
      [
        h('th', 'Tenant at its limit'),
        h('th.number', 'Running'),
        h('th.number', 'Keys'),
        h('th.number', 'Events'),
      ],
      backlog.tenants.map((it) =>
        h(
          'tr',
          h('td.code', printable(it.tenant) || '(no key)'),
          [it.running, it.keys, it.events].map(numberCell),
        ),
      ),
    ),
    table(
      [h('th', 'Key'), h('th', 'Waiting for'), h('th.number', 'Events')],
      backlog.keys.map(keyRow),
    ),
  );
}

/**
 * The key leads to its oldest event, because only the start of a long key is known.
 * @param {Api.WaitingKey} waiting
 */
function keyRow({ key, events, waits_for: wait, topic, offset }) {
  const name = printable(key);
  return h(
    'tr',
    h(
      'td.code',
      offset === null ? name : h('a', { href: `#/at/${topic}/${offset}` }, h('u', name)),
    ),
    h('td', wait.text),
    numberCell(events),
  );
}

/**
 * The event types that the group remembers, and the nodes that take each of them.
 * @param {ServiceSummary} service
 */
export function typesView({ main: { name, types, state } }) {
  if (!types.length) return null;
  /** @param {Api.EventType} eventType */
  const row = ({ topic, type, handled_by: handled, ignored_by: ignored }) =>
    h(
      'tr',
      { key: `${topic} ${type}` },
      h('td.code', type === '*' ? 'every type' : type, h('span.soft', ` in ${topic}`)),
      h(
        'td',
        handled.join(', ') || h('span', { class: ignored.length ? 'soft' : 'warn' }, 'no instance'),
        ignored.length ? h('span.soft', `; ignored by ${ignored.join(', ')}`) : null,
      ),
      h(
        'td.number',
        handled.length || state === 'not_running' || type === 'tidings.expiry.v1'
          ? null
          : h('button.button', { onclick: () => openForget(name, topic, type) }, 'Forget…'),
      ),
    );
  return h(
    'section.backlog',
    { key: 'types' },
    h('h2', 'Event types'),
    table([h('th', 'Type'), h('th', 'Handled by'), h('th')], types.map(row)),
  );
}
