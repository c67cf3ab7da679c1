// All cells: their partitions, their backlogs at the broker, their moves and their problems.

import { h } from './dom.js';
import { age, bytes, count, number } from './format.js';
import { prose, toneOf } from './problems.js';
import { get } from './store.js';

/** The age from which a backlog is a problem of its cell. */
const OLD_MS = 60e3;

/** Numbers in ascending order as ranges, such as `3, 5–8`. */
function ranges(numbers) {
  /** @type {number[][]} */
  const runs = [];
  for (const next of numbers)
    if (runs.at(-1)?.at(-1) === next - 1) runs.at(-1).push(next);
    else runs.push([next]);
  return runs.map((run) => (run.length > 1 ? `${run[0]}–${run.at(-1)}` : run[0])).join(', ');
}

export function cellsView() {
  const { value: list, error } = get('/v1/cells', 3000);
  const failure = error?.detail ?? list?.error;
  return h(
    'section.cells',
    { key: 'cells' },
    h(
      'div.title',
      h('h2', 'Cells'),
      list ? h('span.soft', count(list.n_partitions, 'partition')) : null,
    ),
    failure ? h('p.bad', prose(failure)) : null,
    list?.unowned.length
      ? h(
          'p.bad',
          `No reachable cell owns partitions ${ranges(list.unowned)}. Their events are waiting.`,
        )
      : null,
    list
      ? h(
          'table',
          h(
            'thead',
            h(
              'tr',
              h('th', 'Cell'),
              h('th', 'State'),
              h('th.wide-only', 'Nodes'),
              h('th', 'Partitions'),
              h('th.wide-only', { title: 'Events that its services have yet to handle' }, 'Lag'),
              h('th', { title: 'Events that the broker has not confirmed' }, 'Unsent'),
              h('th', { title: 'Messages waiting for this cell at the broker' }, 'Unread'),
              h('th.fill', 'Moves and problems'),
            ),
          ),
          h(
            'tbody',
            list.cells.map((status) => row(status, list.asked)),
          ),
        )
      : null,
  );
}

/** @param {Api.CellStatus} status */
function row({ number: own, cell, error, nodes, nodes_up: up, lag, problems }, asked) {
  const name = h('td', h('b', `${own}`), own === asked ? h('span.soft', ' this') : null);
  if (!cell)
    return h(
      'tr',
      { key: own },
      name,
      h('td.bad', 'not responding'),
      h('td.soft', { colspan: 6 }, h('div.cut', { title: error }, prose(error ?? ''))),
    );
  return h(
    'tr',
    { key: own },
    name,
    h('td', { class: cell.state === 'running' ? 'soft' : 'warn' }, cell.state),
    h('td.wide-only', { class: up < nodes ? 'warn' : '' }, `${up} of ${nodes}`),
    h('td', ranges(cell.partitions) || 'none'),
    h('td.wide-only', number(lag)),
    backlogView(cell.unsent, cell.unsent_age_ms),
    backlogView(cell.unread, cell.unread_age_ms),
    h(
      'td',
      cell.moves.map((move) => h('div.cut', moveText(move, own))),
      problems.map((problem) =>
        h('div.cut', { class: toneOf(problem), title: problem.detail }, problem.title),
      ),
    ),
  );
}

function backlogView(size, ageMs) {
  return h(
    'td',
    { class: ageMs > OLD_MS ? 'bad' : '' },
    size === null ? 'unknown' : number(size),
    ageMs >= 1000 ? ` for ${age(ageMs)}` : null,
  );
}

/** @param {Api.Move} move */
function moveText({ from, to, partitions, phase, copied_bytes: copied }, own) {
  const way = from === own ? `to cell ${to}` : `from cell ${from}`;
  const progress = copied ? `, ${bytes(copied)} copied` : '';
  return `${ranges(partitions)} ${way}: ${phase.replace('_', ' ')}${progress}`;
}
