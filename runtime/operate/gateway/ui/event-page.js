// One event: what did each service do with it, and which events followed?

import { answersView } from './answers-view.js';
import { chainOf, chainView, stepLink, stepName } from './chain-view.js';
import { h } from './dom.js';
import {
  clientName,
  clock,
  duration,
  failures,
  keyLink,
  list,
  offsetOf,
  position,
  printable,
  runTime,
  since,
  until,
} from './format.js';
import { keyPage } from './key-page.js';
import { payloadBlock } from './payload.js';
import {
  byAttention,
  durationOrResult,
  isPassive,
  merge,
  passiveText,
  prepositionOf,
  resultOf,
} from './results.js';
import { progressView, stackView, stepsView } from './steps-view.js';
import { colour, get, topicNamed } from './store.js';
import { actionOf } from './work-view.js';

export function eventPage(idOrTopic, offset) {
  const isById = offset === undefined;
  const { value: history, error } = historyAt(
    isById
      ? `/v1/events/${encodeURIComponent(idOrTopic)}?related=false`
      : `/v1/topics/${idOrTopic}/events/${offset}?related=false`,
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
  const { event, topic, services: groups } = history;
  const chain = chainOf(history);
  const step = chain.value?.events.find((it) => it.topic === topic && it.id === event.id);
  const cause = chain.value?.events[step?.cause?.index];
  return h(
    'div',
    { key: `event ${event.id}` },
    h(
      'div.title',
      h('i.dot', { class: colour(topic) }),
      h('h1', stepName(step ?? event)),
      h('span', { class: toneOf(groups) }, resultText(groups)),
    ),
    cause
      ? h(
          'p.cause',
          verbOf(step),
          h('a', { href: `#/services/${step.cause.service}` }, step.cause.service),
          ' while it handled ',
          h(
            'a',
            { href: stepLink(cause) },
            h('i.dot', { class: colour(cause.topic) }),
            stepName(cause),
          ),
        )
      : null,
    h(
      'div.columns.event',
      h('div', traceView(history), answersView(topic, event), chainView(chain, step)),
      h(
        'section',
        h(
          'dl.pairs',
          pair('Offset', h('a.code', { href: `#/topics/${topic}` }, position(topic, event))),
          pair(
            'Published',
            `${clock(event.time, true)}, ${since(event.time)} ago${publisherOf(history)}`,
          ),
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
      ),
    ),
  );
}

/** @param {Api.ChainEvent} event */
function verbOf({ timer, request, answers }) {
  if (timer) return 'Set by ';
  return request || answers ? 'Asked by ' : 'Emitted by ';
}

/**
 * Only an event that came over HTTP names its publisher. Otherwise the only known publisher of its topic is a good guess.
 * @param {Api.DeliveryHistory} history
 */
function publisherOf({ topic, event, published_by: client }) {
  if (client) return `, by ${client}`;
  const publishers = topicNamed(topic)?.publishers ?? [];
  const isEmitted = event.headers?.some(([name]) => name === 'causationid');
  return publishers.length === 1 && !isEmitted ? `, probably by ${clientName(publishers[0])}` : '';
}

/**
 * The search for an id that does not exist is expensive, so it is repeated seldom.
 * @param {`/v1/events/${string}` | `/v1/topics/${string}/events/${string}`} path
 */
function historyAt(path) {
  return get(path, isNotFound(get(path).error) ? 15e3 : 1000);
}

/**
 * The event does not exist, or the search for it ran out of time.
 * @param {Api.Problem} error
 */
const isNotFound = (error) => error?.status === 404 || error?.code === 'T0311';

const pair = (name, value) => [h('dt', name), h('dd', value)];

/**
 * Green only if a handler has finished the event, and the results of all other groups are known.
 * @param {Api.ServiceDelivery[]} groups
 */
function toneOf(groups) {
  const has = (name) => groups.some((group) => resultOf(group).name === name);
  if (has('dead')) return 'bad';
  if (has('retrying') || has('paused')) return 'warn';
  if (groups.some((group) => group.state !== 'settled')) return 'soft';
  return has('handled') && !has('unknown') && !has('dead_lettered') ? 'good' : 'soft';
}

/**
 * For example "retrying in mail; handled by billing and dispatch". Passive groups are named only if all are passive.
 * @param {Api.ServiceDelivery[]} groups
 */
function resultText(groups) {
  if (!groups.length) return 'stored; no service subscribes to it';
  /** @param {Api.ServiceDelivery[]} alike */
  const describe = (alike) => {
    const areAll = alike.length === groups.length && groups.length > 2;
    const who = areAll
      ? `all ${groups.length} services`
      : list(alike.map((group) => group.service));
    const { text } = resultOf(alike[0]);
    return `${text} ${prepositionOf(alike[0])} ${who}`;
  };
  const named = groups.every(isPassive) ? groups : groups.filter((group) => !isPassive(group));
  const byResult = Map.groupBy(named.toSorted(byAttention), (group) => resultOf(group).name);
  return [...byResult.values()].map(describe).join('; ');
}

/**
 * Time grows by powers of ten, so that a handler of 2 ms and a back-off of 30 s both show.
 * @param {Api.DeliveryHistory} history
 */
function traceView({ topic, event, services: groups, note, stored_at: storedAt }) {
  if (!groups.length) return h('section', h('p.soft', 'No service subscribes to this topic.'));
  const start = Date.parse(storedAt);
  const times = groups.flatMap((group) => [
    ...group.attempt_history.map((attempt) => attempt.at),
    group.next_attempt_at ?? group.cancelled_at ?? storedAt,
    group.state === 'running'
      ? new Date(group.since_ms + group.duration_ms).toISOString()
      : storedAt,
  ]);
  const span = Math.max(20, ...times.map((time) => Date.parse(time) - start)) * 1.2;
  const left = (ms) =>
    Math.min(100, (Math.log10(Math.max(0, ms) + 1) / Math.log10(span + 1)) * 100);
  /** @type {[number, string][]} */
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
  const shown = marks.filter(([ms]) => ms < span && left(ms) > 12 && left(ms) < 93);
  /** @param {Api.ServiceDelivery[]} some */
  const rows = (some) => merge(some).map((group) => groupRow(topic, event, group, start, left));
  const folded = groups.every(isPassive) ? [] : groups.filter(isPassive);
  return h(
    'section.trace',
    h(
      'div.axis',
      h('span', 'stored'),
      shown.map(([ms, name]) => h('span', { key: name, style: { left: `${left(ms)}%` } }, name)),
    ),
    rows(groups.filter((group) => !folded.includes(group))),
    folded.length
      ? h('details', { key: 'passive' }, h('summary.soft', passiveText(folded)), rows(folded))
      : null,
    note ? h('p.soft', { key: 'note' }, `Note: ${note}.`) : null,
  );
}

/**
 * @param {string} topic
 * @param {Api.Event} event
 * @param {ReturnType<typeof merge>[number]} group
 */
function groupRow(topic, event, group, start, left) {
  // No handler ran for an ignored event, so there is no time to show.
  const attempts = group.attempt_history.filter((attempt) => attempt.outcome !== 'ignored');
  const failed = attempts.filter((attempt) => attempt.message);
  /** @param {Api.Attempt} attempt */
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
  const isRunning = group.state === 'running';
  const showsNextAttempt =
    failed.length > 0 && group.next_attempt_at && group.waits_for?.reason === 'retry';
  const letter =
    group.state === 'dead'
      ? get(`/v1/services/${group.service}/dead/${topic}/${offsetOf(event)}`, 5000).value
      : null;
  return h(
    'div',
    { key: group.service, class: colour(topic) },
    h(
      'div.row',
      h(
        'a.cut',
        { href: `#/services/${group.base_service}` },
        h('b', group.name),
        group.n > 1 ? h('span.soft', ` × ${group.n}`) : null,
      ),
      h(
        'div.time',
        attempts.map(bar),
        isRunning ? runningBar(group, start, left) : null,
        group.next_attempt_at
          ? h('i.next', {
              title: 'next attempt',
              style: { left: `${left(Date.parse(group.next_attempt_at) - start)}%` },
            })
          : null,
        group.cancelled_at
          ? h('i.attempt.cancelled', {
              key: 'cancelled',
              title: 'cancelled',
              style: { left: `${left(Date.parse(group.cancelled_at) - start)}%`, width: '0.7%' },
            })
          : null,
      ),
      h('span', { class: tone }, durationOrResult(group)),
    ),
    group.uncounted_attempts ? h('div.failures', h('p.soft', failures(group))) : null,
    help ? h('div.failures', h('p.soft', help)) : null,
    failed.length
      ? failedAttempts(group, failed)
      : group.error
        ? h('div.failures', h('p.code', group.error))
        : null,
    h(
      'div.failures.job',
      { key: 'job' },
      isRunning
        ? h(
            'p',
            `Running on ${group.instance} for ${runTime(group.duration_ms)}, attempt ${group.attempt}.`,
          )
        : null,
      group.progress ? progressView(group.progress) : null,
      group.waits_for && !showsNextAttempt ? waitView(group.waits_for) : null,
      group.is_cancelling ? h('p', 'Cancelling: its compensation has not finished.') : null,
      group.cancelled_at
        ? h(
            'p',
            `Cancelled at ${clock(group.cancelled_at)}, ${since(group.cancelled_at)} ago${group.cancelled_by ? `, by ${group.cancelled_by}` : ''}.`,
          )
        : null,
      actionsView(topic, event, group, letter),
    ),
    stepsView(letter ?? group),
    stackView(letter?.trace),
  );
}

/** @param {Api.ServiceDelivery} delivery */
function runningBar({ since_ms: sinceMs, duration_ms: ms }, start, left) {
  const from = left(sinceMs - start);
  const style = { left: `${from}%`, width: `${left(sinceMs + ms - start) - from}%` };
  return h('i.attempt.running', { key: 'running', style });
}

/** @param {Api.Wait} wait */
function waitView(wait) {
  const link =
    wait.offset === undefined
      ? null
      : h('a', { href: `#/at/${wait.topic}/${offsetOf(wait)}` }, 'Show that event');
  return h('p', `It waits for ${wait.text}. `, link);
}

/**
 * @param {string} topic
 * @param {Api.Event} event
 * @param {Api.ServiceDelivery} delivery
 * @param {Api.DeadLetter} letter
 */
function actionsView(topic, event, { base_service: service, service: group, state }, letter) {
  // A redrive would deliver such an event from the same wrong topic again.
  const action =
    letter?.reason === 'wrong_topic' ? null : actionOf(service, group, { ...event, topic, state });
  const href = `#/dead/${group}/${topic}/${offsetOf(event)}`;
  const link = state === 'dead' ? h('a.button', { href }, 'Open the dead letter') : null;
  return action || link ? h('div.actions', action, link) : null;
}

/**
 * The last attempts in words. An error that repeats is shown once.
 * @param {Api.ServiceDelivery} group
 * @param {Api.Attempt[]} failed
 */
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
