// Readable names for the events and timers that tidings creates itself.

import { printable } from './format.js';

const TIMER_TYPES = ['tidings.timer.v1', 'tidings.workflow.timer.v1'];
const WORKFLOW_ANSWERS_TYPE = 'tidings.answers.tidings.workflow.v1';
const WORKFLOW_TIMERS = new Map([
  ['tidings.wake', 'workflow wake-up'],
  ['tidings.signals', 'early signal expiry'],
  ['tidings.expiry', 'workflow cleanup'],
  ['tidings.cancel', 'workflow cancellation'],
  ['tidings.terminate', 'forced workflow cancellation'],
]);

/** What a reserved timer does, or undefined for a handler's own timer. */
export const timerPurpose = (name) => WORKFLOW_TIMERS.get(name.split(':')[0]);

export const timerName = (name) => timerPurpose(name) ?? `timer ${printable(name)}`;

/**
 * An event's type, or a better name for a fired timer or a workflow's answers.
 * @param {{ type?: string, timer?: string, data?: unknown }} event
 */
export function eventName({ type, timer, data }) {
  if (type === WORKFLOW_ANSWERS_TYPE) return 'answers to a workflow';
  /** @type {{ name?: unknown }} */
  const fired = data && TIMER_TYPES.includes(type) ? JSON.parse(String(data)) : null;
  const name = timer ?? fired?.name;
  return typeof name === 'string' ? timerName(name) : type;
}
