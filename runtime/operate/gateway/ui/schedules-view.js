// Cron schedules: when each one ticks next, and when it ticked last.

import { openRunSchedule } from './dialogs.js';
import { h } from './dom.js';
import { age } from './format.js';
import { get, state } from './store.js';

const ROWS_MAX = 200;
const DELAYS = { waiting: 'waiting on the previous tick', late: 'overdue' };

/**
 * A table of the selected schedules, the next one first, or nothing if there are none.
 * @param {(schedule: Api.Schedule) => boolean} isSelected
 */
export function schedulesView(isSelected = () => true) {
  const schedules = (get('/v1/schedules', 3000).value ?? [])
    .filter(isSelected)
    .toSorted((a, b) => Date.parse(a.next_at) - Date.parse(b.next_at));
  if (!schedules.length) return null;
  return h(
    'section.schedules',
    { key: 'schedules' },
    h('h2', 'Schedules'),
    h(
      'table',
      h(
        'thead',
        h(
          'tr',
          h('th', 'Schedule'),
          h('th.wide-only', 'When'),
          h('th', 'Next tick'),
          h('th', 'Last tick'),
          h('th.wide-only', { 'aria-label': 'Actions' }),
        ),
      ),
      h('tbody', schedules.slice(0, ROWS_MAX).map(row)),
    ),
    schedules.length > ROWS_MAX
      ? h('p.soft', h('code', 'tidings schedule ls'), ' lists all schedules.')
      : null,
  );
}

/** @param {Api.Schedule} schedule */
function row(schedule) {
  const {
    name,
    service: group,
    topic,
    cron,
    description,
    zone,
    next_at: next,
    last_tick: last,
  } = schedule;
  const delay = DELAYS[schedule.state];
  return h(
    'tr',
    { key: name },
    h(
      'td',
      h('a', { href: group ? `#/services/${group}` : `#/topics/${topic}` }, h('b', name)),
      h('div.soft', zone),
    ),
    h('td.wide-only', h('span.code', cron), h('div.soft', description)),
    h(
      'td',
      delay ? h('span.warn', delay) : `in ${age(Date.parse(next) - state.tick.time_ms)}`,
      localTime(next),
    ),
    h('td', last ? lastTickView(last) : h('span.soft', 'none yet')),
    h(
      'td.number.wide-only',
      h('button.button', { onclick: () => openRunSchedule(name) }, 'Run now'),
    ),
  );
}

/** @param {Api.Tick} tick */
const lastTickView = ({ due_at: due, topic, offset, is_pending: isPending }) => [
  h('a', { href: `#/at/${topic}/${offset}` }, `${age(state.tick.time_ms - Date.parse(due))} ago`),
  isPending ? h('span.soft', ', pending') : null,
  localTime(due),
];

/** The node sends each time in the zone of its schedule. */
const localTime = (time) => h('div.soft', { title: time }, time.slice(0, 16).replace('T', ' '));
