// What a group did with an event, in the same words on all pages.

import { duration } from './format.js';

/** All results, from the one that needs most attention to the one that needs least. */
const RESULTS = {
  dead: { text: 'dead letter', tone: 'bad' },
  paused: { text: 'paused', tone: 'warn' },
  retrying: { text: 'retrying', tone: 'warn' },
  pending: { text: 'pending' },
  redriven: { text: 'redriven' },
  not_subscribed: { text: 'not subscribed' },
  unknown: {
    text: 'settled',
    help: 'It is not known whether a handler finished the event: no successful attempt is remembered.',
  },
  skipped: { text: 'skipped', help: 'The handler ran and chose to skip the event.' },
  ignored: { text: 'ignored', help: 'The service had no handler for this type.' },
  probably_ignored: {
    text: 'probably ignored',
    help: 'No attempt is remembered, and the service has no handler for this type now.',
  },
  handled: { text: 'handled' },
};

/** The result of an entry in the `groups` of a delivery history, as { name, text, tone, help }. */
export function resultOf(group) {
  const name = group.settled_as ?? group.state;
  return { name, text: name, ...RESULTS[name] };
}

/** Sorts the groups that need most attention first. */
export function byAttention(a, b) {
  const rank = (group) => Object.keys(RESULTS).indexOf(resultOf(group).name);
  return rank(a) - rank(b);
}

/** The run time of the handler that finished the event, or else the result in words. */
export function durationOrResult(group) {
  const done = group.attempt_history.findLast((attempt) => attempt.outcome === 'done');
  return done && group.settled_as === 'handled'
    ? duration(done.duration_us / 1000)
    : resultOf(group).text;
}
