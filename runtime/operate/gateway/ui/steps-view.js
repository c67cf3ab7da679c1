// How far a job has come: its progress, its steps on a time line, and the stack trace of its failure.

import { h } from './dom.js';
import { bytes, clock, count, number, printable, runTime } from './format.js';
import { compact, indent } from './json.js';
import { update } from './store.js';
import { axisView, timeScale } from './time-scale.js';

const STEPS_SHOWN = 30;

/** The text colour for each state of a step. */
const TONES = { retrying: 'warn', interrupted: 'warn', failed: 'bad' };

/** @typedef {Partial<Omit<Api.Step, 'state'>> & { state?: Api.Step['state'] | 'interrupted' }} Step */

let showsAllSteps = false;
addEventListener('hashchange', () => {
  showsAllSteps = false;
});

const amount = (n) => Number(n).toLocaleString('en-US', { maximumFractionDigits: 2 });

/**
 * What a running handler reports. It has a bar only if the total is known.
 * @param {Api.Progress} progress
 */
export function progressView({ done, total, message }) {
  const hasBar = done !== undefined && total > 0;
  const percent = hasBar ? Math.max(0, Math.min(100, (done / total) * 100)) : 0;
  const bar = {
    role: 'progressbar',
    'aria-label': 'Progress',
    'aria-valuenow': Math.floor(percent),
  };
  return h(
    'div.progress',
    hasBar ? h('span.meter', bar, h('i', { style: { width: `${percent}%` } })) : null,
    done === undefined ? null : h('span', amount(done), hasBar ? ` of ${amount(total)}` : null),
    message ? h('span.soft.cut', { title: message }, printable(message)) : null,
  );
}

/** @param {string} trace */
export const stackView = (trace) =>
  trace
    ? h(
        'details.stack',
        { key: 'stack', open: true },
        h('summary', 'Stack trace of the last attempt'),
        h(
          'pre',
          { tabindex: 0 },
          trace.split(/(?<=\n)/).map((line) => h('span', line)),
        ),
      )
    : null;

/**
 * The end of a long timeline, and a button that reveals the rest.
 * @template T
 * @param {T[]} all
 */
export function latestRows(all, noun) {
  const shown = showsAllSteps ? all : all.slice(-STEPS_SHOWN);
  const onclick = () => {
    showsAllSteps = true;
    update();
  };
  const nHidden = all.length - shown.length;
  const moreButton = nHidden
    ? h('button.button', { key: 'more', onclick }, `Show ${count(nHidden, noun)}`)
    : null;
  return { shown, moreButton };
}

/** The start and end of each step, for a time scale. */
export const stepPeriods = (delivery) =>
  currentSteps(delivery).map((step) => [step.started_ms, endOf(step)]);

/**
 * The recorded and running steps of a delivery or a dead letter.
 * @param {Partial<Api.ServiceDelivery>} delivery
 * @param {import('./time-scale.js').Scale} [sharedScale] a scale whose axis the caller draws
 */
export function stepsView(delivery, sharedScale) {
  const all = currentSteps(delivery).sort((a, b) => a.started_ms - b.started_ms);
  if (!all.length) return null;
  const { shown, moreButton } = latestRows(all, 'earlier step');
  const scale = sharedScale ?? timeScale(stepPeriods(delivery));
  return h(
    'div.timeline',
    { key: 'steps' },
    sharedScale ? null : [h('b', count(all.length, 'step')), axisView(scale, clock(scale.start))],
    moreButton,
    shown.map((step, index) => [
      index ? pauseView(shown[index - 1], step, scale) : null,
      stepRow(step, scale),
    ]),
  );
}

/**
 * Combines the records with what the handler is doing now.
 * @param {Partial<Api.ServiceDelivery>} delivery
 * @returns {Step[]}
 */
function currentSteps(delivery) {
  const { steps = [], step: name, since_ms: sinceMs } = delivery;
  const isLive = delivery.state === 'running';
  /** @type {(step: Partial<Step>, startedMs: number) => Step} */
  const running = (step, startedMs) => ({
    ...step,
    state: 'running',
    started_ms: startedMs,
    duration_ms: Math.max(0, sinceMs + delivery.duration_ms - startedMs),
  });
  // If a client does not report the start, the bar covers the time since the last record.
  const startedMs = delivery.step_started_ms ?? Math.max(sinceMs, ...steps.map(endOf));
  /** @type {Step[]} */
  const all = steps.map((step) => {
    if (step.state !== 'running' && step.state !== 'retrying') return step;
    if (step.name === name) return running(step, startedMs);
    if (step.state === 'retrying')
      // Nothing retries the steps of a dead letter, a paused key or a settled event.
      return isLive || delivery.next_attempt_at ? step : { ...step, state: 'failed' };
    if (isLive && step.attempt === delivery.attempt) return running(step, step.started_ms);
    return { ...step, state: 'interrupted', outcome_unknown: true };
  });
  if (name && !steps.some((step) => step.name === name)) all.push(running({ name }, startedMs));
  return all;
}

/** @param {Step} step */
const endOf = (step) => step.started_ms + step.duration_ms;

/**
 * Names the time between two steps if the scale has collapsed it.
 * @param {Step} previous
 * @param {Step} step
 * @param {import('./time-scale.js').Scale} scale
 */
function pauseView(previous, { name, started_ms: startedMs }, { gaps }) {
  if (!gaps.some(({ from }) => from >= endOf(previous) && from < startedMs)) return null;
  return h('p.pause', { key: `pause ${name}` }, `${runTime(startedMs - endOf(previous))} later`);
}

/**
 * @param {Step} step
 * @param {import('./time-scale.js').Scale} scale
 */
function stepRow(step, scale) {
  const { name, result, error, state, duration_ms: ms } = step;
  const tone = TONES[state] ?? 'soft';
  const style = scale.place(step.started_ms, endOf(step));
  const outcome = error ?? (result === undefined ? '' : compact(result));
  return h(
    'details',
    { key: `step ${name}` },
    h(
      'summary',
      h('span.cut', { title: name }, h('span.soft', 'step '), printable(name)),
      h('span.time', h('i.attempt', { class: state, style })),
      h('span', { class: tone }, state === 'succeeded' ? runTime(ms) : state),
      outcome ? h('span.code.cut', { class: tone }, outcome.slice(0, 200)) : null,
    ),
    h('p.soft', describe(step)),
    outcome ? h('pre', { tabindex: 0 }, error ?? indent(result)) : null,
    step.omitted_bytes
      ? h(
          'p.soft',
          `The full ${error ? 'error' : 'result'} (${bytes(step.omitted_bytes)}) is not shown here.`,
        )
      : null,
  );
}

/** @param {Step} step */
function describe(step) {
  if (step.state === 'running') return 'Its result has not been recorded yet.';
  if (step.state === 'cancelled')
    return `Cancelled at ${clock(step.started_ms, true)}. An interrupted call may have taken effect.`;
  const started = step.calls > 1 ? 'The last recorded call started' : 'Started';
  const sentences = [
    `${started} at ${clock(step.started_ms, true)}, in attempt ${number(step.attempt)}.`,
  ];
  if (step.failing_since_ms) sentences.push(`It first failed at ${clock(step.failing_since_ms)}.`);
  if (step.state === 'retrying' && step.retry_at_ms)
    sentences.push(`The next call is due at ${clock(step.retry_at_ms)}.`);
  if (step.state !== 'succeeded' && step.outcome_unknown)
    sentences.push('Its outcome is unknown: a call may have taken effect.');
  if (step.handled) sentences.push('The handler has acted on this failure, so a redrive keeps it.');
  return sentences.join(' ');
}
