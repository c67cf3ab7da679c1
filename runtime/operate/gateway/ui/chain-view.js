// The chain of an event: the events and timers that have led to it, and all that they have led to.
//
// The longest story runs straight down, and side effects branch off. So a saga of twenty steps still fits a phone.

import { h } from './dom.js';
import { eventName, timerName } from './event-names.js';
import { clock, count, duration, eventLink, until } from './format.js';
import {
  byAttention,
  durationOrResult,
  isFinal,
  isPassive,
  merge,
  passiveText,
  resultOf,
  resultView,
} from './results.js';
import { colour, get, isInternal, state, topicNamed } from './store.js';

/** For so many milliseconds after an event, its consequences are expected at any moment. */
const RECENT_MS = 10e3;

/** @typedef {{ view: object, isTimer: boolean, next: Tree[], length: number }} Tree */

/**
 * The chain of a delivery history, as { value, error }. The node searches its log for it, so it is asked seldom.
 * @param {Api.DeliveryHistory} history
 */
export function chainOf({ topic, event }) {
  const query = topicNamed(topic)?.broker
    ? `id=${encodeURIComponent(event.id)}`
    : `topic=${topic}&offset=${event.offset}`;
  const path = /** @type {const} */ (`/v1/chain?${query}`);
  const { value } = get(path);
  /** @param {Api.ChainEvent} step */
  const canGrow = (step) =>
    step.pending_timers ||
    step.request?.ticket_expires_at ||
    step.services.some((group) => group.state !== 'settled') ||
    state.tick.time_ms - Date.parse(step.stored_at) < RECENT_MS;
  if (value && !value.events.some(canGrow)) {
    const hasOpenRun = value.events.some((step) => !step.services.every(isFinal));
    return get(path, hasOpenRun ? 15e3 : 60e3);
  }
  return get(path, value?.gaps.length ? 15e3 : 2000);
}

/** @param {Partial<Api.ChainEvent>} event */
export function stepName(event) {
  const { answers } = event;
  if (!answers || isInternal(answers.request_type)) return eventName(event);
  return `${answers.late ? count(answers.late, 'late answer') : 'answers'} to ${answers.request_type}`;
}

/**
 * A position needs no search, but a topic at a broker has no offsets here.
 * @param {Api.ChainEvent} step
 */
export const stepLink = (step) =>
  topicNamed(step.topic)?.broker ? eventLink(step) : `#/at/${step.topic}/${step.offset}`;

/**
 * Draws the result of `chainOf`, and marks its step `current`.
 * @param {Fetched<Api.Chain>} response
 */
export function chainView({ value: chain, error }, current) {
  const section = (...parts) => h('section.chain', h('h2', 'Chain of events'), parts);
  if (!chain) return section(h('p.soft', error?.detail ?? 'Searching…'));
  const { events, gaps } = chain;
  /** @param {Api.ChainEvent} step */
  const goesOn = (step) => step.pending_timers || step.request?.ticket_expires_at;
  if (events.length === 1 && !goesOn(events[0]) && !gaps.length)
    return section(h('p.soft', 'This event has no upstream or downstream events.'));
  const roots = events.filter((step) => !step.cause);
  return section(
    roots.map((root) => h('ol', storyOf(treeOf(root, events, current)))),
    gaps.map((gap) => h('p.soft', `The chain may be incomplete: ${gap}.`)),
  );
}

/**
 * A step with all that follows from it. Its `next` steps are ordered by the length of their stories.
 * @param {Api.ChainEvent} step
 * @param {Api.ChainEvent[]} events
 * @returns {Tree}
 */
function treeOf(step, events, current) {
  const consequences = events.filter((other) => events[other.cause?.index] === step);
  const pending = (timer) => ({ view: pendingView(timer), isTimer: true, next: [], length: 1 });
  const next = [
    ...consequences.map((other) => treeOf(other, events, current)),
    ...(step.pending_timers ?? []).map(pending),
  ].toSorted((a, b) => a.length - b.length);
  const length = 1 + (next.at(-1)?.length ?? 0);
  return { view: stepView(step, step === current), isTimer: Boolean(step.timer), next, length };
}

/**
 * The items of one list: a step with its branches, and then the rest of its longest story.
 * @param {Tree} tree
 */
function storyOf({ view, next }) {
  const [branches, longest] = [next.slice(0, -1), next.at(-1)];
  const item = h(
    'li',
    { class: longest?.isTimer ? 'waits' : '' },
    view,
    branches.map((branch) => h('ol', storyOf(branch))),
  );
  return [item, ...(longest ? storyOf(longest) : [])];
}

/** @param {Api.ChainEvent} step */
function stepView(step, isCurrent) {
  const { cause, services: groups } = step;
  const passive = groups.filter(isPassive);
  const active = merge(groups.filter((group) => !isPassive(group))).toSorted(byAttention);
  return h(
    'div.step',
    { class: colour(step.topic), 'aria-current': isCurrent ? 'step' : null },
    h('i', { class: step.timer ? 'timer' : '' }),
    h('header', h('a', { href: stepLink(step) }, stepName(step)), h('span.soft', originOf(step))),
    h(
      'time.soft',
      { title: step.stored_at },
      cause ? `+${delay(cause.after_ms)}` : clock(step.stored_at),
    ),
    h(
      'div.handlers',
      active.map((group) => resultView(group, [h('b', group.name), ` ${durationOrResult(group)}`])),
      passive.length
        ? h(
            'span.soft',
            { title: passiveText(passive) },
            active.length ? `${passiveWords(passive)} by ${passive.length}` : passiveText(passive),
          )
        : null,
      step.request?.ticket_expires_at
        ? h('span.soft', `its ticket is open and expires ${until(step.request.ticket_expires_at)}`)
        : null,
      groups.length ? null : h('span.soft', 'no subscribers'),
    ),
  );
}

/** @param {Api.ServiceResult[]} groups */
const passiveWords = (groups) =>
  [...new Set(groups.toSorted(byAttention).map((it) => resultOf(it).text))].join(' or ');

/** The log knows only whole milliseconds. */
const delay = (ms) => (ms < 10 ? `${ms} ms` : duration(ms));

/** @param {Api.ChainEvent} event */
function originOf({ timer, answers, request, topic, cause, published_by: client }) {
  if (timer) return cause ? `set by ${cause.service}` : '';
  if (answers) return count(answers.requests, 'request') + (answers.timed_out ? ', timed out' : '');
  const publisher = client ?? cause?.service;
  if (request) return `${publisher ?? 'a caller'} asks ${request.service}, in ${topic}`;
  return publisher ? `from ${publisher}, in ${topic}` : `in ${topic}`;
}

/** @param {Api.PendingTimer} timer */
const pendingView = ({ service: group, name, due_at: due }) =>
  h(
    'div.step.internal',
    h('i.timer'),
    h('header', h('span', timerName(name)), h('span.soft', `set by ${group}, not fired yet`)),
    h('time.soft', { title: due }, until(due)),
  );
