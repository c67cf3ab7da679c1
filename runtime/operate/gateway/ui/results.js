// What a group did with an event, in the same words on all pages.

import { h } from './dom.js';
import { duration, list } from './format.js';

/**
 * All results, from the one that needs most attention to the one that needs least.
 * @type {Record<string, { text: string, tone?: string, help?: string, preposition?: string, isPassive?: boolean }>}
 */
const RESULTS = {
  dead: { text: 'dead letter', tone: 'bad' },
  failed: { text: 'failed', tone: 'bad' },
  paused: { text: 'paused', tone: 'warn' },
  retrying: { text: 'retrying', tone: 'warn' },
  running: { text: 'running' },
  cancelling: { text: 'cancelling' },
  waiting: { text: 'waiting' },
  queued: { text: 'queued' },
  pending: { text: 'pending' },
  redriven: { text: 'redriven' },
  dead_lettered: { text: 'dead-lettered', help: 'The dead letter has since been removed.' },
  cancelled: { text: 'cancelled' },
  not_subscribed: { text: 'not subscribed' },
  unknown: { text: 'outcome unknown', help: 'The service no longer remembers this outcome.' },
  never_delivered: {
    text: 'never delivered',
    preposition: 'to',
    help: 'The service started after this event, or a seek moved past it.',
  },
  skipped: {
    text: 'skipped',
    isPassive: true,
    help: 'The handler skipped the event, or a seek skipped it after it failed.',
  },
  ignored: { text: 'ignored', isPassive: true, help: 'The service had no handler for this type.' },
  other_cell: {
    text: 'left to another cell',
    isPassive: true,
    help: 'Its key belongs to another cell, which knows its outcome.',
  },
  completed: { text: 'completed' },
  handled: { text: 'handled', preposition: 'by' },
};

/**
 * The result of an entry in the `services` of a delivery history, as { name, text, tone, help, isPassive }. A passive group did nothing.
 * @param {Api.ServiceResult} group
 */
export function resultOf(group) {
  // A start event is handled at its run's first wait, so the run's status says more.
  const run = group.state === 'settled' && group.run_status;
  if (run) return { name: run, ...RESULTS[run], text: `run ${run}` };
  const name = group.settled_as ?? group.state;
  return { name, text: name, ...RESULTS[name] };
}

/** @param {Api.RunStatus} status */
export const isFinished = (status) => ['completed', 'failed', 'cancelled'].includes(status);

/**
 * Whether the event is settled, and any run that it started has finished.
 * @param {Api.ServiceResult} group
 */
export const isFinal = ({ state, run_status: run }) =>
  state === 'settled' && (!run || isFinished(run));

/** The word between a result and its service: "handled by mail", but "running in mail". */
export const prepositionOf = (group) =>
  resultOf(group).preposition ?? (isPassive(group) ? 'by' : 'in');

/** Sorts the groups that need most attention first. */
export function byAttention(a, b) {
  const rank = (group) => Object.keys(RESULTS).indexOf(resultOf(group).name);
  return rank(a) - rank(b);
}

/**
 * The run time of the handler that finished the event, or else the result in words.
 * @param {Api.ServiceDelivery} group
 */
export function durationOrResult(group) {
  const done = group.attempt_history.findLast((attempt) => attempt.outcome === 'done');
  return done && resultOf(group).name === 'handled'
    ? duration(done.duration_us / 1000)
    : resultOf(group).text;
}

/**
 * The result of a group as a sign and a text.
 * @param {unknown} text
 */
export function resultView(group, text = durationOrResult(group)) {
  const { name, help } = resultOf(group);
  return h('span.result', { class: name, title: help }, text);
}

/**
 * The results of one event in a line. A narrow page has room only for the first result, without its services.
 * @param {Api.ServiceResult[]} groups
 */
export function resultsLine(groups) {
  const named = groups.every(isPassive) ? groups : groups.filter((group) => !isPassive(group));
  const byResult = Map.groupBy(named.toSorted(byAttention), (group) => resultOf(group).text);
  return [...byResult].map(([text, alike], index) => {
    const who = ` ${prepositionOf(alike[0])} ${list(new Set(alike.map((it) => it.base_service)))}`;
    return h(
      'span',
      { class: index ? 'wide-only' : '' },
      resultView(alike[0], [text, h('span.wide-only', who)]),
    );
  });
}

export const isPassive = (group) => Boolean(resultOf(group).isPassive);

/**
 * For example "skipped by payment; ignored by basket and catalog".
 * @param {Api.ServiceResult[]} groups
 */
export function passiveText(groups) {
  const byResult = Map.groupBy(groups.toSorted(byAttention), (group) => resultOf(group).text);
  /** @param {Api.ServiceResult[]} alike */
  const names = (alike) => list(new Set(alike.map((group) => group.base_service)));
  return [...byResult].map(([text, alike]) => `${text} by ${names(alike)}`).join('; ');
}

/**
 * Merges the groups of a broadcast service that settled the event alike. Each entry gets a `name`, and the number `n` of its groups.
 * @param {Api.ServiceDelivery[]} groups
 */
export function merge(groups) {
  /** @param {Api.ServiceDelivery} group */
  const nameOf = (group) => (group.state === 'settled' ? group.base_service : group.service);
  const merged = Map.groupBy(groups, (group) => `${nameOf(group)} ${resultOf(group).name}`);
  return [...merged.values()].map((alike) => ({
    ...alike[0],
    name: nameOf(alike[0]),
    n: alike.length,
    attempt_history: alike.flatMap((group) => group.attempt_history),
  }));
}
