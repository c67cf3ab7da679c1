// The work of a service: which events run, which wait and why, which have failed, and which are done?

import { openCancel, openRedrive } from './dialogs.js';
import { h } from './dom.js';
import { eventName } from './event-names.js';
import {
  clock,
  command,
  count,
  duration,
  eventLink,
  now,
  number,
  offsetOf,
  position,
  printable,
  runTime,
  short,
  sum,
} from './format.js';
import { progressView } from './steps-view.js';
import { canOperate, colour, get, isDown, topicNamed, update } from './store.js';

/** The parts of the work, in the order of the list. */
const PARTS = {
  running: { name: 'Running', states: ['running'], none: 'No running events.' },
  waiting: { name: 'Waiting', states: ['waiting'], none: 'No waiting events.' },
  failed: { name: 'Failed', states: ['retrying', 'dead'], none: 'No failed events.' },
  done: {
    name: 'Finished',
    states: ['done', 'cancelled'],
    none: 'The leader has no record of finished events.',
  },
};
/** A handled event is not called done, because the process that it started may still be open. */
const LABELS = { dead: 'dead letter', done: 'handled' };
/** The overview shows a few events of each unfinished part. Finished events fill it, so that its height stays. */
const OVERVIEW_ROWS = 10;
const OVERVIEW_PART_ROWS = 3;
const PAGE_ROWS = 50;
const ROWS_MAX = 500;

/** @typedef {Api.Work & { group: string }} Item */

/** `part` is null for the overview. */
const view = { part: null, limit: OVERVIEW_ROWS, counts: null };
addEventListener('hashchange', () =>
  Object.assign(view, { part: null, limit: OVERVIEW_ROWS, counts: null }),
);

const show = (part, limit) => () => {
  Object.assign(view, { part, limit });
  update();
};

/** @param {ServiceSummary} service */
export function workView(service) {
  const { part, limit } = view;
  const query = `${part ? `state=${part}&` : ''}limit=${limit}`;
  const responses = service.groups
    .filter((group) => !isDown(group))
    .map(({ name }) => ({ group: name, ...get(`/v1/services/${name}/work?${query}`, 1000) }));
  const loaded = responses.filter((it) => it.value);
  const items = loaded.flatMap(({ group, value }) => value.items.map((it) => ({ ...it, group })));
  const error = responses.find((it) => it.error)?.error;
  // The counts stay while another part is loaded.
  if (loaded.length) {
    /** @param {keyof Api.WorkCounts} name */
    const total = (name) => sum(loaded, ({ value }) => value.counts[name]);
    view.counts = { running: total('running'), waiting: total('waiting'), failed: total('failed') };
  }
  const shown = part ? items : overviewOf(items);
  const none = PARTS[part]?.none ?? 'No running, waiting or recently finished events.';
  return h(
    'section.work',
    { key: 'work' },
    h(
      'div.title',
      h('h2', 'Work'),
      h(
        'div.tabs',
        tab(null, 'All'),
        Object.entries(PARTS).map(([it, { name }]) => tab(it, name)),
      ),
    ),
    service.main.runs
      ? h(
          'p.soft.intro',
          'These are individual events. A run stays open after its start event is handled.',
        )
      : null,
    error ? h('p.notice.bad', `The work could not be read: ${error.detail}`) : null,
    shown.length ? tableView(service, shown) : null,
    shown.length || error
      ? null
      : h('p.soft', loaded.length < responses.length ? 'Loading…' : none),
    part && items.length >= limit ? moreView(service, items.length) : null,
  );
}

/** @param {Item[]} items */
function overviewOf(items) {
  const itemsOf = (part) => items.filter((it) => PARTS[part].states.includes(it.state));
  const parts = ['running', 'waiting', 'failed'].map(itemsOf);
  const done = itemsOf('done');
  const first = [
    ...parts.flatMap((part) => part.slice(0, OVERVIEW_PART_ROWS)),
    ...done.slice(0, 1),
  ];
  const all = [...parts.flat(), ...done];
  const chosen = new Set([...new Set([...first, ...all])].slice(0, OVERVIEW_ROWS));
  return all.filter((item) => chosen.has(item));
}

function tab(part, name) {
  const n = view.counts?.[part];
  return h(
    'button',
    {
      'aria-pressed': String(view.part === part),
      onclick: show(part, part ? PAGE_ROWS : OVERVIEW_ROWS),
    },
    name,
    n === undefined
      ? null
      : h('span', { class: part === 'failed' && n ? 'bad' : '' }, ` ${short(n)}`),
  );
}

/** @param {ServiceSummary} service */
function moreView(service, nShown) {
  const total = view.counts[view.part];
  if (total <= nShown) return null;
  return h(
    'div.actions',
    h('span.soft', total ? `${number(nShown)} of ${number(total)}` : `The newest ${nShown}`),
    view.limit < ROWS_MAX
      ? h('button.button', { onclick: show(view.part, ROWS_MAX) }, 'Show more')
      : h('code', command(`tidings service work ${service.name}`)),
  );
}

/**
 * @param {ServiceSummary} service
 * @param {Item[]} items
 */
function tableView(service, items) {
  return h(
    'table',
    h(
      'thead',
      h(
        'tr',
        h('th.state', 'State'),
        h('th.event', 'Event'),
        h('th', 'Details'),
        h('th.instance', 'Instance'),
        h('th.number.attempts', 'Attempt'),
        h('th.number.took', 'Duration'),
        h('th.action', { 'aria-label': 'Action' }),
      ),
    ),
    h(
      'tbody',
      items.map((item) => row(service, item)),
    ),
  );
}

/**
 * @param {ServiceSummary} service
 * @param {Item} item
 */
function row(service, item) {
  const { state, topic, key, instance, attempt, group } = item;
  const where = position(topic, item);
  // Ids can repeat, and the search for one takes longer.
  const href = topicNamed(topic)?.broker ? eventLink(item) : `#/at/${topic}/${offsetOf(item)}`;
  const time = item.ended_ms ?? item.since_ms;
  const open = (event) => {
    if (!event.target.closest('a, button')) location.hash = href;
  };
  return h(
    'tr',
    // The parts are read one after the other, so an event can be in two of them.
    { key: `${group} ${where} ${state}`, class: colour(topic), onclick: open },
    h(
      'td.state',
      h('span.result', { class: state }, LABELS[state] ?? state),
      time ? h('div.soft.small', timeOf(time)) : null,
    ),
    h(
      'td.event',
      h('div.cut', h('a', { href }, h('i.dot'), h('b', eventName(item)))),
      h('div.soft.code.cut', where, key ? ` · ${printable(key)}` : null),
    ),
    h('td.details', detailsOf(item)),
    h('td.instance.code.cut', instance ?? (service.isEverywhere ? group : null)),
    h('td.number.attempts', attempt ? [h('span.narrow-only', 'attempt '), number(attempt)] : null),
    h('td.number.took', { class: state === 'waiting' ? 'soft' : '' }, durationOf(item)),
    h('td.action', actionOf(service.name, group, item)),
  );
}

const timeOf = (ms) =>
  now() - ms < 86400e3 ? clock(ms) : new Date(ms).toLocaleDateString('en-CA');

/** @param {Api.Work} work */
function durationOf({ duration_us: us, duration_ms: ms }) {
  if (us !== undefined && us < 10e6) return duration(us / 1000);
  return ms === undefined ? null : runTime(ms);
}

/**
 * At most two lines: how far the event has come, and why it does not go on.
 * @param {Api.Work} work
 */
function detailsOf({
  progress,
  step,
  steps,
  recorded_steps: nSteps,
  waits_for: wait,
  error,
  state,
}) {
  const line = (text, tone) => h('div.cut', { class: tone, title: text }, text);
  const recorded = nSteps ? `${count(nSteps, 'step')} recorded` : '';
  const last = steps?.length && state !== 'done' ? `, most recently ${steps.at(-1).name}` : '';
  const failing = state === 'done' ? null : steps?.findLast((it) => it.state === 'retrying');
  const current = step ? `in step ${step}` : failing && `step ${failing.name} failed`;
  const stepText = current ? [current, recorded].filter(Boolean).join(' · ') : recorded + last;
  return [
    progress ? progressView(progress) : null,
    error ? line(error, state === 'dead' ? 'code bad' : 'code warn') : null,
    wait ? line(`waiting for ${wait.text}`, '') : null,
    stepText ? line(printable(stepText), 'soft') : null,
  ]
    .filter(Boolean)
    .slice(0, 2);
}

/**
 * The button for an event in a state of the work or of a delivery history, if the role allows its command.
 * @param {string} service
 * @param {string} group
 * @param {Api.EventRef & Pick<Api.Work, 'key' | 'state'>} item
 */
export function actionOf(service, group, { topic, partition, offset, key, state }) {
  if (!canOperate(service)) return null;
  const event = { topic, partition, offset };
  if (state === 'dead')
    return h(
      'button.button',
      { onclick: () => openRedrive(group, { events: [event] }) },
      'Redrive…',
    );
  const isOpen = ['running', 'waiting', 'pending', 'retrying', 'paused', 'redriven'].includes(
    state,
  );
  return isOpen && !topicNamed(topic)?.broker
    ? h('button.button', { onclick: () => openCancel(group, event, key) }, 'Cancel…')
    : null;
}
