// The frame around all pages: navigation, dialogs, keys and theme.

import { clusterPage } from './cluster-page.js';
import { deadLettersPage } from './dead-letters-page.js';
import { closeDialog, openDialog, overlay } from './dialogs.js';
import { h, render } from './dom.js';
import { eventPage } from './event-page.js';
import { age, isAtLeast, short, sum } from './format.js';
import { keyPage } from './key-page.js';
import { animate } from './map-motion.js';
import { mapPage } from './map-page.js';
import { map } from './map-view.js';
import { runPage } from './run-page.js';
import { runsPage } from './runs-view.js';
import { openSearch } from './search.js';
import { servicePage, servicesPage } from './services-page.js';
import { connect, signIn, signOut, state, workflowServices } from './store.js';
import { topicPage, topicsPage } from './topics-page.js';

const PAGES = [
  { name: 'Map', hash: '#/', key: 'm' },
  { name: 'Topics', hash: '#/topics', key: 't' },
  { name: 'Services', hash: '#/services', key: 's' },
  { name: 'Workflows', hash: '#/runs', key: 'w' },
  { name: 'Dead letters', hash: '#/dead', key: 'd' },
  { name: 'Cluster', hash: '#/cluster', key: 'c' },
];

function decoded(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part; // Somebody has typed the address.
  }
}
const route = () => location.hash.replace(/^#\/?/, '').split('/').map(decoded);

function page() {
  const [first, ...rest] = route();
  if (state.link === 'locked') return tokenPage();
  if (!state.tick)
    return h(
      'p.soft',
      { key: 'wait' },
      state.link === 'lost' ? 'The node is not responding. Retrying…' : 'Connecting…',
    );
  switch (first) {
    case 'topics':
      return rest[0] ? topicPage(rest[0]) : topicsPage();
    case 'services':
      return rest[0] ? servicePage(rest[0]) : servicesPage();
    case 'runs':
      return rest[2] ? runPage(rest[0], rest[1], rest[2]) : runsPage(rest[0], rest[1]);
    case 'events':
      return eventPage(rest[0]);
    case 'at':
      return eventPage(...rest);
    case 'keys':
      return rest[0] ? keyPage(rest[0]) : topicsPage();
    case 'dead':
      return deadLettersPage(...rest);
    case 'cluster':
      return clusterPage();
    default:
      return mapPage();
  }
}

/** The token is kept as long as the tab and sent as a header, never as a cookie: so no other site can use it. */
function tokenPage() {
  const submit = (event) => {
    event.preventDefault();
    signIn(new FormData(event.target).get('token'));
  };
  return h(
    'form.headline',
    { key: 'token', onsubmit: submit },
    h('h1', 'This node requires a token.'),
    h('p', "Enter your credential's secret, or the token from the http.token setting."),
    sessionStorage.getItem('token')
      ? h('p.bad', { role: 'alert' }, `The node rejected this token: ${state.refusal}.`)
      : null,
    h(
      'div.actions',
      h('input', { type: 'password', name: 'token', 'aria-label': 'Token', autocomplete: 'off' }),
      h('button.button.primary', 'Sign in'),
    ),
  );
}

const ROLES = {
  viewer:
    'You have read-only access to the whole cluster. Payloads, state and error messages are hidden.',
  reader:
    'You have read-only access to the whole cluster, including payloads, state and error messages.',
  team: 'You can view the whole cluster, but you can read and operate only your own services and topics. Your changes are recorded.',
  admin: 'You can see and change everything. Your changes are recorded.',
};

function openCaller() {
  const { name, role, consume, publish, own, expires_at: expiresAt } = state.caller;
  const line = (label, names) => (names.length ? h('p', `${label}: ${names.join(', ')}.`) : null);
  openDialog(() =>
    h(
      'div',
      h('h2', `${name ?? "The nodes' token"} has the ${role} role`),
      h('p', ROLES[role]),
      line('Your services', Object.keys(consume)),
      line('Your topics', own),
      line(own.length ? 'You can also publish to' : 'You can publish to', publish),
      expiresAt
        ? h('p', `Your credential expires on ${new Date(expiresAt).toLocaleString()}.`)
        : null,
      h(
        'div.actions',
        h('button.button', { onclick: signOut }, 'Sign out'),
        h('button.button.primary', { onclick: closeDialog }, 'Close'),
      ),
    ),
  );
}

function callerButton() {
  if (!state.caller || state.link === 'locked') return null;
  const { name, role } = state.caller;
  if (!name && !sessionStorage.getItem('token')) return null;
  return h(
    'button.button.caller',
    { onclick: openCaller, title: ROLES[role] },
    name ? h('span.wide-only', `${name} · `) : null,
    role,
  );
}

function frame() {
  const [first] = route();
  const nodes = state.tick?.nodes ?? [];
  const up = nodes.filter((node) => node.state === 'up').length;
  const isLost = state.link === 'lost';
  const dead = sum(state.tick?.services ?? [], (group) => group.dead_letters);
  const isCurrent = ({ hash }) =>
    hash === `#/${first}` || (hash === '#/topics' && ['events', 'at', 'keys'].includes(first));
  const hasWorkflows = state.tick && workflowServices().length > 0;
  const pages = PAGES.filter((it) => it.hash !== '#/runs' || hasWorkflows || isCurrent(it));
  /** @param {(typeof PAGES)[number]} it */
  const tab = (it) =>
    h(
      'a',
      { key: it.hash, href: it.hash, 'aria-current': isCurrent(it) ? 'page' : null },
      it.name,
      it.key === 'd' && dead ? h('span.soft', ` ${short(dead)}`) : null,
    );
  return [
    h(
      'header.bar',
      { key: 'bar' },
      h(
        'a.brand',
        { href: '#/' },
        h('img', { src: 'icon.svg', alt: '', width: 22, height: 22 }),
        'tidings',
      ),
      h('nav', { 'aria-label': 'Pages' }, pages.map(tab)),
      h(
        'div.tools',
        h(
          'button.search',
          { onclick: () => state.tick && openSearch(PAGES), 'aria-label': 'Search' },
          magnifier(),
          h('span', 'Search events, keys, services'),
          h('kbd', '/'),
        ),
        !nodes.length
          ? null
          : h(
              'a.connection',
              { href: '#/cluster', class: isLost || up < nodes.length ? 'bad' : 'good' },
              state.tick.cell ? `cell ${state.tick.cell.number} · ` : null,
              nodes.length > 1 ? `${up}/${nodes.length}` : nodes[0].name,
            ),
        callerButton(),
        h(
          'button.theme',
          {
            onclick: switchTheme,
            'aria-label': 'Switch between light and dark',
            title: 'Light or dark',
          },
          '◐',
        ),
      ),
    ),
    isLost && state.tick
      ? h(
          'p.disconnected',
          { key: 'disconnected', role: 'status' },
          `Disconnected for ${age(Date.now() - state.tickAt)}. This is the last known state. Reconnecting…`,
        )
      : null,
    h('main', { key: 'main' }, page()),
    overlay.view
      ? h(
          'dialog',
          {
            key: 'dialog',
            class: overlay.isSearch ? 'search' : '',
            onclose: closeDialog,
            onclick: closeOutside,
          },
          overlay.view(),
        )
      : null,
    overlay.message ? h('p.message', { key: 'message', role: 'status' }, overlay.message) : null,
  ].filter(Boolean);
}

const magnifier = () =>
  h(
    'svg',
    { width: 14, height: 14, viewBox: '0 0 14 14', 'aria-hidden': 'true' },
    h('path', {
      d: 'M9.3 9.3 13 13M10.3 6a4.3 4.3 0 1 1-8.6 0 4.3 4.3 0 0 1 8.6 0',
      fill: 'none',
      stroke: 'currentColor',
      'stroke-width': 1.5,
    }),
  );

const closeOutside = (event) => event.target.tagName === 'DIALOG' && closeDialog();

function draw() {
  render(document.getElementById('app'), frame());
  const dialog = document.querySelector('dialog');
  if (dialog && !dialog.open) {
    dialog.showModal();
    /** @type {HTMLElement} */ (dialog.querySelector('input, textarea, .primary'))?.focus();
  }
  const worst = state.tick?.problems[0];
  document.title = isAtLeast(worst, 'warning') ? `${worst.title} · tidings` : 'tidings';
  const stage = document.querySelector('.map');
  // A scroll bar that disappears leaves a little more room. Using it could bring the bar back.
  const isOther = stage && (stage.clientWidth < map.width || map.width + 20 < stage.clientWidth);
  if (isOther) {
    map.width = stage.clientWidth;
    return requestDraw();
  }
  animate(stage?.querySelector('canvas'));
}

let isDrawPending = false;
/** Many changes cause one rendering. */
function requestDraw() {
  if (isDrawPending) return;
  isDrawPending = true;
  requestAnimationFrame(() => {
    isDrawPending = false;
    draw();
  });
}

function switchTheme() {
  const isDark =
    getComputedStyle(document.documentElement).colorScheme === 'dark' ||
    (!document.documentElement.dataset.theme && matchMedia('(prefers-color-scheme: dark)').matches);
  localStorage.setItem('theme', isDark ? 'light' : 'dark');
  applyTheme();
  requestDraw();
}

function applyTheme() {
  const theme = localStorage.getItem('theme');
  if (theme) document.documentElement.dataset.theme = theme;
}

const HELP = [
  ['g then m t s w d c', 'map, topics, services, workflows, dead letters, cluster'],
  ['/', 'search'],
  ['j k', 'next and previous row'],
  ['Enter', 'open the selected row'],
  ['Esc', 'go up one level'],
  ['?', 'show this help'],
];
const openHelp = () =>
  openDialog(() =>
    h(
      'div',
      h('h2', 'Keyboard shortcuts'),
      h(
        'dl.pairs',
        HELP.map(([keys, text]) => [
          h('dt', { key: keys }, h('kbd', keys)),
          h('dd', { key: text }, text),
        ]),
      ),
      h('div.actions', h('button.button.primary', { onclick: closeDialog }, 'Close')),
    ),
  );

/** Moves the focus to another row of the page. */
function step(by) {
  const rows = [...document.querySelectorAll('main tbody tr a[href], main .links a')].filter(
    (link, index, all) =>
      all.findIndex((other) => other.closest('tr, li') === link.closest('tr, li')) === index,
  );
  const current = rows.indexOf(document.activeElement);
  /** @type {HTMLElement} */ (rows[Math.max(0, Math.min(rows.length - 1, current + by))])?.focus();
}

function levelAbove() {
  const [first, second, third] = route();
  if (first === 'runs' && third) return `#/runs/${second}`;
  if (['events', 'at', 'keys'].includes(first)) return '#/topics';
  return second ? `#/${first}` : '#/';
}

let hasPressedG = false;
addEventListener('keydown', (event) => {
  if (
    /** @type {Element} */ (event.target).matches?.('input, textarea, select') ||
    event.metaKey ||
    event.ctrlKey ||
    event.altKey ||
    overlay.view ||
    !state.tick
  )
    return;
  const target = hasPressedG ? PAGES.find((it) => it.key === event.key) : null;
  hasPressedG = event.key === 'g';
  if (target) location.hash = target.hash;
  else if (event.key === '/') openSearch(PAGES);
  else if (event.key === '?') openHelp();
  else if (event.key === 'Escape') location.hash = levelAbove();
  else if (event.key === 'j' || event.key === 'k') step(event.key === 'j' ? 1 : -1);
  else return;
  event.preventDefault();
});

addEventListener('hashchange', () => {
  scrollTo(0, 0);
  requestDraw();
});
addEventListener('resize', requestDraw);
// The age of what is shown grows while there is no connection.
setInterval(() => state.link !== 'live' && requestDraw(), 1000);
applyTheme();
connect(requestDraw);
requestDraw();
