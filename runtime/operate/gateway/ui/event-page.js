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
  runLink,
  runTime,
  since,
  until,
} from './format.js';
import { keyPage } from './key-page.js';
import { payloadBlock } from './payload.js';
import {
  byAttention,
  durationOrResult,
  isFinal,
  isPassive,
  merge,
  passiveText,
  prepositionOf,
  resultOf,
} from './results.js';
import { progressView, stackView, stepPeriods, stepsView } from './steps-view.js';
import { colour, get, topicNamed } from './store.js';
import { axisView, timeScale } from './time-scale.js';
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
          pair('ID', h('span.code', event.id)),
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
  if (has('dead') || has('failed')) return 'bad';
  if (has('retrying') || has('paused')) return 'warn';
  if (!groups.every(isFinal)) return 'soft';
  const isDone = has('handled') || has('completed');
  return isDone && !has('unknown') && !has('dead_lettered') ? 'good' : 'soft';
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
  const byResult = Map.groupBy(named.toSorted(byAttention), (group) => resultOf(group).text);
  return [...byResult.values()].map(describe).join('; ');
}

/**
 * Attempts and steps share one scale, so each step lies below its attempt.
 * @param {Api.DeliveryHistory} history
 */
function traceView({ topic, event, services: groups, note, stored_at: storedAt }) {
  if (!groups.length) return h('section', h('p.soft', 'No service subscribes to this topic.'));
  const periods = groups.flatMap((group) => [
    ...group.attempt_history.filter(hasRun).map(attemptPeriod),
    ...stepPeriods(letterOf(topic, event, group) ?? group),
    group.state === 'running'
      ? runningPeriod(group)
      : [Date.parse(group.next_attempt_at ?? group.cancelled_at ?? storedAt)],
  ]);
  const scale = timeScale([[Date.parse(storedAt)], ...periods]);
  /** @param {Api.ServiceDelivery[]} some */
  const rows = (some) => merge(some).map((group) => groupRow(topic, event, group, scale));
  const folded = groups.every(isPassive) ? [] : groups.filter(isPassive);
  return h(
    'section.trace',
    axisView(scale, 'stored'),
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
 * @param {import('./time-scale.js').Scale} scale
 */
function groupRow(topic, event, group, scale) {
  const attempts = group.attempt_history.filter(hasRun);
  const failed = attempts.filter((attempt) => attempt.message);
  /** @param {Api.Attempt} attempt */
  const bar = (attempt) => {
    const title = `attempt ${attempt.attempt} on ${attempt.node}: ${attempt.outcome} after ${duration(attempt.duration_us / 1000)}`;
    return h('i.attempt', {
      class: attempt.outcome,
      title,
      style: scale.place(...attemptPeriod(attempt)),
    });
  };
  const { tone = 'soft', help } = resultOf(group);
  const isRunning = group.state === 'running';
  const showsNextAttempt =
    failed.length > 0 && group.next_attempt_at && group.waits_for?.reason === 'retry';
  const letter = letterOf(topic, event, group);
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
        isRunning
          ? h('i.attempt.running', { key: 'running', style: scale.place(...runningPeriod(group)) })
          : null,
        group.next_attempt_at
          ? h('i.next', {
              title: 'next attempt',
              style: { left: scale.place(Date.parse(group.next_attempt_at)).left },
            })
          : null,
        group.cancelled_at
          ? h('i.attempt.cancelled', {
              key: 'cancelled',
              title: 'cancelled',
              style: scale.place(Date.parse(group.cancelled_at)),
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
      group.is_cancelling ? h('p', 'Cancelling: compensation has not finished yet.') : null,
      group.cancelled_at
        ? h(
            'p',
            `Cancelled at ${clock(group.cancelled_at)}, ${since(group.cancelled_at)} ago${group.cancelled_by ? `, by ${group.cancelled_by}` : ''}.`,
          )
        : null,
      actionsView(topic, event, group, letter),
    ),
    stepsView(letter ?? group, scale),
    stackView(letter?.trace),
  );
}

/**
 * No handler runs for an ignored event, so there is no time to show.
 * @param {Api.Attempt} attempt
 */
const hasRun = (attempt) => attempt.outcome !== 'ignored';

/** @type {(attempt: Api.Attempt) => [number, number]} */
const attemptPeriod = ({ at, duration_us: us }) => [Date.parse(at) - us / 1000, Date.parse(at)];

/** @type {(delivery: Api.ServiceDelivery) => [number, number]} */
const runningPeriod = ({ since_ms: sinceMs, duration_ms: ms }) => [sinceMs, sinceMs + ms];

/**
 * @param {string} topic
 * @param {Api.Event} event
 * @param {Api.ServiceDelivery} delivery
 */
const letterOf = (topic, event, { service, state }) =>
  state === 'dead'
    ? get(`/v1/services/${service}/dead/${topic}/${offsetOf(event)}`, 5000).value
    : null;

/** @param {Api.Wait} wait */
function waitView(wait) {
  const link =
    wait.offset === undefined
      ? null
      : h('a', { href: `#/at/${wait.topic}/${offsetOf(wait)}` }, 'Show that event');
  return h('p', `Waiting for ${wait.text}. `, link);
}

/**
 * @param {string} topic
 * @param {Api.Event} event
 * @param {Api.ServiceDelivery} delivery
 * @param {Api.DeadLetter} letter
 */
function actionsView(topic, event, delivery, letter) {
  const { base_service: service, service: group, state } = delivery;
  // A redrive would deliver such an event from the same wrong topic again.
  const action =
    letter?.reason === 'wrong_topic' ? null : actionOf(service, group, { ...event, topic, state });
  const href = `#/dead/${group}/${topic}/${offsetOf(event)}`;
  const link = state === 'dead' ? h('a.button', { href }, 'Open the dead letter') : null;
  const run = delivery.run_status
    ? h('a.button.primary', { href: runLink(group, event) }, 'Show the run')
    : null;
  return run || action || link ? h('div.actions', run, action, link) : null;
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
