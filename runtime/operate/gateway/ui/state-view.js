// The state, the timers, the maps and the open asks that stateful services have for a key.

import { h } from './dom.js';
import {
  bytes,
  command,
  count,
  eventLink,
  list,
  now,
  number,
  printable,
  until,
  withOperands,
} from './format.js';
import { historyView } from './history-view.js';
import { compact, indent } from './json.js';
import { pagerView, startOf } from './pager.js';
import { get, isInternal, state } from './store.js';

const PAGE_ENTRIES = 20;

export const statefulGroups = () => state.tick.services.filter((group) => group.keyed_state);

/**
 * Lists the key itself, or else a longer key or none. So a key without a state is no error.
 * @param {Api.Service} group
 */
export const statePath = (group, key) =>
  /** @type {const} */ (
    `/v1/services/${group.name}/state/keys?prefix=${encodeURIComponent(key)}&limit=1&with_asks=true`
  );

/** A section for each group that has the key. */
export const stateViews = (key) =>
  statefulGroups()
    .map((group) => {
      const { value, error } = get(statePath(group, key), 2000);
      if (error) return h('p.notice.bad', `${group.name} could not be read: ${error.detail}`);
      const row = value?.keys[0];
      if (row?.key !== key) return null;
      // A run's page explains its reserved timers and maps better.
      const timers = row.timers.filter((it) => !isInternal(it.name ?? ''));
      const maps = row.maps?.filter((it) => !isInternal(it.name));
      const isEmpty = row.version === null && !timers.length && !maps?.length && !row.asks?.length;
      return isEmpty && !row.history ? null : stateView(group.name, { ...row, timers, maps });
    })
    .filter(Boolean);

/**
 * @param {string} group
 * @param {Api.KeyState} state
 */
function stateView(
  group,
  {
    key,
    version,
    state: json,
    state_base64: base64,
    bytes: size,
    timers,
    maps = [],
    asks = [],
    history,
  },
) {
  /** @param {Api.Timer} timer */
  const row = ({ name, due_at: due, state: timerState }) =>
    h(
      'tr',
      name === null ? h('td', 'expiry, which deletes the key') : h('td.code', printable(name)),
      timerState === 'dead'
        ? h('td.bad', h('a', { href: '#/dead' }, h('u', 'dead letter')), '; needs a redrive')
        : h('td', Date.parse(due) < now() ? 'due; waiting for its handler' : until(due)),
      h('td.soft.wide-only', due),
    );
  return h(
    'section.state',
    { key: `state ${group}` },
    h(
      'div.title',
      h('h2', 'State in ', h('a', { href: `#/services/${group}` }, h('u', group))),
      h('span.soft', version === null ? 'no state' : `version ${version}, ${bytes(size)}`),
    ),
    version === null ? null : h('pre.data', base64 ?? indent(json)),
    timers.length
      ? h(
          'table',
          h('thead', h('tr', h('th', 'Timer'), h('th', 'Fires'), h('th.wide-only', 'Time'))),
          h('tbody', timers.map(row)),
        )
      : null,
    asks.length ? asksView(asks) : null,
    h('code.command', command(withOperands('tidings state get', [group, key]))),
    history ? historyView(group, key, history) : null,
    maps.map((map) => entriesView(group, key, map)),
  );
}

/** @param {Api.Ask[]} asks */
function asksView(asks) {
  /** @param {Api.Ask} ask */
  const row = (ask) =>
    h(
      'tr',
      { key: ask.id },
      h('td.code', h('a', { href: eventLink({ id: ask.caused_by }) }, h('u', ask.request_type))),
      h('td', `${number(ask.answered)} of ${number(ask.requests)}`),
      h('td', list(ask.waits_for)),
      h(
        'td',
        { title: ask.deadline },
        ask.has_ended ? 'passed; answers come late' : until(ask.deadline),
      ),
    );
  return h(
    'table',
    h(
      'thead',
      h(
        'tr',
        h('th', 'Open ask'),
        h('th', 'Answered'),
        h('th', 'Waiting for'),
        h('th', 'Deadline'),
      ),
    ),
    h('tbody', asks.map(row)),
  );
}

/**
 * One page of a map.
 * @param {string} group
 * @param {string} key
 * @param {Api.StateMap} summary
 */
function entriesView(group, key, { name: map, entries: nEntries, bytes: size }) {
  const id = JSON.stringify([group, map]);
  const body = { key, map, from: startOf(id), limit: PAGE_ENTRIES };
  const { value: page, error } = get(`/v1/services/${group}/state/entries`, 2000, body);
  /** @param {Api.Entry} entry */
  const row = ({ name, version, value }) =>
    h(
      'tr',
      { key: name },
      h('td.code', printable(name)),
      h('td.soft.wide-only', version),
      h('td.fill.code.payload', value === undefined ? 'not JSON' : compact(value)),
    );
  return h(
    'div.entries',
    { key: id },
    h(
      'div.title',
      h('h2', `Map ${printable(map)}`),
      h('span.soft', `${count(nEntries, 'entry', 'entries')}, ${bytes(size)}`),
    ),
    error ? h('p.notice.bad', `The entries could not be read: ${error.detail}`) : null,
    h(
      'table',
      h('thead', h('tr', h('th', 'Name'), h('th.wide-only', 'Version'), h('th', 'Value'))),
      h('tbody', page?.entries.map(row)),
    ),
    pagerView(id, page?.more ? `${page.entries.at(-1).name}\0` : null),
    h('code.command', command(withOperands('tidings state entries', [group, key, map]))),
  );
}
