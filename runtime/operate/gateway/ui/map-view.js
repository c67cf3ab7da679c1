// The map: topics and services with the lines between them, and the dots that stand for events.

import { otherEnd } from './bridge-view.js';
import { h } from './dom.js';
import { age, clientName, count, duration, number, rate, short, since, sum } from './format.js';
import { layOut, stack } from './layout.js';
import { isHidden, selection, toggleHidden, TOPICS_MAX, topicsOf } from './map-selection.js';
import {
  colour,
  hasLastingWork,
  isInstance,
  ownTopics,
  services,
  state,
  stateOf,
  update,
} from './store.js';

const NARROW = 720;
const CARD = { width: 214, height: 76 };
const SMALL_CARD = { width: 84, height: 48 };
/** A map that would have to shrink further scrolls instead. */
const ZOOM_MIN = 0.78;
const TOPIC_HEIGHT = 30;
const TRAY_ROW = 22;

/** @typedef {{ from: string, to: string, path: string, end: { x: number, y: number } }} Line */
/** @typedef {{ id: string, kind: string, name: string, width: number, height: number, x?: number, y?: number, column?: number, publishers?: string[] }} Box */

/** What the page shows of the map now. */
export const map = {
  width: 0,
  /** @type {{ nodes: Box[], lines: Line[], width: number, height: number }} */
  plan: null,
  key: '',
  over: null,
  node: null,
  isSmall: false,
};

const pen = document.createElement('canvas').getContext('2d');
function textWidth(text) {
  pen.font = '700 13.5px Text, system-ui, sans-serif';
  return Math.ceil(pen.measureText(text).width);
}

/** @param {ServiceSummary} service */
const isWaiting = (service) => Boolean(service.problem) && service.lag > 5;

/**
 * A card is as wide as its name needs.
 * @param {ServiceSummary} service
 */
function cardSize(service, isSmall) {
  const name = textWidth(service.name);
  if (isSmall) {
    const text = Math.max(name, service.problem ? textWidth(stateOf(service)) : 0);
    return { ...SMALL_CARD, width: Math.max(SMALL_CARD.width, text + 26) };
  }
  const [beside, tray] = isWaiting(service) ? [130, TRAY_ROW] : [84, 0];
  return { width: Math.max(CARD.width, name + beside), height: CARD.height + tray };
}

/**
 * @param {ReturnType<typeof selection>} selected
 * @returns {Box[]}
 */
function nodesOf({ topics, services: shown, clients }, isSmall) {
  const targets = (name) =>
    topics.filter((topic) => topic.publishers.includes(name)).map((topic) => `t:${topic.name}`);
  return [
    ...clients.map((name) => ({
      id: `c:${name}`,
      kind: 'client',
      name,
      width: textWidth(clientName(name)) + 20,
      height: TOPIC_HEIGHT,
      targets: targets(name),
    })),
    ...shown.map((service) => ({
      id: `s:${service.name}`,
      kind: 'service',
      name: service.name,
      ...cardSize(service, isSmall),
      targets: targets(service.name),
    })),
    ...topics.map((topic) => ({
      id: `t:${topic.name}`,
      kind: 'topic',
      name: topic.name,
      width: textWidth(topic.name) + (isSmall ? 30 : 82),
      height: TOPIC_HEIGHT,
      targets: shown
        .filter((service) => service.topics.includes(topic.name))
        .map((service) => `s:${service.name}`),
    })),
  ];
}

/**
 * The topics as a wide map has them from left to right.
 * @param {ReturnType<typeof selection>} selected
 */
function inOrderOfFlow(selected) {
  const nodes = nodesOf(selected, true);
  layOut(nodes, NARROW);
  /** @param {Api.Topic} topic */
  const column = ({ name }) => nodes.find((node) => node.id === `t:${name}`).column;
  return selected.topics.toSorted((a, b) => column(a) - column(b));
}

/** Computes the places again if anything that they depend on has changed. */
function plan() {
  const selected = selection();
  const key = JSON.stringify([map.width, nodesOf(selected, false)]);
  if (key === map.key) return map.plan;
  map.key = key;
  if (map.width < NARROW) {
    map.isSmall = selected.services.length > 4;
    const topics = inOrderOfFlow(selected).map((topic) => ({
      topic: {
        id: `t:${topic.name}`,
        kind: 'topic',
        name: topic.name,
        width: textWidth(topic.name) + (map.isSmall ? 30 : 82),
        height: TOPIC_HEIGHT,
        publishers: topic.publishers,
      },
      readers: selected.services
        .filter((it) => it.topics.includes(topic.name))
        .map((it) => ({
          id: `s:${it.name}@${topic.name}`,
          kind: 'service',
          name: it.name,
          height: cardSize(it, map.isSmall).height,
        })),
    }));
    map.plan = stack(topics, map.width);
    return map.plan;
  }
  for (const isSmall of [false, true]) {
    const nodes = nodesOf(selected, isSmall);
    map.isSmall = isSmall;
    map.plan = { nodes, ...layOut(nodes, map.width) };
    if (map.plan.width <= map.width + 1 && map.plan.height < 900) break;
  }
  return map.plan;
}

export function mapView() {
  if (!map.width) return h('div.map', { key: 'map' });
  const { nodes, lines, width, height } = plan();
  const near = highlighted();
  const isFar = (id) => near && !near.has(id.split('@')[0]);
  /** @param {Line} line */
  const classOf = (line) =>
    `${colour(topicOf(line))}${isFar(line.from) || isFar(line.to) ? ' far' : ''}`;
  const stage = {
    zoom: Math.max(ZOOM_MIN, Math.min(1, map.width / Math.ceil(width))),
    width: `${width}px`,
    height: `${height + 8}px`,
    'margin-left': `${Math.max(0, (map.width - width) / 2)}px`,
  };
  return h(
    'div.map',
    { key: 'map' },
    h(
      'div.stage',
      { style: stage },
      h(
        'svg.lines',
        { width, height: height + 8, 'aria-hidden': 'true' },
        lines.map((line) => h('path', { d: line.path, class: classOf(line) })),
        lines.map((line) => h('polygon', { points: arrowhead(line.end), class: classOf(line) })),
      ),
      nodes.map((node) => nodeView(node, isFar(node.id))),
      h('canvas', { key: 'dots', 'aria-hidden': 'true' }),
    ),
  );
}

/** Every line ends towards the right. */
const arrowhead = ({ x, y }) => `${x + 1},${y} ${x - 9},${y - 5} ${x - 9},${y + 5}`;

/** The services that read most topics stand below the map, with the colours of their topics instead of lines. */
export function catchAllsView() {
  const near = map.plan && highlighted();
  return selection().catchAlls.map((service) => {
    const [id, topics, nAll] = [`s:${service.name}`, topicsOf(service), ownTopics().length];
    const { width, height } = cardSize(service, map.isSmall);
    const style = { width: `${width}px`, height: `${height}px` };
    return h(
      'div.catch-all',
      { key: id },
      serviceCard(service, { ...pointing(id), class: near && !near.has(id) ? 'far' : '', style }),
      h(
        'div',
        h(
          'p.soft',
          topics.length === nAll
            ? `reads all ${nAll} topics`
            : `reads ${topics.length} of ${nAll} topics`,
        ),
        topics.slice(0, TOPICS_MAX).map((name) => h('i.dot', { class: colour(name), title: name })),
      ),
    );
  });
}

/** @param {Line} line */
export const topicOf = ({ from, to }) => (from.startsWith('t:') ? from : to).slice(2).split('@')[0];

/** The parts that are not dimmed: those connected to what the pointer is on, or those on the chosen node. */
function highlighted() {
  if (map.node) {
    const here = services().filter((service) =>
      service.places.some((place) => place.node === map.node),
    );
    return new Set(
      here.flatMap((it) => [
        `s:${it.name}`,
        ...[...it.topics, ...it.publishes].map((topic) => `t:${topic}`),
      ]),
    );
  }
  if (!map.over) return null;
  const ends = map.plan.lines.map((line) => [line.from, line.to].map((id) => id.split('@')[0]));
  for (const { name, topics } of selection().catchAlls)
    ends.push(...topics.map((topic) => [`t:${topic}`, `s:${name}`]));
  return new Set([map.over, ...ends.filter((pair) => pair.includes(map.over)).flat()]);
}

/** The handlers that highlight the neighbours of a part while the pointer is on it. */
function pointing(id) {
  const point = (over) => () => {
    map.over = over;
    update();
  };
  return { onmouseenter: point(id), onmouseleave: point(null) };
}

/** @param {Box} node */
function nodeView(node, isFar) {
  const common = {
    key: node.id,
    class: isFar ? 'far' : '',
    ...pointing(node.id.split('@')[0]),
    style: {
      left: `${node.x}px`,
      top: `${node.y}px`,
      width: `${node.width}px`,
      height: `${node.height}px`,
    },
  };
  if (node.kind === 'client') return h('span.client', common, clientName(node.name));
  if (node.kind === 'service')
    return serviceCard(
      services().find((service) => service.name === node.name),
      common,
    );
  const topic = state.tick.topics.find((it) => it.name === node.name);
  const publishers = node.publishers?.map(clientName).join(', ');
  return h(
    'a.topic',
    {
      ...common,
      class: `${common.class} ${colour(node.name)}`,
      href: `#/topics/${node.name}`,
      title: `topic ${node.name}: ${count(topic.end, 'event')}`,
    },
    h('b', node.name),
    map.isSmall ? null : h('span', rate(topic.published_per_second)),
    publishers ? h('i', `from ${publishers}`) : null,
  );
}

/** @param {ServiceSummary} service */
function serviceCard(service, common) {
  const { name, problem, tone, lag, dead, rate: handled } = service;
  // With only its rate, such a service would look idle.
  const hasLongJob = service.running > 0 && hasLastingWork(service) && handled < 1;
  const summary = service.openRuns ? `${short(service.openRuns)} open` : rate(handled);
  return h(
    'a.service',
    {
      ...common,
      class: `${common.class} ${tone}${map.isSmall ? ' small' : ''}`,
      href: `#/services/${name}`,
      title: `${rate(handled)} handled, ${rate(service.skippedRate)} skipped, ${rate(service.ignoredRate)} ignored`,
    },
    h(
      'header',
      h('b', name),
      map.isSmall
        ? null
        : h(
            'span',
            isWaiting(service)
              ? `${short(Math.max(0, lag - service.running))} pending`
              : rate(handled),
          ),
    ),
    map.isSmall ? null : workersLine(service),
    !map.isSmall && isWaiting(service) ? trayView(service) : null,
    map.isSmall && !problem
      ? h('p.soft', hasLongJob ? `${short(service.running)} running` : summary)
      : h(
          'p',
          cardStatus(service),
          dead && !map.isSmall ? h('span.soft', `${short(dead)} dead`) : null,
        ),
  );
}

/** @param {ServiceSummary} service */
function cardStatus(service) {
  const { problem, bridge, openRuns, main, places } = service;
  if (problem) {
    const time = problem.since && !map.isSmall ? ` for ${since(problem.since)}` : '';
    return h('span.ink', stateOf(service), time);
  }
  if (bridge) return h('span.soft.cut', otherEnd(bridge));
  if (hasLastingWork(service))
    return h('span.soft', `${short(service.running)} running, ${short(service.waiting)} waiting`);
  if (openRuns) return h('span.soft', count(openRuns, 'open run'));
  const nWorkers = sum(places, (place) => place.running);
  const latency = main.handler_ms ? `, ${duration(main.handler_ms.p50)} each` : '';
  return h('span.soft', count(nWorkers, 'worker'), latency);
}

/**
 * The workers, and beside them the events that they have no handler for.
 * @param {ServiceSummary} service
 */
function workersLine(service) {
  if (!service.ignoredRate) return workersView(service);
  const hasRoom = service.places.length === 1 && service.places[0].workers <= 8;
  const nodes = h('span.soft.cut', service.places.map((place) => place.node).join(' '));
  return h(
    'p',
    hasRoom ? workersView(service) : nodes,
    h('span.soft', `${rate(service.ignoredRate)} ignored`),
  );
}

/** Instances that a card has room to name. */
const PLACES_MAX = 4;

/**
 * One square for each worker, by node or instance. Busy ones are dark, and those that do not run are hollow.
 * @param {ServiceSummary} service
 */
export function workersView(
  service,
  of = service.places,
  areNamed = state.tick.nodes.length > 1 || of.some(isInstance),
) {
  const total = sum(of, (place) => place.workers);
  if (!total) return null;
  const nBusy = sum(of, (place) => place.busy);
  const busy = nBusy ? `, ${number(nBusy)} busy` : '';
  if (of.length > PLACES_MAX && of.some(isInstance))
    return h(
      'span.soft',
      `${count(
        sum(of, (place) => place.running),
        'worker',
      )} in ${of.filter((place) => place.running).length} processes${busy}`,
    );
  if (total > 18)
    return h(
      'span.soft',
      of.map((place) => `${areNamed ? `${place.node}: ` : ''}${place.running}`).join(' · ') + busy,
    );
  return h(
    'span.workers',
    { role: 'img', 'aria-label': count(total, 'worker') + busy },
    of.map((place) => [
      areNamed
        ? h('small', { key: place.node, class: place.running ? '' : 'lost' }, place.node)
        : null,
      Array.from({ length: place.workers }, (_, index) =>
        h('i', {
          key: `${place.node}.${index}`,
          class: index >= place.running ? 'lost' : index < place.busy ? 'busy' : '',
        }),
      ),
    ]),
  );
}

/**
 * Pending events. It grows with the logarithm of the lag, so it never shrinks while the lag grows.
 * @param {ServiceSummary} service
 */
function trayView({ lag, main }) {
  const fullest = main.subscriptions.toSorted((a, b) => b.lag - a.lag)[0];
  const percent = Math.min(100, (Math.log10(lag + 1) / 6) * 100);
  return h(
    'div.tray',
    {
      class: colour(fullest.topic),
      title: `${number(lag)} events pending, the oldest for ${age(main.oldest_unsettled_ms)}`,
    },
    h('i', { style: { width: `${percent}%` } }),
  );
}

export function legend(eventsPerDot) {
  const [{ nodes }, topics] = [state.tick, ownTopics()];
  const choose = (name) => () => {
    map.node = map.node === name ? null : name;
    update();
  };
  return h(
    'div.legend',
    h(
      'span',
      eventsPerDot === 1 ? 'One dot is one event.' : `One dot is ${number(eventsPerDot)} events.`,
    ),
    h(
      'span',
      map.isSmall
        ? 'Lines are topics, and boxes are services.'
        : 'Lines are topics, boxes are services, and squares are workers. Busy workers stand out.',
    ),
    topics.length > TOPICS_MAX
      ? h(
          'a',
          { href: '#/topics' },
          `Showing the ${TOPICS_MAX} busiest of ${number(topics.length)} topics.`,
        )
      : null,
    nodes.length > 1
      ? h(
          'span',
          'Show node ',
          nodes.map((node) =>
            h(
              'button.node',
              {
                key: node.name,
                class: node.state === 'up' ? '' : 'lost',
                'aria-pressed': String(map.node === node.name),
                onclick: choose(node.name),
              },
              node.name,
              node.state === 'up' ? '' : ' (down)',
            ),
          ),
        )
      : null,
    hidingView(),
  );
}

/** A button for each hidden service, and a menu that hides another one. */
function hidingView() {
  const visible = services().filter((service) => !isHidden(service));
  /** @param {{ target: HTMLSelectElement }} event */
  const hide = ({ target }) => {
    toggleHidden(target.value);
    target.selectedIndex = 0;
  };
  /** @param {ServiceSummary} service */
  const showButton = ({ name }) =>
    h('button', { key: name, onclick: () => toggleHidden(name) }, `Show ${name}`);
  return h(
    'span.hiding',
    services().filter(isHidden).map(showButton),
    visible.length > 1
      ? h(
          'select',
          { key: 'hide a service', 'aria-label': 'Hide a service', onchange: hide },
          h('option', 'Hide a service…'),
          visible.map(({ name }) => h('option', { key: name }, name)),
        )
      : null,
  );
}
