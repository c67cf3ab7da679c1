// Finds pages, services, topics and events.

import { h } from './dom.js';
import { closeDialog, openDialog } from './dialogs.js';
import { eventLink, rate, since, summary } from './format.js';
import { request, services, state, stateOf, update } from './store.js';

const RESULTS_MAX = 14;
const TOPICS_MAX = 12;
const TYPING_MS = 250;

const search = { text: '', chosen: 0, events: [], isPending: false, timer: 0 };

/** What matches without asking the node: [kind, name, more, link]. */
function localResults(text, pages) {
  const results = [];
  const at = /^([\w.-]+)@(\d+)$/.exec(text);
  if (/^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/.test(text))
    results.push(['event', text, '', `#/events/${text}`]);
  if (at) results.push(['event', text, '', `#/at/${at[1]}/${at[2]}`]);
  for (const service of services())
    if (service.name.includes(text))
      results.push(['service', service.name, stateOf(service), `#/services/${service.name}`]);
  for (const topic of state.tick.topics)
    if (topic.name.includes(text))
      results.push([
        'topic',
        topic.name,
        rate(topic.published_per_second),
        `#/topics/${topic.name}`,
      ]);
  for (const { name, hash } of pages)
    if (name.toLowerCase().includes(text)) results.push(['page', name, '', hash]);
  return results;
}

/** Searches the busiest topics on the node, once the person stops typing. */
function searchEvents() {
  clearTimeout(search.timer);
  search.events = [];
  search.isPending = search.text.length > 1;
  if (!search.isPending) return;
  search.timer = setTimeout(async () => {
    const { text } = search;
    const topics = state.tick.topics
      .toSorted((a, b) => b.published_per_second - a.published_per_second)
      .slice(0, TOPICS_MAX);
    const find = ({ name }) =>
      request('GET', `/v1/topics/${name}/events?text=${encodeURIComponent(text)}&limit=5`).then(
        (page) => page.events,
        () => [],
      );
    const found = (await Promise.all(topics.map(find))).flat();
    if (text !== search.text) return;
    Object.assign(search, {
      isPending: false,
      events: found.toSorted((a, b) => b.time.localeCompare(a.time)),
    });
    update();
  }, TYPING_MS);
}

export function openSearch(pages) {
  Object.assign(search, { text: '', chosen: 0, events: [], isPending: false });
  const results = () => {
    const events = search.events.map((event) => [
      event.type,
      summary(event.data),
      since(event.time),
      eventLink(event),
    ]);
    return [...localResults(search.text, pages), ...events].slice(0, RESULTS_MAX);
  };
  const type = (event) => {
    Object.assign(search, { text: event.target.value.trim().toLowerCase(), chosen: 0 });
    searchEvents();
    update();
  };
  const choose = (event) => {
    const list = results();
    if (event.key === 'ArrowDown') search.chosen = Math.min(list.length - 1, search.chosen + 1);
    else if (event.key === 'ArrowUp') search.chosen = Math.max(0, search.chosen - 1);
    else if (event.key === 'Enter' && list[search.chosen]) {
      location.hash = list[search.chosen][3];
      closeDialog();
    } else return;
    event.preventDefault();
    update();
  };
  openDialog(
    () =>
      h(
        'div',
        h('input', {
          placeholder: 'Event id, key or text, service or topic',
          'aria-label': 'Search',
          oninput: type,
          onkeydown: choose,
        }),
        h(
          'ul',
          { role: 'listbox' },
          results().map(([kind, name, more, href], index) =>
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
                h('span.cut', name),
                h('span.soft', more),
              ),
            ),
          ),
          search.isPending
            ? h('li.soft', { key: 'pending' }, 'Searching events…')
            : results().length
              ? null
              : h(
                  'li.soft',
                  { key: 'none' },
                  search.text.length === 1
                    ? 'Type two characters or more to search events.'
                    : 'Nothing was found. The search covers what the node reads in a second; an event id finds every event.',
                ),
        ),
      ),
    true,
  );
}
