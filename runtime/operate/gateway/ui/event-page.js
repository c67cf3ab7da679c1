// One event: what did each service do with it, and which events followed?

import { h } from './dom.js';
import {
  clock,
  duration,
  eventLink,
  failures,
  keyLink,
  position,
  printable,
  since,
  until,
} from './format.js';
import { keyPage } from './key-page.js';
import { payloadBlock } from './payload.js';
import { byAttention, durationOrResult, resultOf } from './results.js';
import { colour, get, state } from './store.js';

const DEPTH_MAX = 6;
const RELATED_MAX = 8;
/** Events whose groups are shown below the first one. */
const EVENTS_MAX = 40;

export function eventPage(idOrTopic, offset) {
  const isById = offset === undefined;
  const { value: history, error } = historyAt(
    isById
      ? `/v1/events/${encodeURIComponent(idOrTopic)}`
      : `/v1/topics/${idOrTopic}/events/${offset}`,
  );
  // Ids and keys look alike.
  if (isById && isNotFound(error)) return keyPage(idOrTopic, error.detail);
  if (error) {
    return h(
      'div.empty',
      { key: 'missing' },
      h('b', 'This event was not found.'),
      h('p', error.detail),
      h('a', { href: '#/topics' }, 'All topics'),
    );
  }
  if (!history?.event) return h('p.soft', { key: 'loading' }, 'Loading…');
  const { event, topic, groups, caused_by: cause } = history;
  const publishers = state.tick.topics.find((it) => it.name === topic)?.publishers ?? [];
  const publisher = !cause && publishers.length === 1 ? `, by ${publishers[0]}` : '';
  return h(
    'div',
    { key: `event ${event.id}` },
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
          pair(
            'Key',
            event.key
              ? h('a.code.as-sent', { href: keyLink(event.key) }, h('u', printable(event.key)))
              : 'none, so it is not ordered',
          ),
          pair('Id', h('span.code', event.id)),
          (event.headers ?? []).map(([name, value]) => pair(name, h('span.code.as-sent', value))),
        ),
        h('pre.data', payloadBlock(event)),
        h('p.soft.small', history.note[0].toUpperCase() + history.note.slice(1), '.'),
      ),
    ),
  );
}

/** The search for an id that does not exist is expensive, so it is repeated seldom. */
function historyAt(path) {
  return get(path, isNotFound(get(path).error) ? 15e3 : 1000);
}

/** The event does not exist, or the search for it ran out of time. */
const isNotFound = (error) => error?.status === 404 || error?.code === 'T0311';

const pair = (name, value) => [h('dt', name), h('dd', value)];

/** Green only if a handler has finished the event, and the results of all other groups are known. */
function toneOf(groups) {
  const has = (name) => groups.some((group) => resultOf(group).name === name);
  if (has('dead')) return 'bad';
  if (groups.some((group) => group.state !== 'settled')) return 'warn';
  return has('handled') && !has('unknown') ? 'good' : 'soft';
}

/** For example "retrying in mail; ignored by billing and tracking; handled by dispatch". */
function resultText(groups) {
  if (!groups.length) return 'stored; no service subscribes to it';
  const names = new Intl.ListFormat('en-GB');
  const describe = (alike) => {
    const areAll = alike.length === groups.length && groups.length > 1;
    const who = areAll
      ? `all ${groups.length} groups`
      : names.format(alike.map((group) => group.group));
    const { name, text } = resultOf(alike[0]);
    return `${text} ${alike[0].state === 'settled' ? 'by' : 'in'} ${who}${name === 'unknown' ? ', outcome unknown' : ''}`;
  };
  const byResult = Map.groupBy(groups.toSorted(byAttention), (group) => resultOf(group).name);
  return [...byResult.values()].map(describe).join('; ');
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

/** A service that runs everywhere is one row for all nodes that settled the event in the same way. */
function merge(groups) {
  const merged = new Map();
  for (const group of groups) {
    const name = group.state === 'settled' ? group.service : group.group;
    const key = `${name} ${resultOf(group).name}`;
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
        : { ...group, name, n: 1 },
    );
  }
  return [...merged.values()];
}

/** Time grows by powers of ten, so that a handler of 2 ms and a back-off of 30 s both show. */
function traceView(history) {
  const rows = rowsOf(history);
  const start = Date.parse(history.stored_at);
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
  // No handler ran for an ignored event, so there is no time to show.
  const attempts = group.attempt_history.filter((attempt) => attempt.outcome !== 'ignored');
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
  const { tone = 'soft', help } = resultOf(group);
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
      h('span', { class: tone }, durationOrResult(group)),
    ),
    group.waits_for
      ? h('div.failures', h('p.warn', `It waits for ${group.waits_for.text}.`))
      : null,
    group.uncounted_attempts ? h('div.failures', h('p.soft', failures(group))) : null,
    help ? h('div.failures', h('p.soft', help)) : null,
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
