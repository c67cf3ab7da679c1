// How far a job has come: its progress, its steps on a time line, and the stack trace of its failure.

import { h } from './dom.js';
import { clock, count, number, printable, runTime, sum } from './format.js';
import { compact, indent } from './json.js';
import { update } from './store.js';

const STEPS_SHOWN = 30;
/** A pause is cut out of the time line if it is longer than this and than all steps together. */
const PAUSE_MS_MIN = 1000;
/** The width that is left of such a pause, as a share of the time of all steps. */
const PAUSE_SHARE = 0.04;

/** @typedef {Partial<Api.Step> & { isRunning?: boolean }} Step */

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
 * The recorded steps of an entry in the `services` of a delivery history, or of a dead letter, and the running step.
 * @param {Partial<Api.ServiceDelivery>} delivery
 */
export function stepsView({
  steps = [],
  step,
  step_started_ms: startedMs,
  since_ms: sinceMs,
  duration_ms: ranMs,
}) {
  /** @type {Step[]} */
  const all = [...steps];
  if (step && !steps.some(({ name }) => name === step)) {
    // If a client does not report the start, the bar covers the time since the last record.
    const start = startedMs ?? Math.max(sinceMs, ...steps.map(endOf));
    const ms = Math.max(0, sinceMs + ranMs - start);
    all.push({ name: step, started_ms: start, duration_ms: ms, isRunning: true });
  }
  if (!all.length) return null;
  all.sort((a, b) => a.started_ms - b.started_ms);
  const shown = showsAllSteps ? all : all.slice(-STEPS_SHOWN);
  const { bars, span } = layOut(shown);
  const showAll = () => {
    showsAllSteps = true;
    update();
  };
  return h(
    'div.timeline',
    { key: 'steps' },
    h(
      'header',
      h('b', `${count(steps.length, 'step')} recorded`),
      h(
        'span.soft.small',
        h('span', clock(shown[0].started_ms)),
        h('span', clock(Math.max(...shown.map(endOf)))),
      ),
    ),
    shown.length < all.length
      ? h(
          'button.button',
          { key: 'more', onclick: showAll },
          `Show ${count(all.length - shown.length, 'earlier step')}`,
        )
      : null,
    bars.map((bar) => [
      bar.pauseMs
        ? h('p.pause', { key: `pause ${bar.step.name}` }, `${runTime(bar.pauseMs)} later`)
        : null,
      stepRow(bar, span),
    ]),
  );
}

/** @param {Step} step */
const endOf = (step) => step.started_ms + step.duration_ms;

/**
 * Places steps on a linear scale. Without its long pauses, the steps before a redrive would be too thin to see.
 * @param {Step[]} steps
 */
function layOut(steps) {
  const workMs = Math.max(
    1,
    sum(steps, (step) => step.duration_ms),
  );
  let origin = steps[0].started_ms;
  let end = origin;
  const bars = steps.map((step) => {
    const gapMs = step.started_ms - end;
    const pauseMs = gapMs > Math.max(PAUSE_MS_MIN, workMs) ? gapMs : 0;
    if (pauseMs) origin += pauseMs - workMs * PAUSE_SHARE;
    end = Math.max(end, endOf(step));
    return { step, pauseMs, from: step.started_ms - origin };
  });
  return { bars, span: Math.max(1, end - origin) };
}

/** @param {{ step: Step, from: number }} bar */
function stepRow({ step, from }, span) {
  const { name, result, error, isRunning, attempt, duration_ms: ms } = step;
  const hasFailed = error !== undefined;
  const style = { left: `${(from / span) * 100}%`, width: `${(ms / span) * 100}%` };
  const outcome = error ?? (result === undefined ? '' : compact(result));
  return h(
    'details',
    { key: `step ${name}` },
    h(
      'summary',
      h('span.cut', { title: name }, printable(name)),
      h(
        'span.time',
        h('i.attempt', { class: isRunning ? 'running' : hasFailed ? 'failed' : '', style }),
      ),
      h('span', { class: hasFailed ? 'bad' : 'soft' }, isRunning ? 'running' : runTime(ms)),
      outcome
        ? h('span.code.cut', { class: hasFailed ? 'bad' : 'soft' }, outcome.slice(0, 200))
        : null,
    ),
    h(
      'p.soft',
      isRunning
        ? 'Its result is not recorded yet.'
        : `Started at ${clock(step.started_ms, true)}, in attempt ${number(attempt)}.`,
    ),
    outcome ? h('pre', { tabindex: 0 }, error ?? indent(result)) : null,
  );
}
