// Topics: what was published, and how far is each group?

import { chart } from './chart.js';
import { h } from './dom.js';
import { eventName } from './event-names.js';
import { openPublish, openRetention } from './dialogs.js';
import {
  brief,
  bytes,
  clientName,
  clock,
  count,
  eventLink,
  number,
  rate,
  short,
} from './format.js';
import { payloadLine } from './payload.js';
import { isFinal, resultsLine } from './results.js';
import {
  colour,
  get,
  LASTING_MS_MIN,
  ownTopics,
  request,
  services,
  state,
  stateOf,
  topicNamed,
  update,
  updateSoon,
} from './store.js';
import { schedulesView } from './schedules-view.js';
import { typesView } from './types-view.js';

const PAGE = 40;
const ROWS_MAX = 200;
const IN_FLIGHT_MAX = 20;
const view = {
  filter: '',
  topic: '',
  before: null,
  search: '',
  /** @type {OrProblem<Api.EventPage>} */
  found: null,
  isSearching: false,
  isPaused: false,
  page: null,
  pageAt: 0,
  /**
   * The groups of each listed event with their results, by its offset.
   * @type {Map<string, Api.ServiceResult[]>}
   */
  results: new Map(),
  /** The tick and the offsets of the last request for results. */
  resultsAsked: '',
  isReadingResults: false,
};

export function topicsPage() {
  const topics = ownTopics();
  const past = get('/v1/history', 60e3).value?.topics ?? {};
  const matching = topics.filter((topic) => topic.name.includes(view.filter.trim().toLowerCase()));
  /** @param {FieldEvent} event */
  const setFilter = (event) => {
    view.filter = event.target.value;
    update();
  };
  return h(
    'div',
    { key: 'topics' },
    h(
      'div.title',
      h('h1', 'Topics'),
      h(
        'div.actions',
        topics.length > 12
          ? h('input', {
              type: 'search',
              placeholder: 'Filter by name',
              'aria-label': 'Filter by name',
              value: view.filter,
              oninput: setFilter,
            })
          : null,
        h('button.button', { onclick: () => openPublish() }, 'Publish an event'),
      ),
    ),
    topics.length
      ? h(
          'table',
          h(
            'thead',
            h(
              'tr',
              h('th', 'Topic'),
              h('th.number', 'Rate'),
              h('th.wide-only', 'Last hour'),
              h('th.number', 'Events'),
              h('th.number.wide-only', 'On disk'),
              h('th.wide-only', 'Retention'),
              h('th.wide-only', 'Published by'),
              h('th.fill', 'Subscribers'),
            ),
          ),
          h(
            'tbody',
            matching.slice(0, ROWS_MAX).map((topic) =>
              h(
                'tr',
                {
                  key: topic.name,
                  onclick: () => {
                    location.hash = `#/topics/${topic.name}`;
                  },
                },
                h(
                  'td',
                  h(
                    'a',
                    { href: `#/topics/${topic.name}` },
                    h('i.dot', { class: colour(topic.name) }),
                    h('b', topic.name),
                  ),
                ),
                h('td.number', rate(topic.published_per_second)),
                h('td.wide-only', chart(past[topic.name])),
                h('td.number', number(topic.events)),
                h('td.number.wide-only', bytes(topic.bytes)),
                h('td.soft.wide-only', kept(topic.retention)),
                h('td.soft.wide-only', topic.publishers.map(clientName).join(', ') || '–'),
                h('td.fill', subscribers(topic)),
              ),
            ),
          ),
        )
      : h(
          'div.empty',
          h('b', 'No topics yet.'),
          'A topic is created when a service first subscribes or publishes to it.',
        ),
    matching.length > ROWS_MAX
      ? h(
          'p.soft',
          `Showing the first ${ROWS_MAX} of ${number(matching.length)} topics. Filter by name to find others.`,
        )
      : null,
  );
}

/**
 * The limits of a topic; the first one that is reached deletes events.
 * @param {Api.Retention} retention
 */
function kept({ age, bytes: own, shared_bytes: shared, compact }) {
  const span = age === 'forever' ? age : `for ${age}`;
  const time = compact ? `${span}, compacted` : span;
  if (own !== null) return `${time}, up to ${bytes(own)}`;
  return shared === null ? time : `${time}, sharing ${bytes(shared)} with other topics`;
}

/** @param {Api.Topic} topic */
const subscribers = (topic) =>
  services()
    .filter((service) => service.topics.includes(topic.name))
    .map((service, index) =>
      h(
        'span',
        { key: service.name, class: service.tone || 'soft' },
        index ? ', ' : '',
        service.name,
        service.problem ? ` (${stateOf(service)})` : '',
      ),
    );

export function topicPage(name) {
  const topic = topicNamed(name);
  if (!topic)
    return h(
      'div.empty',
      { key: 'missing' },
      h('b', `There is no topic named ${name}.`),
      h('a', { href: '#/topics' }, 'All topics'),
    );
  if (view.topic !== name)
    Object.assign(view, {
      topic: name,
      before: null,
      search: '',
      found: null,
      isPaused: false,
      page: null,
      pageAt: 0,
      results: new Map(),
    });
  const groups = state.tick.services.filter((group) => topic.services.includes(group.name));
  return h(
    'div',
    { key: `topic ${name}`, class: colour(name) },
    h(
      'div.title',
      h('i.dot', { class: colour(name) }),
      h('h1', name),
      h(
        'span.soft',
        `${rate(topic.published_per_second)}, ${count(topic.events, 'event')}, ${bytes(topic.uncompressed_bytes)} (${bytes(topic.bytes)} on disk), kept ${kept(topic.retention)}`,
      ),
      h(
        'div.actions',
        h('button.button', { onclick: () => openRetention(topic) }, 'Change retention'),
        h('button.button', { onclick: () => openPublish(name) }, 'Publish an event'),
      ),
    ),
    groups.length
      ? h(
          'section',
          h('h2', 'Service positions'),
          groups.map((group) => positionView(group, topic)),
        )
      : null,
    schedulesView((it) => it.topic === topic.name),
    typesView(topic),
    eventsView(topic),
  );
}

/**
 * Where a group is on its topic. The scale is logarithmic, so that a lag of ten and one of ten thousand both show.
 * @param {Api.Service} group
 * @param {Api.Topic} topic
 */
function positionView(group, topic) {
  const subscription = group.subscriptions.find((it) => it.topic === topic.name);
  // Events in flight are no lag that anybody has to see.
  const lag = subscription.lag > IN_FLIGHT_MAX ? subscription.lag : 0;
  const isAtWork = subscription.lag > 0 && group.oldest_unsettled_ms >= LASTING_MS_MIN;
  const percent =
    100 - (Math.log10(lag + 1) / Math.log10(Math.max(10, topic.end - topic.start) + 1)) * 100;
  return h(
    'div.position',
    { key: group.name },
    h('a.cut', { href: `#/services/${group.base_service}` }, group.name),
    h(
      'div.track',
      lag ? h('u', { style: { left: `${percent}%` } }) : null,
      h('i', { style: { left: `${percent}%` } }),
    ),
    h(
      'span',
      { class: lag ? 'warn' : 'soft' },
      lag
        ? `${short(lag)} behind`
        : isAtWork
          ? `${number(subscription.lag)} unfinished`
          : 'up to date',
    ),
  );
}

/**
 * The newest events, a page of older ones, or what a search has found.
 * @param {Api.Topic} topic
 * @returns {OrProblem<Api.EventPage>}
 */
function eventsOf(topic) {
  if (view.found) return view.found;
  if (topic.start === topic.end) return { events: [] };
  if (view.before !== null) {
    const { value, error } = get(
      `/v1/topics/${topic.name}/events?before=${view.before}&limit=${PAGE}`,
    );
    return error ? { events: [], problem: error } : value;
  }
  if (!view.isPaused && view.pageAt !== topic.end) {
    view.pageAt = topic.end;
    request('GET', `/v1/topics/${topic.name}/events?before=${topic.end}&limit=${PAGE}`).then(
      (page) => {
        if (view.topic === topic.name) view.page = page;
        update();
      },
      (problem) => {
        // The next tick asks again.
        if (view.topic === topic.name)
          Object.assign(view, { page: { events: [], ...view.page, problem }, pageAt: 0 });
      },
    );
  }
  return view.page;
}

/**
 * Asks for the results that can still change, once for each tick and each new list.
 * @param {Api.Topic} topic
 * @param {Api.Event[]} events
 */
async function readResults(topic, events) {
  const { results } = view;
  const listed = events.map((event) => String(event.offset));
  for (const offset of results.keys()) if (!listed.includes(offset)) results.delete(offset);
  const open = listed.filter((offset) => !results.get(offset)?.every(isFinal));
  const asked = `${state.tick.time_ms} ${topic.name} ${listed}`;
  if (!open.length || view.isReadingResults || view.resultsAsked === asked) return;
  Object.assign(view, { isReadingResults: true, resultsAsked: asked });
  // After a failure, the next tick asks again.
  const found = await request('GET', `/v1/topics/${topic.name}/results?offsets=${open}`).catch(
    () => /** @type {Api.EventResults[]} */ ([]),
  );
  for (const { offset, services: groups } of found) results.set(String(offset), groups);
  view.isReadingResults = false;
  updateSoon();
}

/** @param {Api.Topic} topic */
async function search(topic, before = topic.end) {
  if (!view.search.trim()) return browse(null)();
  view.isSearching = true;
  update();
  const path = /** @type {const} */ (
    `/v1/topics/${topic.name}/events?before=${before}&limit=${PAGE}&text=${encodeURIComponent(view.search.trim())}`
  );
  const found = await request('GET', path).catch((problem) => ({
    events: [],
    searched_to: before,
    problem,
  }));
  if (view.topic === topic.name) Object.assign(view, { found, isSearching: false });
  update();
}

const browse = (before) => () => {
  Object.assign(view, { before, found: null, search: '', isPaused: false, pageAt: 0 });
  update();
};

/**
 * Why the list of events is empty.
 * @param {Api.Topic} topic
 * @param {OrProblem<Api.EventPage>} page
 */
function withoutEvents(topic, page) {
  if (view.isSearching) return 'Searching…';
  if (!page) return 'Loading…';
  if (page.problem?.status === 403) return `The events are hidden: ${page.problem.detail}.`;
  if (page.problem) return page.problem.detail;
  if (topic.broker) return `This topic's events are stored on the broker at ${topic.broker}.`;
  if (view.found) return 'No matching events.';
  return topic.end ? 'Retention has deleted these events.' : 'This topic has no events yet.';
}

/** @param {Api.Topic} topic */
function eventsView(topic) {
  const page = eventsOf(topic);
  const events = page?.events ?? [];
  const hasResults = topic.services.length > 0;
  if (hasResults) readResults(topic, events);
  const isLive = view.before === null && !view.found;
  const older = events.at(-1)?.offset ?? 0;
  const pause = () => {
    view.isPaused = !view.isPaused;
    update();
  };
  const submit = (event) => {
    event.preventDefault();
    search(topic);
  };
  return h(
    'section',
    h(
      'div.title',
      h('h2', view.found ? 'Search results' : isLive ? 'Latest events' : 'Events'),
      h(
        'div.actions',
        h(
          'form',
          { onsubmit: submit },
          h('input', {
            type: 'search',
            placeholder: 'Find by key or text',
            'aria-label': 'Find events by key or text',
            value: view.search,
            oninput: (/** @type {FieldEvent} */ event) => {
              view.search = event.target.value;
              update();
            },
          }),
        ),
        isLive
          ? h('button.button', { onclick: pause }, view.isPaused ? 'Continue' : 'Pause')
          : h('button.button.primary', { onclick: browse(null) }, 'Latest'),
        h(
          'button.button',
          { disabled: view.found !== null || older <= topic.start, onclick: browse(older) },
          'Older',
        ),
      ),
    ),
    events.length
      ? h(
          'table',
          h(
            'thead',
            h(
              'tr',
              h('th', 'Offset'),
              h('th.wide-only', 'Time'),
              h('th', 'Type'),
              h('th.wide-only', 'Key'),
              hasResults ? h('th', 'Result') : null,
              h('th', 'Data'),
            ),
          ),
          h(
            'tbody',
            events.map((event) =>
              h(
                'tr',
                {
                  key: String(event.offset),
                  onclick: () => {
                    location.hash = eventLink(event);
                  },
                },
                h('td.code', event.offset),
                h('td.soft.wide-only', clock(event.time, true)),
                h('td.type', h('div.cut', h('a', { href: eventLink(event) }, eventName(event)))),
                h('td.soft.code.wide-only', brief(event.key)),
                hasResults
                  ? h(
                      'td.results',
                      h('div.cut', resultsLine(view.results.get(String(event.offset)) ?? [])),
                    )
                  : null,
                h('td.fill.code.payload', payloadLine(event)),
              ),
            ),
          ),
        )
      : h('p.soft', withoutEvents(topic, page)),
    view.found && view.found.searched_to > topic.start
      ? h(
          'div.actions',
          h('span.soft', `Searched back to offset ${number(view.found.searched_to)}.`),
          h(
            'button.button',
            { disabled: view.isSearching, onclick: () => search(topic, view.found.searched_to) },
            'Search older events',
          ),
        )
      : null,
  );
}
