// The first page: are all events handled, and if not, what needs attention?

import { chart } from './chart.js';
import { h } from './dom.js';
import { openPublish } from './dialogs.js';
import { failoversView } from './failovers-view.js';
import {
  clock,
  command,
  count,
  eventLink,
  isAtLeast,
  list,
  number,
  position,
  perSecond,
  rate,
  server,
  short,
  since,
  sum,
} from './format.js';
import { eventsPerDot } from './map-motion.js';
import { catchAllsView, legend, map, mapView } from './map-view.js';
import { linkOf, prose, remedy, toneOf } from './problems.js';
import {
  byAttention,
  isFinal,
  isPassive,
  prepositionOf,
  resultOf,
  resultsLine,
  resultView,
} from './results.js';
import {
  canRead,
  colour,
  get,
  hasLastingWork,
  isDown,
  ownTopics,
  request,
  services,
  state,
  updateSoon,
} from './store.js';

const EVENTS_SHOWN = 10;
/** The most rows that one topic adds in a second. A faster list could not be read. */
const NEW_EVENTS_MAX = 5;

export function mapPage() {
  const { problems, topics } = state.tick;
  if (!topics.length && !problems.length) return firstSteps();
  const worst = isAtLeast(problems[0], 'warning') ? problems[0] : null;
  return h(
    'div',
    { key: 'map-page' },
    h(
      'section.top',
      headline(worst),
      numbers(),
      otherProblems(problems.filter((problem) => problem !== worst)),
    ),
    h('section.band', mapView(), catchAllsView(), legend(eventsPerDot())),
    failoversView(),
    latestEvents(),
  );
}

/** @param {Api.OperationalProblem} worst */
function headline(worst) {
  if (state.link === 'lost') {
    return h(
      'div.headline',
      h('h1', 'The node is not responding.'),
      h(
        'p',
        "This is the last known state. Check the node's log, or open the dashboard on another node.",
      ),
      h('code.command', command('tidings status')),
    );
  }
  if (worst) {
    return h(
      'div.headline',
      h('h1', `${worst.title}.`),
      worst.error ? h('p.error', worst.error) : null,
      h('p', prose(worst.detail)),
      h(
        'div.actions',
        h('a.button.primary', { href: linkOf(worst) }, 'Show details'),
        remedy(worst),
        worst.since ? h('span.soft', `for ${since(worst.since)}`) : null,
      ),
    );
  }
  const published = sum(state.tick.topics, (topic) => topic.published_per_second);
  // While events are published, some are always on their way.
  const busy = services().filter((it) =>
    published > 0 ? hasLastingWork(it) : it.running + it.waiting > 0,
  );
  if (busy.length) return workHeadline(busy);
  if (runsText()) return runsHeadline();
  // A workflow service without open runs still has cleanup timers.
  const nTimers = sum(state.tick.services, (it) => (it.runs ? 0 : (it.keyed_state?.timers ?? 0)));
  const isRetrying = services().some((service) => service.retrying);
  const readers = services().filter((service) => service.topics.length).length;
  const ignored = sum(state.tick.services, (group) => group.ignored_per_second);
  const rule = ignored
    ? 'A service ignores an event if it has no handler for the type.'
    : 'Each event is stored until every subscribed service has handled it.';
  return h(
    'div.headline',
    h('h1', `All events are handled${ignored ? ' or ignored' : ''}${exceptions()}.`),
    h(
      'p',
      published > 0
        ? `${perSecond(published)} events per second are flowing to ${count(readers, 'service')}. ${rule}`
        : `No events are being published${isRetrying || nTimers ? '' : ', and none are pending'}.`,
      nTimers ? ` ${count(nTimers, 'timer is', 'timers are')} pending.` : null,
    ),
    h(
      'div.actions',
      h('button.button', { onclick: () => openPublish() }, 'Publish an event'),
      h('span.soft', 'and see what happens to it'),
    ),
  );
}

/**
 * No problem is known, but these services have work left.
 * @param {ServiceSummary[]} busy
 */
function workHeadline(busy) {
  const running = sum(busy, (service) => service.running);
  const waiting = sum(busy, (service) => service.waiting);
  const parts = [
    running ? `${count(running, 'event is', 'events are')} running` : '',
    waiting
      ? `${count(waiting, running ? 'is' : 'event is', running ? 'are' : 'events are')} waiting`
      : '',
  ];
  const oldest = busy.toSorted((a, b) => b.oldest - a.oldest)[0];
  const where = busy.length > 3 ? count(busy.length, 'service') : list(busy.map((it) => it.name));
  return h(
    'div.headline',
    h('h1', `${parts.filter(Boolean).join(', and ')}.`),
    h('p', `This work is in ${where}. All other events are handled${exceptions()}. `, runsText()),
    h(
      'div.actions',
      h('a.button.primary', { href: `#/services/${oldest.name}` }, `Show work in ${oldest.name}`),
      h('button.button', { onclick: () => openPublish() }, 'Publish an event'),
    ),
  );
}

/** A sentence about open and failed workflow runs, or null if there are none. */
function runsText() {
  const nOpen = sum(services(), (service) => service.openRuns);
  const nFailed = sum(services(), (service) => service.main.runs?.failed ?? 0);
  if (!nOpen) return nFailed ? `${count(nFailed, 'workflow run')} failed recently.` : null;
  const failed = nFailed ? `, and ${number(nFailed)} failed recently` : '';
  return `${count(nOpen, 'workflow run is', 'workflow runs are')} open${failed}.`;
}

function runsHeadline() {
  return h(
    'div.headline',
    h('h1', runsText()),
    h('p', `Every service has caught up with its events${exceptions()}.`),
    h(
      'div.actions',
      h('a.button.primary', { href: '#/runs' }, 'Show the runs'),
      h('button.button', { onclick: () => openPublish() }, 'Publish an event'),
    ),
  );
}

function exceptions() {
  /** @param {keyof Api.Service & ('retrying' | 'dead_letters')} field */
  const total = (field) => sum(state.tick.services, (group) => group[field]);
  const parts = [
    total('retrying') ? `${number(total('retrying'))} retrying` : '',
    total('dead_letters') ? count(total('dead_letters'), 'dead letter') : '',
  ];
  const found = parts.filter(Boolean).join(' and ');
  return found ? `, except ${found}` : '';
}

/** @param {Api.OperationalProblem[]} problems */
function otherProblems(problems) {
  if (!problems.length) return null;
  return h(
    'ul.problems',
    problems
      .slice(0, 6)
      .map((problem) =>
        h(
          'li',
          h(
            'a',
            { href: linkOf(problem), title: problem.detail },
            h('i', { class: toneOf(problem) }),
            h('b', problem.title),
            h('span.soft.cut', problem.error ?? prose(problem.detail)),
            h('span.soft', problem.since ? since(problem.since) : ''),
          ),
        ),
      ),
    problems.length > 6 ? h('li.soft', `and ${problems.length - 6} more: tidings status`) : null,
  );
}

function numbers() {
  const { topics, services: groups, problems } = state.tick;
  const past = get('/v1/history', 10e3).value?.totals;
  const lag = sum(
    groups.filter((group) => !isDown(group)),
    (group) => group.lag,
  );
  const isBehind = problems.some((problem) => isAtLeast(problem, 'error')) && lag > 20;
  const figure = (value, name, values, tone, least) =>
    h('div.figure', { class: tone }, h('b', value), h('span', name), chart(values, tone, least));
  return h(
    'div.figures',
    figure(rate(sum(topics, (topic) => topic.published_per_second)), 'published', past?.published),
    figure(rate(sum(groups, (group) => group.handled_per_second)), 'handled', past?.handled),
    figure(short(lag), 'lag', past?.lag, isBehind ? 'bad' : '', 50),
    figure(short(sum(groups, (group) => group.dead_letters)), 'dead letters', past?.dead_letters),
  );
}

/** @type {{ events: TopicEvent[], ends: Map<string, number>, at: number, isPaused: boolean }} */
const latest = { events: [], ends: new Map(), at: 0, isPaused: false };

/**
 * The number of events that were published to a topic after its last read.
 * @param {Api.Topic} topic
 */
function countNew(topic) {
  const read = latest.ends.get(topic.name) ?? 0;
  // A topic that was removed and created again begins at its start.
  return topic.end - (read <= topic.end ? Math.max(read, topic.start) : topic.start);
}

/**
 * Adds the new events of the three busiest topics that have any, at most once a second. A topic with more than
 * `NEW_EVENTS_MAX` new events adds only its newest event.
 */
function readLatest() {
  const { tick } = state;
  if (latest.isPaused || latest.at === tick.time_ms) return;
  const isFirst = !latest.at;
  latest.at = tick.time_ms;
  const chosen = ownTopics()
    .filter((topic) => canRead(topic.name) && countNew(topic))
    .toSorted((a, b) => b.published_per_second - a.published_per_second)
    .slice(0, 3);
  for (const topic of chosen) {
    const nNew = countNew(topic);
    const nAdded = nNew <= NEW_EVENTS_MAX ? nNew : 1;
    const limit = isFirst ? Math.ceil(EVENTS_SHOWN / chosen.length) : nAdded;
    request('GET', `/v1/topics/${topic.name}/events?before=${topic.end}&limit=${limit}`).then(
      (page) => {
        latest.ends.set(topic.name, topic.end);
        const events = page.events.map((event) => ({ ...event, topic: topic.name }));
        const known = latest.events.filter((event) => !events.some((it) => it.id === event.id));
        latest.events = [...events, ...known]
          .toSorted((a, b) => b.time.localeCompare(a.time))
          .slice(0, EVENTS_SHOWN);
        updateSoon();
      },
      () => {},
    );
  }
}

function withoutEvents() {
  const filled = ownTopics().filter((topic) => topic.end > topic.start);
  if (!filled.length) return 'No events yet.';
  if (filled.some((topic) => canRead(topic.name))) return 'Loading…';
  return `The ${state.caller.role} role cannot read events in these topics.`;
}

/** This page is often left open on a wall, so it shows neither payloads nor keys. */
function latestEvents() {
  readLatest();
  const readers = services().filter((service) => service.topics.length);
  const hasColumns = map.width > 900 && readers.length < 5;
  const pause = (isPaused) => () => {
    latest.isPaused = isPaused;
  };
  return h(
    'section',
    { onmouseenter: pause(true), onmouseleave: pause(false) },
    h(
      'table.latest',
      h(
        'thead',
        h(
          'tr',
          h('th.wide-only', 'Time'),
          h('th', 'Latest events'),
          h('th.wide-only', 'Topic'),
          hasColumns
            ? readers.map((it) => h('th', { key: it.name, class: it.tone }, it.name))
            : h('th', 'Result'),
        ),
      ),
      h(
        'tbody',
        latest.events.map((event) => {
          const results = resultsOf(groupsOf(event));
          const href = eventLink(event);
          return h(
            'tr',
            {
              key: event.id,
              onclick: () => {
                location.hash = href;
              },
            },
            h('td.soft.wide-only', clock(event.time)),
            h('td', h('a', { href }, h('i.dot', { class: colour(event.topic) }), event.type)),
            h('td.soft.wide-only', position(event.topic, event)),
            hasColumns
              ? readers.map((it) =>
                  h(
                    'td',
                    { key: it.name },
                    results.has(it.name) ? resultView(results.get(it.name)) : null,
                  ),
                )
              : h('td', shortResult(results)),
          );
        }),
      ),
    ),
    latest.events.length ? null : h('p.soft', withoutEvents()),
  );
}

/**
 * What each group did with an event. It is not asked for again once all are done.
 * @param {TopicEvent} event
 */
function groupsOf({ topic, offset }) {
  const path = /** @type {const} */ (`/v1/topics/${topic}/events/${offset}?related=false`);
  const groups = get(path).value?.services ?? [];
  return groups.every(isFinal) && groups.length ? groups : (get(path, 2000).value?.services ?? []);
}

/**
 * One result for each service: of its groups, the one that needs most attention.
 * @param {Api.ServiceDelivery[]} groups
 */
function resultsOf(groups) {
  const results = new Map();
  const down = new Set(state.tick.services.filter(isDown).map((group) => group.name));
  for (const group of groups.filter((it) => !down.has(it.service))) {
    const before = results.get(group.base_service);
    if (!before || byAttention(group, before) < 0) results.set(group.base_service, group);
  }
  return results;
}

/**
 * Without room for a column each: the services that are not done, or else the services that have worked.
 * @param {Map<string, Api.ServiceDelivery>} results
 */
function shortResult(results) {
  const groups = [...results.values()];
  const open = groups.filter((group) => group.state !== 'settled');
  if (open.length && map.width <= 900)
    return open.map((group) => resultView(group, group.base_service));
  if (open.length) return resultsLine(open);
  const active = groups.filter((group) => !isPassive(group));
  const shown = (active.length ? active : groups).toSorted(byAttention);
  return [...Map.groupBy(shown, (group) => resultOf(group).text)].map(([text, alike]) => {
    if (alike[0].run_status && map.width <= 900) return h('div', resultView(alike[0]));
    const who =
      map.width > 900 && alike.length <= 4
        ? list(alike.map((it) => it.base_service).toSorted())
        : alike.length;
    return h('div', resultView(alike[0], `${text} ${prepositionOf(alike[0])} ${who}`));
  });
}

function firstSteps() {
  const curl = `curl ${server}/v1/topics/users/events \\\n  -H 'content-type: application/json' \\\n  -d '{"type":"user.signed_up.v1","data":{"user_id":"u-1","email":"ada@example.org"}}'`;
  return h(
    'div.headline',
    { key: 'first-steps' },
    h('h1', 'No events yet.'),
    h('p', 'Publish the first event, and follow it on this map.'),
    h('code.command', curl),
    h(
      'div.actions',
      h('button.button.primary', { onclick: () => openPublish('users') }, 'Publish an event'),
      h('span.soft', 'or run ', h('code', 'tidings demo'), ' for three example services'),
    ),
  );
}
