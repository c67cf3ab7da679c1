// Finds pages, services, topics, keys and events.

import { closeDialog, openDialog, overlay } from './dialogs.js';
import { h } from './dom.js';
import { eventLink, keyLink, rate, since } from './format.js';
import { summary } from './payload.js';
import { statefulGroups, statePath } from './state-view.js';
import { request, services, state, stateOf, topicNamed, update } from './store.js';

const RESULTS_MAX = 14;
const TOPICS_MAX = 12;
const TYPING_MS = 250;
const UUID = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/;

/** The search for one text. `answered` is the promise of the node's answers, once it was asked. */
const newSearch = (text) => ({
  text,
  chosen: 0,
  /** @type {Api.Event[]} */
  events: [],
  hasState: false,
  isPending: text !== '',
  answered: null,
});
let search = newSearch('');
let typingTimer;

/**
 * The services, topics and pages whose names contain the text.
 * @param {string} text
 * @param {{ name: string, hash: string }[]} pages
 */
function namedResults(text, pages) {
  const all = [
    ...services().map((service) => ({
      kind: 'service',
      name: service.name,
      more: stateOf(service),
      href: `#/services/${service.name}`,
    })),
    ...state.tick.topics.map((topic) => ({
      kind: 'topic',
      name: topic.name,
      more: rate(topic.published_per_second),
      href: `#/topics/${topic.name}`,
    })),
    ...pages.map(({ name, hash }) => ({ kind: 'page', name, href: hash })),
  ];
  return all.filter(({ name }) => name.toLowerCase().includes(text));
}

/** All results as { kind, name, more, href }. Those that equal the text come before those that contain it. */
function results(pages) {
  const { text, events, hasState } = search;
  const lower = text.toLowerCase();
  const isText = (name) => name?.toLowerCase() === lower;
  const named = namedResults(lower, pages);
  const ofKey = (key) => ({ kind: 'key', name: key, more: 'all its events', href: keyLink(key) });
  /** @param {Api.Event} event */
  const ofEvent = (event) => ({
    kind: event.type,
    name: summary(event),
    more: since(event.time),
    href: eventLink(event),
  });
  const keys = events.map((event) => event.key).filter(isText);
  const [, topic, offset] = /^([\w.-]+)@(\d+)$/.exec(lower) ?? [];
  const all = [
    ...named.filter(({ name }) => isText(name)),
    ...(topicNamed(topic) ? [{ kind: 'event', name: lower, href: `#/at/${topic}/${offset}` }] : []),
    ...(hasState ? [{ ...ofKey(text), more: 'its state and events' }] : []),
    ...keys.toSorted((a, b) => Number(b === text) - Number(a === text)).map(ofKey),
    ...events.filter((event) => isText(event.id)).map(ofEvent),
    // The page of an event shows the events of a key instead, if no event has the id.
    ...(UUID.test(lower) && !keys.length
      ? [{ kind: 'event or key', name: text, href: eventLink({ id: text }) }]
      : []),
    ...named,
    ...events.map(ofEvent),
  ];
  // The page of a key searches further than this dialog.
  const further = text ? [{ ...ofKey(text), more: 'search all topics' }] : [];
  const isFirst = ({ href }, index, list) => list.findIndex((it) => it.href === href) === index;
  return [...all.filter(isFirst).slice(0, RESULTS_MAX - 1), ...further].filter(isFirst);
}

/**
 * Searches the states and the busiest topics for the key, and the topics for the text unless it is a key.
 * @param {ReturnType<typeof newSearch>} search
 */
async function askNode(search) {
  const topics = state.tick.topics
    .filter((topic) => topic.end > topic.start)
    .toSorted((a, b) => b.published_per_second - a.published_per_second)
    .slice(0, TOPICS_MAX);
  const find = async (filter) => {
    /** @param {Api.Topic} topic */
    const inTopic = ({ name }) =>
      request(
        'GET',
        `/v1/topics/${name}/events?${filter}=${encodeURIComponent(search.text)}&limit=5`,
      ).then(
        (page) => page.events,
        () => /** @type {Api.Event[]} */ ([]),
      );
    const found = await Promise.all(topics.map(inTopic));
    return found.flat().toSorted((a, b) => b.time.localeCompare(a.time));
  };
  const isIn = (group) =>
    request('GET', statePath(group, search.text)).then(
      (page) => page.keys[0]?.key === search.text,
      () => false,
    );
  const states = Promise.all(statefulGroups().map(isIn));
  search.events = await find('key');
  search.hasState = (await states).includes(true);
  if (!search.events.length && search.text.length > 1) search.events = await find('text');
  search.isPending = false;
  update();
}

/** @param {ReturnType<typeof newSearch>} search */
const answered = (search) => (search.answered ??= askNode(search));

/** @param {FieldEvent} event */
function onInput(event) {
  clearTimeout(typingTimer);
  search = newSearch(event.target.value.trim());
  if (search.isPending) typingTimer = setTimeout(answered, TYPING_MS, search);
  update();
}

/** Opens the chosen result. People press Enter before the node has said whether the text is a key. */
async function openChosen(pages) {
  const asked = search;
  const isName = namedResults('', pages).some(
    ({ name }) => name.toLowerCase() === asked.text.toLowerCase(),
  );
  if (asked.isPending && asked.chosen === 0 && !isName) await answered(asked);
  const chosen = results(pages)[asked.chosen];
  if (search !== asked || !overlay.view || !chosen) return;
  location.hash = chosen.href;
  closeDialog();
}

export function openSearch(pages) {
  search = newSearch('');
  /** @param {KeyboardEvent} event */
  const onKey = (event) => {
    if (event.key === 'ArrowDown')
      search.chosen = Math.min(results(pages).length - 1, search.chosen + 1);
    else if (event.key === 'ArrowUp') search.chosen = Math.max(0, search.chosen - 1);
    else if (event.key === 'Enter') openChosen(pages);
    else return;
    event.preventDefault();
    update();
  };
  /** @param {{ kind: string, name: string, more?: string, href: string }} result */
  const resultView = ({ kind, name, more, href }, index) =>
    h(
      'li',
      { key: href },
      h(
        'a',
        {
          href,
          role: 'option',
          'aria-selected': String(index === search.chosen),
          onclick: closeDialog,
        },
        h('span.soft.cut', kind),
        h('span.cut.payload', name),
        h('span.soft', more),
      ),
    );
  const note = () => {
    if (search.isPending) return 'Searching events…';
    return search.text && !search.events.length
      ? 'No recent events in the busiest topics match this key or text.'
      : null;
  };
  openDialog(
    () =>
      h(
        'div',
        h('input', {
          placeholder: 'Event ID, key or text, service or topic',
          'aria-label': 'Search',
          oninput: onInput,
          onkeydown: onKey,
        }),
        h(
          'ul',
          { role: 'listbox' },
          results(pages).map(resultView),
          note() ? h('li.soft', { key: 'note' }, note()) : null,
        ),
      ),
    true,
  );
}
