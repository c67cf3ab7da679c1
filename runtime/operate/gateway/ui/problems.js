// Shows the problems that the node reports. A kind that is unknown here is shown like all others.

import { isInbound } from './bridge-view.js';
import { resume, retryAll } from './dialogs.js';
import { h } from './dom.js';
import { clock, command, isAtLeast, since } from './format.js';
import { services, workflowServices } from './store.js';

/** @param {Api.OperationalProblem} problem */
export const toneOf = (problem) =>
  isAtLeast(problem, 'error') ? 'bad' : isAtLeast(problem, 'warning') ? 'warn' : '';

/**
 * The page with the details. The page of the cluster takes all problems that have no other.
 * @param {Api.OperationalProblem} problem
 */
export function linkOf({ kind, base_service: service }) {
  if (kind === 'dead_letters') return '#/dead';
  if (kind === 'failed_runs') return `#/runs/${service}/failed`;
  if (kind === 'diverged_runs') return `#/runs/${service}/paused`;
  return services().some(({ name }) => name === service) ? `#/services/${service}` : '#/cluster';
}

/**
 * The button that helps, if a button can.
 * @param {Api.OperationalProblem} problem
 */
export function remedy({ kind, service: group }) {
  if (kind === 'failing' && !isInbound(services().find(({ name }) => name === group)))
    return h('button.button', { onclick: () => retryAll(group) }, 'Retry all now');
  if (kind === 'paused_keys' && workflowServices().some(({ name }) => name === group))
    return h('a.button', { href: `#/runs/${group}/stuck` }, 'Show stuck runs');
  return kind === 'paused' ? h('button.button', { onclick: () => resume(group) }, 'Resume') : null;
}

/**
 * A text of the node, which puts commands and settings between backticks.
 * @param {string} text
 */
export const prose = (text) =>
  text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? h('code', part) : part));

/**
 * Everything that the node says about a problem, and a further remark if there is one.
 * @param {Api.OperationalProblem} problem
 * @param {string} tone
 */
export function problemView(problem, tone = toneOf(problem), remark = null) {
  const start = problem.since
    ? ` Since ${clock(problem.since)}, for ${since(problem.since)}.`
    : null;
  return h(
    'div.notice',
    { class: tone },
    h('h2', `${problem.title}.`, h('span.soft', start)),
    problem.error ? h('p.code', problem.error) : null,
    h('p', prose(problem.detail)),
    remark ? h('p.soft', prose(remark)) : null,
    h('div.actions', remedy(problem), problem.command ? h('code', command(problem.command)) : null),
  );
}
