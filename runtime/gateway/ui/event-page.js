// One event: what did each service do with it, and which events followed?

import { h } from './dom.js';
import { clock, duration, eventLink, position, since, until } from './format.js';
import { STATES } from './map-page.js';
import { colour, get, state } from './store.js';

const DEPTH_MAX = 6;
const RELATED_MAX = 8;
/** Events whose groups are shown below the first one. */
const EVENTS_MAX = 40;

export function eventPage(idOrTopic, offset) {
  const page =
    offset === undefined ? null : get(`/v1/topics/${idOrTopic}/events?from=${offset}&limit=1`);
  const id = page ? page.value?.events[0]?.id : idOrTopic;
  const { value: history, error } = id ? get(`/v1/events/${encodeURIComponent(id)}`, 1000) : page;
  if (error || page?.value?.events.length === 0) {
    return h(
      'div.empty',
      { key: 'missing' },
      h('b', 'This event was not found.'),
      h('p', error?.detail ?? 'It is no longer stored.'),
      h('a', { href: '#/topics' }, 'All topics'),
    );
  }
  if (!history?.event) return h('p.soft', { key: 'loading' }, 'Loading…');
  const { event, topic, groups, caused_by: cause } = history;
  const publishers = state.tick.topics.find((it) => it.name === topic)?.publishers ?? [];
  const publisher = !cause && publishers.length === 1 ? `, by ${publishers[0]}` : '';
  return h(
    'div',
    { key: `event ${id}` },
    h(
      'div.title',
      h('i.dot', { class: colour(topic) }),
      h('h1', event.type),
      h('span', { class: toneOf(groups) }, resultText(groups)),
    ),
    cause
      ? h(
          'p.cause',
          'Emitted by ',
          h('a', { href: `#/services/${cause.service}` }, cause.service),
          ' while it handled ',
          h(
            'a',
            { href: eventLink(cause) },
            h('i.dot', { class: colour(cause.topic) }),
            cause.type,
          ),
        )
      : null,
    h(
      'div.columns.event',
      traceView(history),
      h(
        'section',
        h(
          'dl.pairs',
          pair('Offset', h('a.code', { href: `#/topics/${topic}` }, position(topic, event))),
          pair('Published', `${clock(event.time, true)}, ${since(event.time)} ago${publisher}`),
          pair('Key', event.key ? h('span.code', event.key) : 'none, so it is not ordered'),
          pair('Id', h('span.code', event.id)),
          (event.headers ?? []).map(([name, value]) => pair(name, h('span.code', value))),
        ),
        h(
          'pre.data',
          event.data === null ? event.data_base64 : JSON.stringify(event.data, null, 2),
        ),
        h('p.soft.small', history.note[0].toUpperCase() + history.note.slice(1), '.'),
      ),
    ),
  );
}

const pair = (name, value) => [h('dt', { key: `${name}:` }, name), h('dd', { key: name }, value)];

const toneOf = (groups) =>
  groups.some((group) => group.state === 'dead')
    ? 'bad'
    : groups.some((group) => group.state !== 'settled')
      ? 'warn'
      : 'good';

function resultText(groups) {
  if (!groups.length) return 'stored; no service subscribes to it';
  const open = groups.filter((group) => group.state !== 'settled');
  if (!open.length)
    return `handled by ${groups.length === 1 ? groups[0].group : `all ${groups.length} groups`}`;
  return [...Map.groupBy(open, (group) => STATES[group.state])]
    .map(([text, of]) => `${text} in ${of.map((group) => group.group).join(' and ')}`)
    .join(', ');
}

/** All rows of the trace: each group, below it the events that it emitted, and what became of those. */
function rowsOf(history, depth = 0, left = { events: EVENTS_MAX }) {
  return merge(history.groups).flatMap((group) => [
    { kind: 'group', depth, topic: history.topic, group },
    ...group.emitted.slice(0, RELATED_MAX).flatMap((related) => {
      const next =
        depth < DEPTH_MAX && left.events-- > 0
          ? get(`/v1/events/${encodeURIComponent(related.id)}`, 1500).value
          : null;
      return [
        { kind: 'event', depth: depth + 1, related },
        ...(next ? rowsOf(next, depth + 1, left) : []),
      ];
    }),
  ]);
}

/** A service that runs everywhere is one row for all nodes that are done. */
function merge(groups) {
  const merged = new Map();
  for (const group of groups) {
    const key = group.state === 'settled' ? group.service : group.group;
    const before = merged.get(key);
    merged.set(
      key,
      before
        ? {
            ...before,
            n: before.n + 1,
            attempt_history: [...before.attempt_history, ...group.attempt_history],
            emitted: [...before.emitted, ...group.emitted],
          }
        : { ...group, name: key, n: 1 },
    );
  }
  return [...merged.values()];
}

/** Time grows by powers of ten, so that a handler of 2 ms and a back-off of 30 s both show. */
function traceView(history) {
  const rows = rowsOf(history);
  const start = Date.parse(history.event.time);
  const times = rows.flatMap((row) =>
    row.related
      ? [row.related.time]
      : [
          ...row.group.attempt_history.map((attempt) => attempt.at),
          row.group.next_attempt_at ?? start,
        ],
  );
  const span =
    Math.max(
      20,
      ...times.map((time) => (typeof time === 'number' ? time : Date.parse(time)) - start),
    ) * 1.2;
  const left = (ms) =>
    Math.min(100, (Math.log10(Math.max(0, ms) + 1) / Math.log10(span + 1)) * 100);
  const marks = [
    [10, '10 ms'],
    [100, '100 ms'],
    [1e3, '1 s'],
    [10e3, '10 s'],
    [60e3, '1 min'],
    [600e3, '10 min'],
    [3600e3, '1 h'],
    [86400e3, '1 day'],
  ];
  const shown = marks.filter(([ms]) => ms < span && left(ms) > 12 && left(ms) < 97);
  return h(
    'section.trace',
    h(
      'div.axis',
      h('span', 'stored'),
      shown.map(([ms, name]) => h('span', { key: name, style: { left: `${left(ms)}%` } }, name)),
    ),
    rows.length
      ? rows.map((row, index) =>
          row.kind === 'event' ? relatedRow(row, start, left) : groupRow(row, start, left, index),
        )
      : h('p.soft', 'No service subscribes to this topic.'),
  );
}

const indent = (depth) => ({ 'padding-left': `${depth * 18}px` });

function relatedRow({ depth, related }, start, left) {
  return h(
    'div.row',
    { key: related.id, class: colour(related.topic) },
    h(
      'a.cut',
      { href: eventLink(related), style: indent(depth) },
      h('i.dot'),
      h('u', related.type),
    ),
    h(
      'div.time',
      h('i.emitted', { style: { left: `${left(Date.parse(related.time) - start)}%` } }),
    ),
    h('span.soft', 'emitted'),
  );
}

function groupRow({ depth, topic, group }, start, left, index) {
  const attempts = group.attempt_history;
  const done = attempts.find((attempt) => attempt.outcome === 'done');
  const failed = attempts.filter((attempt) => attempt.message);
  const bar = (attempt) => {
    const end = Date.parse(attempt.at) - start;
    const from = left(end - attempt.duration_us / 1000);
    const title = `attempt ${attempt.attempt} on ${attempt.node}: ${attempt.outcome} after ${duration(attempt.duration_us / 1000)}`;
    return h('i.attempt', {
      class: attempt.outcome,
      title,
      style: { left: `${from}%`, width: `${Math.max(0.7, left(end) - from)}%` },
    });
  };
  const tone = { dead: 'bad', retrying: 'warn', paused: 'warn' }[group.state] ?? 'soft';
  return h(
    'div',
    { key: `${index} ${group.name}` },
    h(
      'div.row',
      { class: colour(topic) },
      h(
        'a.cut',
        { href: `#/services/${group.service}`, style: indent(depth) },
        h('b', group.name),
        group.n > 1 ? h('span.soft', ` on ${group.n} nodes`) : null,
      ),
      h(
        'div.time',
        attempts.map(bar),
        group.next_attempt_at
          ? h('i.next', {
              title: 'next attempt',
              style: { left: `${left(Date.parse(group.next_attempt_at) - start)}%` },
            })
          : null,
      ),
      h(
        'span',
        { class: tone },
        done && group.state === 'settled' ? duration(done.duration_us / 1000) : STATES[group.state],
      ),
    ),
    failed.length
      ? failedAttempts(group, failed)
      : group.error
        ? h('div.failures', h('p.code', group.error))
        : null,
  );
}

/** The last attempts in words. An error that repeats is shown once. */
function failedAttempts(group, failed) {
  const last = failed.slice(-5);
  const isOne = last.every((attempt) => attempt.message === last[0].message);
  return h(
    'div.failures',
    isOne ? h('p.code', last[0].message) : null,
    failed.length > 5 ? h('p.soft', `${failed.length - 5} earlier attempts`) : null,
    last.map((attempt) =>
      h(
        'p',
        { key: attempt.at },
        h('span.soft', clock(attempt.at, true)),
        ` attempt ${attempt.attempt} on ${attempt.node}, worker ${attempt.worker}`,
        isOne ? null : h('span.code', ` ${attempt.message}`),
      ),
    ),
    group.next_attempt_at ? h('p.warn', `next attempt ${until(group.next_attempt_at)}`) : null,
  );
}
