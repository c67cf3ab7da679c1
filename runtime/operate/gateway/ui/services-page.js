// Services: which one has a problem, and why?

import { backlogView, typesView } from './backlog-view.js';
import { bridgeView, isInbound } from './bridge-view.js';
import { chart } from './chart.js';
import { h } from './dom.js';
import { openPause, openSeek, restart, resume, retryAll } from './dialogs.js';
import {
  age,
  bytes,
  count,
  duration,
  eventLink,
  failures,
  number,
  position,
  rate,
  sum,
  until,
} from './format.js';
import { instancesView } from './instances-view.js';
import { keysView } from './keys-view.js';
import { workersView } from './map-view.js';
import { problemView } from './problems.js';
import { runsView } from './runs-view.js';
import { schedulesView } from './schedules-view.js';
import { colour, get, isInternal, services, state, stateOf } from './store.js';
import { treeView } from './tree-view.js';
import { workView } from './work-view.js';

const IGNORED_HELP = 'no handler for the type';
const SKIPPED_HELP = 'skipped by a handler';

export function servicesPage() {
  const order = { bad: 0, warn: 1, '': 2 };
  const all = services().toSorted((a, b) => order[a.tone] - order[b.tone]);
  return h(
    'div',
    { key: 'services' },
    h(
      'div.title',
      h('h1', 'Services'),
      all.some((service) => service.problem) ? h('span.soft', 'problems first') : null,
    ),
    all.length
      ? h(
          'table',
          h(
            'thead',
            h(
              'tr',
              h('th', 'Service'),
              h('th', 'State'),
              h('th.wide-only', 'Workers'),
              h('th.number.wide-only', 'Handled'),
              h('th.number.wide-only', { title: SKIPPED_HELP }, 'Skipped'),
              h('th.number.wide-only', { title: IGNORED_HELP }, 'Ignored'),
              h('th.number.wide-only', 'Running'),
              h('th.number', 'Lag'),
              h('th.wide-only', 'Lag, last hour'),
              h('th.number.wide-only', 'Oldest'),
              h('th.number.wide-only', 'Retrying'),
              h('th.number', 'Dead'),
              h('th.number.wide-only', 'Handler'),
            ),
          ),
          h('tbody', all.map(row)),
        )
      : h(
          'div.empty',
          h('b', 'No services yet.'),
          'A service appears here as soon as a program in Rust, Python or TypeScript starts it, or any other program requests its events over HTTP.',
        ),
    schedulesView(),
  );
}

/** @param {ServiceSummary} service */
function row(service) {
  const { name, tone, lag, oldest, retrying, dead, main } = service;
  return h(
    'tr',
    {
      key: name,
      onclick: () => {
        location.hash = `#/services/${name}`;
      },
    },
    h('td', h('a', { href: `#/services/${name}` }, h('b', name))),
    h(
      'td',
      { class: tone },
      stateOf(service),
      service.openRuns
        ? h('span.soft.wide-only', `, ${count(service.openRuns, 'open run')}`)
        : null,
    ),
    h('td.wide-only', workersView(service)),
    h('td.number.wide-only', rate(service.rate)),
    h('td.number.wide-only', service.skippedRate ? rate(service.skippedRate) : '–'),
    h('td.number.wide-only', service.ignoredRate ? rate(service.ignoredRate) : '–'),
    h('td.number.wide-only', number(service.running)),
    h('td.number', lagText(service)),
    h('td.wide-only', isInbound(service) ? null : lagChart(service)),
    h('td.number.wide-only', lag > 5 && oldest ? age(oldest) : '–'),
    h('td.number.wide-only', number(retrying)),
    h('td.number', number(dead)),
    h('td.number.wide-only', main.handler_ms ? duration(main.handler_ms.p50) : '–'),
  );
}

/**
 * A bridge does not know its lag while it cannot reach its source.
 * @param {ServiceSummary} service
 */
const lagText = ({ bridge, lag }) => (bridge?.lag === null ? '–' : number(lag));

/** @param {ServiceSummary} service */
function lagChart({ groups, tone }) {
  const past = get('/v1/history', 60e3).value?.services ?? {};
  const lists = groups.map((group) => past[group.name]).filter(Boolean);
  return chart(
    lists[0]?.map((_, index) => sum(lists, (list) => list[index] ?? 0)),
    tone,
    50,
  );
}

export function servicePage(name) {
  const service = services().find(
    (it) => it.name === name || it.groups.some((group) => group.name === name),
  );
  if (!service)
    return h(
      'div.empty',
      { key: 'missing' },
      h('b', `There is no service named ${name}.`),
      h('a', { href: '#/services' }, 'All services'),
    );
  const { main } = service;
  const isPaused = main.paused_by === 'operator';
  return h(
    'div',
    { key: `service ${name}` },
    h(
      'div.title',
      h('h1', service.name),
      h('span', { class: service.tone || 'soft' }, stateOf(service)),
      h(
        'div.actions',
        isPaused
          ? h('button.button.primary', { onclick: () => resume(main.name) }, 'Resume')
          : h('button.button', { onclick: () => openPause(main.name) }, 'Pause'),
        h('button.button', { onclick: () => restart(service.name) }, 'Restart'),
        service.topics.length
          ? h('button.button', { onclick: () => openSeek(main) }, 'Seek…')
          : null,
      ),
    ),
    notices(service),
    h(
      'dl.facts',
      main.runs ? fact('Open runs', number(service.openRuns)) : null,
      fact(isInbound(service) ? 'Published' : 'Handled', rate(service.rate)),
      service.skippedRate ? fact('Skipped', rate(service.skippedRate), SKIPPED_HELP) : null,
      service.ignoredRate ? fact('Ignored', rate(service.ignoredRate), IGNORED_HELP) : null,
      fact(
        'Lag',
        lagText(service),
        service.lag > 5 && service.oldest ? `oldest ${age(service.oldest)}` : '',
      ),
      isInbound(service)
        ? fact('Refused', number(service.bridge.refused))
        : [
            fact('Retrying', number(service.retrying)),
            fact('Dead letters', h('a', { href: '#/dead' }, number(service.dead))),
          ],
      main.keyed_state
        ? [
            fact('Keys with state', number(main.keyed_state.keys)),
            fact('State size', bytes(main.keyed_state.bytes)),
            fact('Timers', number(main.keyed_state.timers)),
            main.keyed_state.entries ? fact('Entries', number(main.keyed_state.entries)) : null,
            main.keyed_state.open_asks
              ? fact('Open asks', number(main.keyed_state.open_asks))
              : null,
          ]
        : null,
      main.open_tickets ? fact('Open tickets', number(main.open_tickets)) : null,
      main.handler_ms
        ? fact('Handler', duration(main.handler_ms.p50), `p99 ${duration(main.handler_ms.p99)}`)
        : null,
      main.backlog?.workers
        ? fact(
            'Busy workers',
            number(main.backlog.busy_workers),
            `of ${number(main.backlog.workers)}`,
          )
        : null,
      fact('Restarts', number(service.restarts)),
      isInbound(service) ? null : h('div.hour', h('dt', 'Lag, last hour'), lagChart(service)),
    ),
    runsView(service),
    isInbound(service) ? null : workView(service),
    h(
      'div.columns',
      { key: 'columns' },
      h(
        'div',
        bridgeView(service),
        backlogView(service),
        retryingView(service),
        subscriptionsView(service),
        typesView(service),
      ),
      treeView(service.name),
    ),
    keysView(service),
    schedulesView((it) => it.service === service.name),
    instancesView(service.instances),
  );
}

const fact = (name, value, more) =>
  h('div', { key: name }, h('dt', name), h('dd', value, more ? h('small', ` ${more}`) : null));

/**
 * All problems of the service, except events that are retrying, which have their own list.
 * @param {ServiceSummary} service
 */
function notices({ name, problem: worst, tone, main }) {
  const problems = state.tick.problems.filter(
    (it) => it.base_service === name && it.kind !== 'retrying',
  );
  const remark = main.reason === worst?.error || worst?.kind === 'paused' ? null : main.reason;
  return problems.map((problem) =>
    problem === worst ? problemView(problem, tone, remark) : problemView(problem),
  );
}

/**
 * Events in back-off, by their error: a hundred events with one cause are one entry.
 * @param {ServiceSummary} service
 */
function retryingView(service) {
  if (!service.retrying) return null;
  const events = service.groups.flatMap((group) =>
    (get(`/v1/services/${group.name}/retrying`, 2000).value?.events ?? []).map((event) => ({
      ...event,
      group: group.name,
    })),
  );
  const byError = Map.groupBy(events, (event) => event.message || 'no error message');
  return h(
    'section',
    h(
      'div.title',
      h('h2', 'Retrying events'),
      service.problem?.kind === 'failing'
        ? null
        : h(
            'div.actions',
            h('button.button', { onclick: () => retryAll(service.main.name) }, 'Retry all now'),
          ),
    ),
    [...byError].map(([message, list]) =>
      h(
        'div.entry',
        { key: message },
        h('header', h('b', message), h('span.soft', count(list.length, 'event'))),
        h(
          'ul.links',
          list
            .slice(0, 4)
            .map((event) =>
              h(
                'li',
                { key: position(event.topic, event) + event.group },
                h(
                  'a',
                  { href: event.id ? eventLink(event) : `#/at/${event.topic}/${event.offset}` },
                  h('span.code', position(event.topic, event)),
                  h('span.soft', failures(event)),
                  h(
                    'span.soft',
                    event.next_attempt_at
                      ? until(event.next_attempt_at)
                      : 'waiting for an operator',
                  ),
                ),
              ),
            ),
        ),
        list.length > 4 ? h('span.soft', `and ${number(list.length - 4)} more`) : null,
      ),
    ),
  );
}

/** @param {ServiceSummary} service */
function subscriptionsView(service) {
  if (!service.topics.length && !service.patterns.length) return null;
  const all = service.groups.flatMap((group) =>
    group.subscriptions.map((subscription) => ({ ...subscription, group: group.name })),
  );
  const hasMissing = all.some((it) => it.missing);
  return h(
    'section',
    h('h2', 'Subscriptions'),
    service.patterns.length
      ? h(
          'p.soft.intro',
          'It also subscribes to each new topic that matches ',
          h('code', service.patterns.join(', ')),
          '.',
        )
      : null,
    hasMissing
      ? h(
          'p.soft.intro',
          'Some events are missing: retention, compaction or an erasure removed them before the service reached them.',
        )
      : null,
    all.some((it) => it.silent_until)
      ? h('p.soft.intro', 'The service is replaying. Previously handled events emit nothing.')
      : null,
    h(
      'table',
      h(
        'thead',
        h(
          'tr',
          h('th', 'Topic'),
          service.isEverywhere ? h('th', 'Copy') : null,
          h('th.number.wide-only', 'Next offset'),
          h('th.number', 'Lag'),
          h('th.number', 'Retrying'),
          hasMissing ? h('th.number', 'Missing') : null,
        ),
      ),
      h(
        'tbody',
        all.map((it) =>
          h(
            'tr',
            {
              key: `${it.group} ${it.topic}`,
              onclick: () => {
                location.hash = `#/topics/${it.topic}`;
              },
            },
            h(
              'td',
              h(
                'a',
                { href: `#/topics/${it.topic}` },
                h('i.dot', { class: colour(it.topic) }),
                isInternal(it.topic) ? nameOfOwnTopic(it.topic) : it.topic,
              ),
            ),
            service.isEverywhere ? h('td.soft', it.group) : null,
            h('td.number.wide-only', it.ack_floor && number(it.ack_floor)),
            h('td.number', number(it.lag)),
            h('td.number', number(it.retrying)),
            hasMissing ? h('td.number', number(it.missing)) : null,
          ),
        ),
      ),
    ),
  );
}

/** The topic of the timers of a service also has the answers to its asks. */
function nameOfOwnTopic(topic) {
  const kind = topic.split('.')[1];
  return kind === 'timers' ? 'its own timers and answers' : `its own ${kind}`;
}
