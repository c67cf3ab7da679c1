// One key: what is its state, and which events does it have, in all topics?

import { openPublishLike } from './dialogs.js';
import { h } from './dom.js';
import { eventName } from './event-names.js';
import { count, dateTime, eventLink, position, printable } from './format.js';
import { payloadLine } from './payload.js';
import { keyRunsViews } from './runs-view.js';
import { stateViews } from './state-view.js';
import { stepPeriods, stepsView } from './steps-view.js';
import {
  colour,
  get,
  isInternal,
  ownTopics,
  request,
  state,
  topicNamed,
  updateSoon,
} from './store.js';
import { axisView, timeScale } from './time-scale.js';

const EVENTS_PER_TOPIC = 100;
/** The latest events whose steps are shown. Each one costs a request. */
const STEP_EVENTS_MAX = 10;
/** A browser has six connections to a node, and other requests need some too. */
const SEARCHES_MAX = 3;

/** @typedef {{ name: string, before: number }} Cursor */
/** @typedef {{ key: string, left: Cursor[], events: TopicEvent[], errors: Map<string, string>, isRunning: boolean }} Search */

/**
 * The search that the page shows. `left` has the topics with events that are not searched yet.
 * @type {Search}
 */
let search = null;
addEventListener('hashchange', () => {
  search = null;
});

/** `notice` says why the person is here, if they asked for something else. */
export function keyPage(key, notice = null) {
  if (search?.key !== key) {
    search = { key, left: null, events: [], errors: new Map(), isRunning: false };
    searchOlder(search);
  }
  const { events, left, errors, isRunning } = search;
  const atBroker = state.tick.topics.filter((topic) => topic.broker).map((topic) => topic.name);
  const states = [...keyRunsViews(key), ...stateViews(key)];
  if (notice && !events.length && !states.length && !isRunning && !left.length) {
    return h(
      'div.empty',
      { key: 'missing' },
      h('b', 'This event was not found.'),
      h('p', notice),
      h('a', { href: '#/topics' }, 'All topics'),
    );
  }
  return h(
    'div',
    { key: `key ${key}` },
    h(
      'div.title',
      h('h1', `Key ${printable(key)}`),
      h('span.soft', isRunning ? 'Searching…' : `${count(events.length, 'event')}, newest first`),
      h(
        'div.actions',
        h('button.button', { onclick: () => openSend(key, events) }, 'Send an event…'),
      ),
    ),
    notice && !events.length && !states.length ? h('p.notice', notice) : null,
    states,
    isRunning ? null : recentStepsView(events),
    [...errors].map(([topic, detail]) =>
      h('p.notice.bad', `${topic} could not be searched: ${detail}`),
    ),
    events.length ? h('section', h('h2', 'Events'), eventsView(events)) : null,
    left.length && !isRunning
      ? h(
          'div.actions',
          h(
            'span.soft',
            `Older events in ${count(left.length, 'topic')} have not been searched yet.`,
          ),
          h('button.button', { onclick: () => searchOlder(search) }, 'Search older events'),
        )
      : null,
    atBroker.length
      ? h('p.soft', `Topics stored on a broker cannot be searched: ${atBroker.join(', ')}.`)
      : null,
  );
}

/** @param {TopicEvent[]} events */
function openSend(key, events) {
  const latest = events.find((event) => !isInternal(event.topic));
  openPublishLike(latest ?? { topic: ownTopics()[0]?.name ?? '', type: '', key, data: '{}' });
}

/** @param {TopicEvent} event */
function deliveriesOf({ topic, offset }) {
  const path = /** @type {const} */ (`/v1/topics/${topic}/events/${offset}?related=false`);
  const isSettled = get(path).value?.services.every((it) => it.state === 'settled');
  return get(path, isSettled ? Infinity : 2000).value?.services ?? [];
}

/**
 * The steps of the key's latest events, on one timeline.
 * @param {TopicEvent[]} events
 */
function recentStepsView(events) {
  const jobs = events
    .slice(0, STEP_EVENTS_MAX)
    .reverse()
    .flatMap((event) => deliveriesOf(event).map((delivery) => ({ event, delivery })))
    .filter(({ delivery }) => stepPeriods(delivery).length);
  if (!jobs.length) return null;
  const scale = timeScale(jobs.flatMap(({ delivery }) => stepPeriods(delivery)));
  return h(
    'section.steps',
    { key: 'steps' },
    h('h2', 'Recent steps'),
    axisView(scale, dateTime(scale.start)),
    jobs.map(({ event, delivery }) =>
      h(
        'div',
        { key: `${position(event.topic, event)} ${delivery.service}`, class: colour(event.topic) },
        h(
          'p.intro.cut',
          h('a', { href: `#/at/${event.topic}/${event.offset}` }, h('i.dot'), eventName(event)),
          h('span.soft', ` in ${delivery.service}, ${dateTime(event.time)}`),
        ),
        stepsView(delivery, scale),
      ),
    ),
  );
}

/**
 * Searches each topic that is left one step further back.
 * @param {Search} search
 */
async function searchOlder(search) {
  let queue = search.left;
  Object.assign(search, { left: [], errors: new Map(), isRunning: true });
  updateSoon();
  queue ??= await storedTopics();
  const work = async () => {
    while (queue.length) await searchTopic(search, queue.shift());
  };
  await Promise.all(Array.from({ length: SEARCHES_MAX }, work));
  search.isRunning = false;
  updateSoon();
}

/** The topics with events, and their ends. The last tick may be older than the wanted events. */
async function storedTopics() {
  const topics = await request('GET', '/v1/topics').catch(() => state.tick.topics);
  const stored = topics.filter((topic) => topic.end > topic.start);
  return stored.map(({ name, end }) => ({ name, before: end }));
}

/**
 * @param {Search} search
 * @param {Cursor} cursor
 */
async function searchTopic(search, { name, before }) {
  const query = `key=${encodeURIComponent(search.key)}&before=${before}&limit=${EVENTS_PER_TOPIC}`;
  try {
    const page = await request('GET', `/v1/topics/${name}/events?${query}`);
    search.events.push(...page.events.map((event) => ({ ...event, topic: name })));
    search.events.sort((a, b) => b.time.localeCompare(a.time));
    if (page.searched_to > topicNamed(name)?.start)
      search.left.push({ name, before: page.searched_to });
  } catch (problem) {
    search.errors.set(name, /** @type {Api.Problem} */ (problem).detail);
    search.left.push({ name, before });
  }
  updateSoon();
}

/** @param {TopicEvent[]} events */
function eventsView(events) {
  /** @param {TopicEvent} event */
  const row = (event) =>
    h(
      'tr',
      {
        key: position(event.topic, event),
        onclick: () => {
          location.hash = eventLink(event);
        },
      },
      h('td.soft.wide-only', { title: event.time }, dateTime(event.time)),
      h(
        'td',
        h(
          'a',
          { href: eventLink(event) },
          h('i.dot', { class: colour(event.topic) }),
          eventName(event),
        ),
      ),
      h('td.code.wide-only', position(event.topic, event)),
      h('td.fill.code.payload', payloadLine(event)),
    );
  return h(
    'table',
    h(
      'thead',
      h(
        'tr',
        h('th.wide-only', 'Time'),
        h('th', 'Type'),
        h('th.wide-only', 'Offset'),
        h('th', 'Data'),
      ),
    ),
    h('tbody', events.map(row)),
  );
}
