// Chooses the topics and services that the map draws.

import { home } from './format.js';
import { isInternal, ownTopics, services, update } from './store.js';

export const TOPICS_MAX = 40;
/** Fewer lines to one service disturb nobody. */
const CATCH_ALL_TOPICS_MIN = 4;
/** One proxy can serve several clusters. */
const STORAGE_KEY = `hidden services of ${home}`;

const hidden = new Set(localStorage.getItem(STORAGE_KEY)?.split(' '));

/** Hides a service in this browser, or shows it again. */
export function toggleHidden(name) {
  if (!hidden.delete(name)) hidden.add(name);
  localStorage.setItem(STORAGE_KEY, [...hidden].join(' '));
  update();
}

/** @param {ServiceSummary} service */
export const isHidden = (service) => hidden.has(service.name);

/** @param {ServiceSummary} service */
export const topicsOf = (service) => service.topics.filter((name) => !isInternal(name));

/**
 * A service such as an audit, whose lines would cover all others. A saga also reads many topics, but it publishes.
 * @param {ServiceSummary} service
 */
function isCatchAll(service) {
  const nTopics = topicsOf(service).length;
  if (nTopics < CATCH_ALL_TOPICS_MIN || services().length === 1) return false;
  const readsMost = nTopics >= 0.75 * ownTopics().length;
  return service.patterns.includes('*') || (readsMost && !service.publishes.length);
}

/**
 * The busiest topics, and before them the topics of services with a problem.
 * @param {ServiceSummary[]} drawn
 */
function chooseTopics(drawn) {
  const topics = ownTopics();
  if (topics.length <= TOPICS_MAX) return topics;
  const troubled = new Set(drawn.filter((it) => it.problem).flatMap((it) => it.topics));
  /** @param {Api.Topic} topic */
  const weight = (topic) => (troubled.has(topic.name) ? 1e9 : 0) + topic.published_per_second;
  return topics.toSorted((a, b) => weight(b) - weight(a)).slice(0, TOPICS_MAX);
}

/**
 * The `topics` and `services` that get lines, the names of all other publishers as `clients`, and the `catchAlls`, which get
 * no lines. A hidden service returns while it has a problem.
 */
export function selection() {
  const visible = services().filter((service) => service.problem || !isHidden(service));
  const catchAlls = visible.filter(isCatchAll);
  const drawn = visible.filter((service) => !catchAlls.includes(service));
  const topics = chooseTopics(drawn);
  const names = new Set(topics.map((topic) => topic.name));
  /** @param {ServiceSummary} service */
  const isNear = (service) =>
    [...service.topics, ...service.publishes].some((name) => names.has(name));
  const isClient = (name) => services().every((it) => it.name !== name || catchAlls.includes(it));
  return {
    topics,
    services: topics.length < ownTopics().length ? drawn.filter(isNear) : drawn,
    clients: [...new Set(topics.flatMap((topic) => topic.publishers))].filter(isClient),
    catchAlls,
  };
}
