// The history of a key, and its state as of a change.

import { closeDialog, openDialog } from './dialogs.js';
import { h } from './dom.js';
import { command, count, dateTime, number, withOperands } from './format.js';
import { compact, indent } from './json.js';
import { pagerView, startOf } from './pager.js';
import { get, request, update } from './store.js';

const PAGE_CHANGES = 20;

/**
 * One page of changes, newest first.
 * @param {string} group
 * @param {string} key
 * @param {Api.KeyHistory} history
 */
export function historyView(group, key, history) {
  const id = `history ${group}`;
  const before = startOf(id) ? `&before=${startOf(id)}` : '';
  const query = `key=${encodeURIComponent(key)}&reverse=true&limit=${PAGE_CHANGES}${before}`;
  const { value, error } = get(`/v1/services/${group}/state/history?${query}`, 2000);
  const page = error ? undefined : value;
  // The first page can be newer than the key's row.
  const { first, last } = (before ? null : page?.history) ?? history;
  return h(
    'div.entries.history',
    { key: id },
    h(
      'div.title',
      h('h2', 'History'),
      h('span.soft', `${count(last - first + 1, 'change')}, newest first`),
    ),
    error
      ? h('p.notice.bad', `The history could not be read: ${error.detail}`)
      : changesView(group, key, page),
    first > 1 ? h('p.soft', `Changes before number ${number(first)} were trimmed.`) : null,
    pagerView(id, page?.more ? page.changes.at(-1)?.number : null, ['Newer', 'Older']),
    h('code.command', command(withOperands('tidings state history', [group, key]))),
  );
}

/**
 * @param {string} group
 * @param {string} key
 * @param {Api.ChangePage | undefined} page
 */
function changesView(group, key, page) {
  if (!page) return h('p.soft', 'Loading…');
  if (!page.changes.length) return h('p.soft', 'These changes are no longer in the history.');
  /** @param {Api.Change} change */
  const row = (change) =>
    h(
      'tr',
      { key: change.position, onclick: () => openChange(group, key, change) },
      // The click of this button reaches the row.
      h(
        'td',
        h('button.button', { title: 'Show the state as of this change' }, number(change.number)),
      ),
      h('td.soft', { title: change.time }, dateTime(change.time)),
      h('td.fill.code.payload', change.value === undefined ? 'not JSON' : compact(change.value)),
    );
  return h(
    'table',
    h('thead', h('tr', h('th', 'Number'), h('th', 'Time'), h('th', 'Value'))),
    h('tbody', page.changes.map(row)),
  );
}

/**
 * The state is never cached, because numbers begin at 1 again after the key is deleted.
 * @param {string} group
 * @param {string} key
 * @param {Api.Change} change
 */
async function openChange(group, key, change) {
  /** @type {OrProblem<Api.PastState> | null} */
  let past = null;
  openDialog(() =>
    h(
      'div.change',
      valueView(`Change ${number(change.number)}`, change, `${dateTime(change.time)}, `),
      pastStateView(past),
      h(
        'code.command',
        command(withOperands('tidings state history', [group, key], ` --at ${change.number}`)),
      ),
      h('div.actions', h('button.button.primary', { onclick: closeDialog }, 'Close')),
    ),
  );
  past = await request(
    'GET',
    `/v1/services/${group}/state/history/${change.number}?key=${encodeURIComponent(key)}`,
  ).catch((problem) => ({ problem }));
  update();
}

/** @param {OrProblem<Api.PastState> | null} past */
function pastStateView(past) {
  if (!past) return h('p.soft', 'Loading the state…');
  if (past.problem) return h('p.notice.bad', `The state could not be read: ${past.problem.detail}`);
  if (!past.state) return h('p', 'The key had no state as of this change.');
  return valueView('State as of this change', past.state);
}

/**
 * @param {string} title
 * @param {Api.StateValue} stored
 */
const valueView = (title, { version, value }, remark = '') => [
  h('div.title', h('h2', title), h('span.soft', `${remark}version ${version}`)),
  value === undefined ? h('p.soft', 'not JSON') : h('pre.data', indent(value)),
];
