// One workflow run: what has it done, what is it waiting for, and how can an operator help?

import { h } from './dom.js';
import {
  age,
  bytes,
  count,
  dateTime,
  eventLink,
  keyLink,
  now,
  position,
  printable,
  runLink,
  runTime,
} from './format.js';
import { compact, indent } from './json.js';
import { prose } from './problems.js';
import { isFinished } from './results.js';
import { openCancelRun, openResumeRun, openSignal, runCommand } from './run-dialogs.js';
import { activityOf, ago, deadlineOf, RUN_TONES, statusView } from './runs-view.js';
import { latestRows, progressView } from './steps-view.js';
import { canOperate, colour, get } from './store.js';
import { axisView, timeScale } from './time-scale.js';

const WAITS = ['sleep', 'receive', 'ask'];

/** @param {string} service */
export function runPage(service, key, id) {
  const query = new URLSearchParams({ key, id });
  const path = /** @type {const} */ (`/v1/services/${service}/run?${String(query)}`);
  const { value: detail, error } = get(path, get(path).value?.run.finished_ms ? 15e3 : 1000);
  if (!detail && !error) return h('p.soft', { key: 'loading' }, 'Loading…');
  if (!detail) {
    return h(
      'div.empty',
      { key: 'missing' },
      h('b', error.status === 404 ? 'This run was not found.' : 'This run could not be read.'),
      h('p', prose(error.detail)),
      h('a', { href: `#/runs/${service}` }, `All runs of ${service}`),
    );
  }
  const { run } = detail;
  return h(
    'div.run',
    { key: runLink(service, run), class: colour(run.topic) },
    h(
      'div.title',
      h('i.dot'),
      h('h1', printable(run.key)),
      h('span.soft', run.workflow),
      statusView(run),
      actionsView(service, detail),
    ),
    error ? h('p.notice.warn', `This is the last known state: ${error.detail}`) : null,
    h(
      'div.columns.event',
      { key: 'columns' },
      h('div', situationView(service, run), timelineView(detail), signalsView(detail)),
      factsView(service, detail),
    ),
  );
}

/** @param {Api.RunDetail} detail */
function actionsView(service, detail) {
  const { run, receives } = detail;
  if (isFinished(run.status) || !canOperate(service)) return null;
  return h(
    'div.actions',
    run.event && ['paused', 'retrying'].includes(run.status)
      ? h('button.button.primary', { onclick: () => openResumeRun(service, run) }, 'Resume…')
      : null,
    receives.length
      ? h('button.button', { onclick: () => openSignal(service, detail) }, 'Send a signal…')
      : null,
    h('button.button', { onclick: () => openCancelRun(service, run) }, 'Cancel…'),
  );
}

/** @param {Api.Run} run */
function situationView(service, run) {
  const { status, event, behind, error, key, since_ms: sinceMs } = run;
  if (isFinished(status) && !error) return null;
  const times = [`Since ${dateTime(sinceMs)}, for ${age(now() - sinceMs)}`, deadlineOf(run)];
  return h(
    'div.notice',
    { key: 'situation', class: RUN_TONES[status] },
    h('h2', activityOf(run)),
    error ? h('p.code', error) : null,
    event?.progress ? progressView(event.progress) : null,
    isFinished(status) ? null : h('p.soft', `${times.filter(Boolean).join('. ')}.`),
    behind
      ? h('p', h('a', { href: runLink(service, { key, id: behind }) }, 'Show that run'))
      : null,
    event
      ? h('p', h('a', { href: `#/at/${event.topic}/${event.offset}` }, 'Show the attempts'))
      : null,
  );
}

/**
 * @param {string} service
 * @param {Api.RunDetail} detail
 */
function factsView(service, { run, input, result, restarted_as: newId }) {
  const pair = (name, value) => [h('dt', name), h('dd', value)];
  const link = (href, text) => h('a.code.as-sent', { href }, h('u', printable(text)));
  const time = (ms) => `${dateTime(ms)}, ${ago(ms)}`;
  const json = (title, text) =>
    text === undefined ? null : [h('h2', title), h('pre.data', { tabindex: 0 }, indent(text))];
  return h(
    'section',
    h(
      'dl.pairs',
      pair('Service', link(`#/services/${service}`, service)),
      pair('Key', link(keyLink(run.key), run.key)),
      pair('Run ID', link(eventLink(run), run.id)),
      pair('Started', time(run.started_ms)),
      run.finished_ms ? pair('Finished', time(run.finished_ms)) : null,
      newId
        ? pair('Restarted as', link(runLink(service, { key: run.key, id: newId }), newId))
        : null,
    ),
    json('Result', result),
    json('Input', input),
    run.status === 'failed' && !run.event && !newId
      ? runCommand('restart', service, run, ' --from-start --dry-run')
      : runCommand('show', service, run),
  );
}

/** @param {Api.RunDetail} detail */
function timelineView({ run, timeline, generation, omitted_operations: nOmitted }) {
  const section = (...parts) =>
    h(
      'section',
      { key: 'timeline' },
      h('h2', 'Timeline'),
      generation
        ? h(
            'p.soft.intro',
            `This run has continued as new ${count(generation, 'time')}. Earlier timelines are not kept.`,
          )
        : null,
      nOmitted
        ? h('p.soft.intro', `The timeline omits the first ${count(nOmitted, 'operation')}.`)
        : null,
      parts,
    );
  if (!timeline.length) return section(h('p.soft', 'No steps or waits are recorded.'));
  const { shown, moreButton } = latestRows(timeline, 'earlier operation');
  const scale = timeScale(
    shown.flatMap(({ kind, started_ms: from, duration_ms: ms }) =>
      WAITS.includes(kind) ? [[from], [from + ms]] : [[from, from + ms]],
    ),
  );
  return section(
    h(
      'div.timeline',
      moreButton,
      axisView(scale, dateTime(scale.start)),
      shown.map((operation) => operationRow(operation, run, scale)),
    ),
    scale.gaps.length
      ? h('p.soft.small', 'Bars are work and dotted lines are waits. Long waits are not to scale.')
      : null,
  );
}

/**
 * @param {Api.Operation} operation
 * @param {Api.Run} run
 * @param {import('./time-scale.js').Scale} scale
 */
function operationRow(operation, run, scale) {
  const { name, kind, value, error, started_ms: from, duration_ms: ms } = operation;
  // Nothing retries a paused run's step.
  const isStopped = operation.state === 'retrying' && run.status === 'paused';
  const outcome = isStopped ? 'failed' : operation.state;
  const tone = RUN_TONES[outcome] ?? 'soft';
  const hasValue = value !== undefined;
  const preview = error ?? [operation.type, hasValue && compact(value)].filter(Boolean).join(' ');
  const bar = WAITS.includes(kind) ? 'i.wait' : 'i.attempt';
  return h(
    'details',
    { key: `operation ${name}` },
    h(
      'summary',
      h('span.cut', { title: name }, h('span.kind', kind), printable(name)),
      h('span.time', h(bar, { class: outcome, style: scale.place(from, from + ms) })),
      h(
        'span',
        { class: outcome === 'waiting' ? '' : tone },
        outcome === 'succeeded' ? null : `${outcome.replaceAll('_', ' ')} · `,
        runTime(ms),
      ),
      preview ? h('span.code.cut', { class: tone }, preview.slice(0, 200)) : null,
    ),
    h(
      'p.soft',
      `Started on ${dateTime(from)}.`,
      operation.type ? ` Received ${operation.type}.` : null,
      operation.outcome_unknown ? ' Its outcome is unknown: it may have taken effect.' : null,
      operation.omitted_bytes
        ? ` Its value (${bytes(operation.omitted_bytes)}) is not shown here.`
        : null,
    ),
    error ? h('pre', { tabindex: 0 }, error) : null,
    hasValue ? h('pre', { tabindex: 0 }, indent(value)) : null,
  );
}

/** @param {Api.RunDetail} detail */
function signalsView({ signals }) {
  if (!signals.length) return null;
  const rows = signals.map((signal) =>
    h(
      'tr',
      { key: position(signal.topic, signal) },
      h('td', h('a', { href: `#/at/${signal.topic}/${signal.offset}` }, h('u', signal.type))),
      h('td.fill.code.payload', signal.data === undefined ? null : compact(signal.data)),
      h('td.number.soft', ago(signal.arrived_ms)),
    ),
  );
  return h(
    'section.signals',
    { key: 'signals' },
    h('h2', 'Buffered signals'),
    h('p.soft.intro', 'These signals have arrived and are waiting for a matching receive.'),
    h(
      'table',
      h('thead', h('tr', h('th', 'Type'), h('th', 'Data'), h('th.number', 'Arrived'))),
      h('tbody', rows),
    ),
  );
}
