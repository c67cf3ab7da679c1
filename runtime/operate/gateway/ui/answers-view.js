// The answers for which an event stands. Its payload only names the ask; the node keeps the rest until the event is handled.

import { h } from './dom.js';
import { command, keyLink, printable } from './format.js';
import { compact, indent } from './json.js';
import { pagerView, startOf } from './pager.js';
import { get } from './store.js';

const TIMER_TOPICS = 'tidings.timers.';
const PAGE_ITEMS = 25;
const TONES = {
  dead_letter: 'bad',
  failed: 'bad',
  expired: 'warn',
  timeout: 'warn',
  unavailable: 'warn',
};

/**
 * @param {string} topic
 * @param {Api.Event} event
 */
export const hasAnswers = (topic, event) =>
  topic.startsWith(TIMER_TOPICS) && event.type.startsWith('tidings.answers.');

/**
 * Null unless the event stands for answers, and the role shows its payload.
 * @param {string} topic
 * @param {Api.Event} event
 */
export function answersView(topic, event) {
  /** @type {{ ask?: number, late?: { start: number, end: number } }} */
  const { ask, late } = (hasAnswers(topic, event) && JSON.parse(String(event.data))) || {};
  if (ask === undefined) return null;
  const group = topic.slice(TIMER_TOPICS.length);
  const from = startOf(event.id) ?? 0;
  const range = late ? `&late_from=${late.start}&late_to=${late.end}` : '';
  const { value, error } = get(
    `/v1/services/${group}/asks/${ask}/answers?from=${from}${range}`,
    15e3,
  );
  const section = (...parts) =>
    h('section.answers', { key: 'answers' }, h('h2', late ? 'Late answers' : 'Answers'), parts);
  if (error?.status === 404)
    return section(h('p.soft', 'The answers are kept only until their event is handled.'));
  if (!value) return section(h('p.soft', error?.detail ?? 'Loading…'));
  const flag = late ? ` --late ${late.start}..${late.end}` : '';
  return section(
    value.context === undefined
      ? null
      : [h('p.soft', 'Context'), h('pre.data', indent(value.context))],
    h(
      'table',
      h('thead', h('tr', h('th', 'Asked'), h('th', 'Key'), h('th', 'Outcome'), h('th', 'Answer'))),
      h('tbody', value.items.slice(0, PAGE_ITEMS).map(row)),
    ),
    pagerView(event.id, value.items.length > PAGE_ITEMS ? from + PAGE_ITEMS : value.next),
    h('code.command', command(`tidings state answers ${group} ${ask}${flag}`)),
  );
}

/** @param {Api.Answer} answer */
const row = ({ index, service: group, type, key, data, outcome, reply, error }) =>
  h(
    'tr',
    { key: index, title: data && `${type} ${compact(data)}` },
    h('td', group ?? '–'),
    h('td.code', key ? h('a', { href: keyLink(key) }, h('u', printable(key))) : '–'),
    h('td', { class: TONES[outcome] }, outcome.replaceAll('_', ' ')),
    h('td.fill.code.payload', reply === undefined ? error : compact(reply)),
  );
