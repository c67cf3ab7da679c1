// Lists of workflow runs: what is each run waiting for, and since when?

import { h } from './dom.js';
import { age, dateTime, now, printable, runLink, runTime, short } from './format.js';
import { pagerView, startOf } from './pager.js';
import { isFinished } from './results.js';
import { progressView } from './steps-view.js';
import { colour, get, update, workflowServices } from './store.js';

const TABS = [
  { label: 'Open', status: 'open', none: 'No open runs' },
  { label: 'Waiting', status: 'waiting', none: 'No waiting runs' },
  { label: 'Running', status: 'running,cancelling', none: 'No active runs' },
  { label: 'Queued', status: 'queued', none: 'No queued runs' },
  { label: 'Stuck', status: 'retrying,paused', none: 'No retrying or paused runs' },
  { label: 'Completed', status: 'completed', none: 'No recently completed runs' },
  { label: 'Failed', status: 'failed', none: 'No recently failed runs' },
  { label: 'Cancelled', status: 'cancelled', none: 'No recently cancelled runs' },
];
const PAGE_ROWS = 10;
const FULL_PAGE_ROWS = 50;
const REFRESH_MS = 2000;

export const RUN_TONES = { retrying: 'warn', paused: 'warn', failed: 'bad' };

/** @type {Map<string, { tab: (typeof TABS)[number], prefix: string }>} */
const filters = new Map();
addEventListener('hashchange', () => filters.clear());

/** The runs of one service, or of all services that have workflows. A link can preselect a tab. */
export function runsPage(name, tabName) {
  const tab = TABS.find((it) => it.label.toLowerCase() === tabName);
  if (tab && !filters.has(name)) filters.set(name, { tab, prefix: '' });
  const shown = workflowServices()
    .filter((it) => !name || it.name === name)
    .sort((a, b) => a.name.localeCompare(b.name));
  const limit = shown.length > 1 ? PAGE_ROWS : FULL_PAGE_ROWS;
  return h(
    'div',
    { key: 'runs' },
    h(
      'div.title',
      h('h1', 'Workflows'),
      h('span.soft', 'by default, finished runs are kept for a day, and failed ones for a week'),
    ),
    shown.map((it) =>
      runsView(it, h('a', { href: `#/services/${it.name}` }, h('u', it.name)), limit),
    ),
    shown.length
      ? null
      : h(
          'div.empty',
          h('b', name ? `${name} has no workflows.` : 'No workflows yet.'),
          'Runs appear here once a service declares a workflow.',
        ),
  );
}

/**
 * A service's runs, filtered by status and key.
 * @param {ServiceSummary} service
 * @param {unknown} title
 */
export function runsView({ name, main, openRuns }, title = 'Workflow runs', limit = PAGE_ROWS) {
  if (!main.runs) return null;
  const filter = filters.get(name) ?? { tab: TABS[0], prefix: '' };
  const change = (fields) => {
    filters.set(name, { ...filter, ...filters.get(name), ...fields });
    update();
  };
  const counts = { open: openRuns, failed: main.runs.failed };
  const tabs = TABS.map((tab) =>
    h(
      'button',
      { 'aria-pressed': String(tab === filter.tab), onclick: () => change({ tab }) },
      tab.label,
      counts[tab.status]
        ? h('span', { class: RUN_TONES[tab.status] }, ` ${short(counts[tab.status])}`)
        : null,
    ),
  );
  const search = h('input', {
    type: 'search',
    placeholder: 'Filter by key prefix',
    'aria-label': 'Filter runs by key prefix',
    value: filter.prefix,
    oninput: (/** @type {FieldEvent} */ event) => change({ prefix: event.target.value }),
  });
  const { tab, prefix } = filter;
  const query = `status=${tab.status}&prefix=${encodeURIComponent(prefix)}&limit=${limit}`;
  return h(
    'section.runs',
    { key: `runs ${name}` },
    h('div.title', h('h2', title), h('div.tabs', tabs), h('div.actions', search)),
    listView(name, query, prefix ? `${tab.none} match this prefix` : tab.none),
  );
}

/** A section for each service in which this key has runs. */
export function keyRunsViews(key) {
  const query = `key=${encodeURIComponent(key)}&limit=${PAGE_ROWS}`;
  return workflowServices()
    .filter(({ name }) => readRuns(name, query).value?.runs.length)
    .map(({ name }) =>
      h(
        'section.runs',
        { key: `runs ${name}` },
        h('h2', 'Workflow runs in ', h('a', { href: `#/runs/${name}` }, h('u', name))),
        listView(name, query, 'No more runs'),
      ),
    );
}

/** @param {string} service */
const readRuns = (service, query, cursor = '') =>
  get(`/v1/services/${service}/runs?${query}&cursor=${encodeURIComponent(cursor)}`, REFRESH_MS);

function listView(service, query, none) {
  const list = `runs ${service} ${query}`;
  const { value: page, error } = readRuns(service, query, startOf(list));
  if (error) return h('p.notice.bad', `The runs could not be read: ${error.detail}`);
  if (!page) return h('p.soft', 'Loading…');
  const head = [h('th', 'Status'), h('th', 'Run'), h('th', 'Details'), h('th.number', 'Since')];
  const rows = page.runs.map((run) => row(service, run));
  let empty = startOf(list) ? 'No more runs.' : `${none}.`;
  if (page.cursor) empty = 'No match among these keys. Choose Next to keep searching.';
  return [
    rows.length ? h('table', h('thead', h('tr', head)), h('tbody', rows)) : h('p.soft', empty),
    page.is_partial
      ? h('p.warn', 'The backlog is too large to search, so runs may be missing or out of date.')
      : null,
    page.cell ? h('p.soft', `This list covers only cell ${page.cell}.`) : null,
    pagerView(list, page.cursor ?? null),
  ];
}

/** @param {Api.Run} run */
function row(service, run) {
  const href = runLink(service, run);
  const onclick = (event) => {
    if (!event.target.closest('a')) location.hash = href;
  };
  const activity = activityOf(run);
  return h(
    'tr',
    { key: href, class: colour(run.topic), onclick },
    h('td', statusView(run)),
    h(
      'td',
      h('div.cut', h('a', { href }, h('i.dot'), h('b', printable(run.key)))),
      h('div.soft.code.cut', `${run.workflow} · ${run.id}`),
    ),
    h('td', h('div.cut', { title: activity }, activity), outlookView(run)),
    h('td.number', h('div', ago(run.since_ms)), h('div.soft.small', dateTime(run.since_ms))),
  );
}

/** @param {Api.Run} run */
export const statusView = ({ status }) => h('span.result', { class: status }, status);

export const ago = (ms) => `${age(now() - ms)} ago`;

const due = (ms) => (ms > now() ? `in ${age(ms - now())}, on ${dateTime(ms)}` : 'now');

/**
 * What a run is doing or waiting for.
 * @param {Api.Run} run
 */
export function activityOf(run) {
  const { status, wait, event, behind } = run;
  if (isFinished(status)) return `Ended after ${runTime(run.since_ms - run.started_ms)}`;
  const step = event?.step && `“${printable(event.step)}”`;
  if (status === 'paused')
    return step ? `Paused at step ${step}` : 'Waiting for an operator or a deploy';
  if (status === 'retrying') return step ? `Retrying step ${step}` : 'Waiting for a retry';
  if (behind) return `Queued behind run ${behind}`;
  if (wait) return [wait, ...(run.other_waits ?? [])].map(waitText).join('; ');
  if (event?.waits_for) return `Waiting for ${event.waits_for.text}`;
  if (step) return `Running step ${step}`;
  return event?.instance ? `Running on ${event.instance}` : 'Waiting for a worker';
}

/** @param {Api.RunWait} wait */
function waitText({ name, kind, types = [], service }) {
  const where = `at “${printable(name)}”`;
  if (kind === 'sleep') return `Sleeping ${where}`;
  return `Waiting for ${kind === 'ask' ? `${service} to reply` : types.join(' or ')} ${where}`;
}

/**
 * When a run continues by itself, or null if that is unknown.
 * @param {Api.Run} run
 */
export function deadlineOf({ status, wait, other_waits: others = [], event }) {
  if (status === 'paused') return null;
  if (status === 'retrying') return event?.retry_at_ms ? `Retries ${due(event.retry_at_ms)}` : null;
  if (!wait) return null;
  const [first] = [wait, ...others]
    .filter((it) => it.until_ms)
    .sort((a, b) => (a.until_ms ?? 0) - (b.until_ms ?? 0));
  if (!first?.until_ms) return 'No timeout';
  return `${first.kind === 'sleep' ? 'Wakes' : 'Times out'} ${due(first.until_ms)}`;
}

/** @param {Api.Run} run */
function outlookView(run) {
  const { status, error, event } = run;
  if (error) return h('div.code.cut', { class: RUN_TONES[status] ?? 'soft', title: error }, error);
  return event?.progress ? progressView(event.progress) : h('div.soft.cut', deadlineOf(run));
}
