// The keys and the timers of a stateful service.

import { h } from './dom.js';
import { timerPurpose } from './event-names.js';
import { bytes, keyLink, printable, until } from './format.js';
import { compact } from './json.js';
import { pagerView, startOf } from './pager.js';
import { canReadService, get, update } from './store.js';

const PAGE_ROWS = 10;

let prefix = '';
addEventListener('hashchange', () => {
  prefix = '';
});

/** @param {ServiceSummary} service */
export function keysView({ name, main }) {
  if (!main.keyed_state || !canReadService(name)) return null;
  /** @param {FieldEvent} event */
  const setPrefix = (event) => {
    prefix = event.target.value;
    update();
  };
  const label = 'Filter by key prefix';
  return h(
    'div.columns.keys',
    { key: 'keys' },
    h(
      'section',
      h(
        'div.title',
        h('h2', 'Keys'),
        h(
          'div.actions',
          h('input', {
            type: 'search',
            placeholder: `${label}…`,
            'aria-label': label,
            value: prefix,
            oninput: setPrefix,
          }),
        ),
      ),
      pageView(
        main.name,
        'keys',
        [h('th', 'Key'), h('th', 'State'), h('th.number', 'Size')],
        keyRow,
      ),
    ),
    h(
      'section',
      h('div.title', h('h2', 'Timers'), h('span.soft', 'soonest first')),
      pageView(
        main.name,
        'timers',
        [h('th', 'Key'), h('th', 'Timer'), h('th.number', 'Fires')],
        timerRow,
      ),
    ),
  );
}

/**
 * One page of the list `keys` or `timers`.
 * @param {string} group
 * @param {('keys' & keyof Api.KeyStatePage) | ('timers' & keyof Api.TimerPage)} list
 */
function pageView(group, list, headers, row) {
  const path = /** @type {const} */ (
    `/v1/services/${group}/state/${list}?limit=${PAGE_ROWS}&prefix=${encodeURIComponent(prefix)}`
  );
  const { value, error } = get(`${path}&cursor=${encodeURIComponent(startOf(path) ?? '')}`, 3000);
  if (error) return h('p.notice.bad', `The ${list} could not be read: ${error.detail}`);
  if (!value) return h('p.soft', 'Loading…');
  return [
    value[list].length
      ? h('table', h('thead', h('tr', headers)), h('tbody', value[list].map(row)))
      : h('p.soft', value.cursor ? `This page has no ${list}.` : `There are no ${list}.`),
    pagerView(path, value.cursor),
  ];
}

const keyCell = (key) =>
  h('td.code', h('div.cut', h('a', { href: keyLink(key), title: key }, h('u', printable(key)))));

/** @param {Api.KeyState} row */
function keyRow({ key, version, state, state_base64: base64, bytes: size }) {
  const text = version === null ? 'no state' : base64 ? 'not JSON' : compact(state).slice(0, 200);
  return h('tr', { key }, keyCell(key), h('td.fill.code.soft', text), h('td.number', bytes(size)));
}

/** @param {Api.Timer} timer */
function timerRow({ key, name, due_at: due }) {
  return h(
    'tr',
    { key: JSON.stringify([key, name]) },
    keyCell(key),
    name === null
      ? h('td.fill', 'expiry')
      : h('td.fill.code', timerPurpose(name) ?? printable(name)),
    h('td.number', { title: due }, until(due)),
  );
}
