// What the page knows: the live stream, and responses of the node.

import { noteOutages } from './failovers-view.js';
import { home, isAtLeast, server, sum, switchServer, syncClock } from './format.js';
import { parseResponse, stringify } from './json.js';

/**
 * `link` is `connecting`, `live`, `lost` or `locked`. `tick` is the newest overview from the stream. `caller` has the name and
 * the role of the person, and `refusal` says why the page is locked.
 * @type {{ link: string, tick: Api.Overview, tickAt: number, caller: Api.Caller, refusal: string }}
 */
export const state = { link: 'connecting', tick: null, tickAt: 0, caller: null, refusal: '' };

let changed = () => {};

/** Requests another rendering. */
export const update = () => changed();

let responseTimer;
/** The same for a response of the node: those that arrive together cause one rendering. */
export function updateSoon() {
  responseTimer ??= setTimeout(() => {
    responseTimer = undefined;
    update();
  }, 80);
}

// Requests

const authorization = () => {
  const token = sessionStorage.getItem('token');
  return token ? { authorization: `Bearer ${token}` } : {};
};

/**
 * Sends a request and returns its response, as `parseResponse` reads it. Throws the problem of a failed one.
 * @template {string} Method
 * @template {string} Path
 * @param {Method} method
 * @param {Served<Method, Path>} path
 * @param {BodyOf<Method, Path>} [body]
 * @returns {Promise<ResponseOf<Method, Path>>}
 */
export async function request(method, path, body) {
  const headers = { accept: 'application/json', ...authorization() };
  if (body !== undefined) headers['content-type'] = 'application/json';
  const response = await fetch(server + path, {
    method,
    headers,
    body: body === undefined ? undefined : stringify(body),
  }).catch(() => {
    throw { detail: 'the node is not responding' };
  });
  if (response.status === 401) await lock(response.clone());
  if (!response.ok && !response.headers.get('content-type')?.includes('json'))
    throw {
      detail: `a proxy in front of the node responded with status ${response.status}`,
    };
  const json = parseResponse(await response.text());
  if (!response.ok) throw json;
  return json;
}

/** @type {Map<string, Fetched<any> & { at: number, isPending: boolean }>} */
const responses = new Map();

/**
 * The last response to a GET, as { value, error }. It is requested again when it is older than `maxAge` milliseconds, but only
 * while something on the page asks for it. A read with a `body` is a POST.
 * @template {string} Path
 * @template {BodyOf<'POST', Path>} [Body=never]
 * @param {Served<'GET' | 'POST', Path>} path
 * @param {number} maxAge
 * @param {Body} body
 * @returns {Fetched<ResponseOf<[Body] extends [never] ? 'GET' : 'POST', Path>>}
 */
export function get(path, maxAge = Infinity, body = undefined) {
  const name = body ? `${path} ${stringify(body)}` : path;
  const known = responses.get(name) ?? { at: -Infinity, isPending: false };
  responses.set(name, known);
  const isDue = performance.now() - known.at >= Math.min(maxAge, 3600e3) - 50;
  if (isDue && !known.isPending && state.link === 'live') {
    known.isPending = true;
    const settle = (result) => {
      Object.assign(known, { error: null }, result, { at: performance.now(), isPending: false });
      updateSoon();
    };
    request(body ? 'POST' : 'GET', path, /** @type {never} */ (body)).then(
      (value) => settle({ value }),
      (/** @type {Api.Problem} */ error) =>
        settle(error.status === 404 ? { value: undefined, error } : { error }),
    );
  }
  if (responses.size > 500) responses.delete(responses.keys().next().value);
  return known;
}

/** Requests everything again after a command. */
export function refresh() {
  for (const known of responses.values()) known.at = -Infinity;
  update();
}

// The live stream

export function connect(onChange) {
  changed = onChange;
  findNodes();
  listen();
}

/** The URLs between which the page fails over. */
let nodes = [home];
/** Attempts to connect since the last tick. */
let nFailures = 0;

async function findNodes() {
  /** @type {Response} */
  const response = await fetch(`${home}/ui/icon.svg`).catch(() => null);
  const origins = response?.headers.get('tidings-nodes')?.split(' ') ?? [];
  // A local node is listed under two names.
  const isLocalhost = (url) => new URL(url).hostname === 'localhost';
  if (origins.includes(home))
    nodes = origins.filter((url) => isLocalhost(url) === isLocalhost(home));
}

/** A node that sends no tick for so many milliseconds does not respond. */
const SILENT_MAX = 5000;

/** With `fetch`, because `EventSource` cannot send a token. A hidden tab gives its connection back. */
async function listen() {
  const stopped = new AbortController();
  let silence = setTimeout(() => stopped.abort(), SILENT_MAX);
  const onTick = () => {
    nFailures = 0;
    clearTimeout(silence);
    silence = setTimeout(() => stopped.abort(), SILENT_MAX);
  };
  const stopIfHidden = () => document.hidden && stopped.abort();
  document.addEventListener('visibilitychange', stopIfHidden);
  try {
    const response = await fetch(`${server}/v1/live`, {
      headers: authorization(),
      signal: stopped.signal,
    });
    // The roles `service` and `metrics` get 403.
    if (response.status === 401 || response.status === 403) return await lock(response);
    if (response.ok) {
      // The node ends the stream when the role changes.
      state.caller = await request('GET', '/v1/whoami');
      // Requests to the previous node may have failed.
      for (const known of responses.values()) if (known.error) known.at = -Infinity;
      await readTicks(response.body, onTick);
    }
  } catch {
    /* The page shows that there is no connection. */
  }
  clearTimeout(silence);
  document.removeEventListener('visibilitychange', stopIfHidden);
  if (document.hidden) {
    await new Promise((resolve) =>
      document.addEventListener('visibilitychange', resolve, { once: true }),
    );
  } else {
    switchServer(nodes[(nodes.indexOf(server) + 1) % nodes.length]);
    nFailures += 1;
    if (nFailures >= nodes.length) {
      state.link = 'lost';
      update();
      await new Promise((resolve) => setTimeout(resolve, 500 + Math.random() * 1000));
    }
  }
  listen();
}

/** @param {ReadableStream} body */
async function readTicks(body, onTick) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let text = '';
  /** @type {Api.Overview} */
  let tick = null;
  for (let part = await reader.read(); !part.done; part = await reader.read()) {
    text += part.value;
    const messages = text.split('\n\n');
    text = messages.pop();
    for (const message of messages) {
      const data = message.split('\n').find((line) => line.startsWith('data: '));
      if (data) tick = applyChanges(tick, parseResponse(data.slice(6)));
    }
    if (tick && messages.length) {
      onTick();
      syncClock(tick.time_ms);
      noteOutages(tick.nodes);
      Object.assign(state, { link: 'live', tick, tickAt: Date.now() });
      update();
    }
  }
}

/** In the lists of a message, `[start, end]` repeats rows of the previous tick, and `[index, fields]` changes a row. */
function applyChanges(previous, message) {
  const rowsOf = (list, item) => {
    if (!Array.isArray(item)) return [item];
    if (typeof item[1] === 'number') return previous[list].slice(...item);
    return [{ ...previous[list][item[0]], ...item[1] }];
  };
  const fields = Object.entries(message).map(([name, value]) => [
    name,
    Array.isArray(value) ? value.flatMap((item) => rowsOf(name, item)) : value,
  ]);
  return Object.fromEntries(fields);
}

/**
 * The node demands a token. Nothing is requested until there is one.
 * @param {Response} response
 */
async function lock(response) {
  /** @type {Partial<Api.Problem>} */
  const problem = await response.json().catch(() => ({}));
  state.refusal = problem.detail ?? `HTTP status ${response.status}`;
  state.link = 'locked';
  update();
}

/** After a failover, the node that served this page may still be down. */
function reload() {
  if (server === home) location.reload();
  else location.assign(`${server}/ui/${location.hash}`);
}

export function signIn(token) {
  // What is no visible ASCII cannot be sent, and is never part of a token.
  sessionStorage.setItem('token', token.replace(/[^!-~]/g, ''));
  // Nothing that an earlier token has read may stay on the page.
  if (state.tick) return reload();
  state.link = 'connecting';
  listen();
}

export function signOut() {
  sessionStorage.removeItem('token');
  reload();
}

/** Whether the role shows the events of a topic. The node decides; this only spares requests that it would refuse. */
export function canRead(topic) {
  const { role, own, consume } = state.caller;
  if (role !== 'team') return role !== 'viewer';
  const matches = (it) => (it.endsWith('*') ? topic.startsWith(it.slice(0, -1)) : it === topic);
  return [...own, ...Object.values(consume).flat()].some(matches);
}

/** Whether the role may cancel and redrive the events of a service. The node decides here too. */
export function canOperate(service) {
  const { role, consume } = state.caller;
  return role === 'admin' || (role === 'team' && Object.hasOwn(consume, service));
}

/** Whether the role shows the keys and the timers of a service. */
export const canReadService = (service) => state.caller.role === 'reader' || canOperate(service);

// Values that follow from a tick

/** @type {{ tick: Api.Overview, services: ServiceSummary[] }} */
let derived = { tick: null, services: [] };

/** The services, each with its groups: one that runs everywhere has a group on each node. */
export function services() {
  if (derived.tick === state.tick) return derived.services;
  const groups = Map.groupBy(state.tick.services, (group) => group.base_service);
  const all = [...groups].map(([name, of]) => describe(name, of));
  // Connections to a broker are shown while they fail.
  derived = {
    tick: state.tick,
    services: all.filter(
      ({ name, problem }) => problem || !/^bridge\.(broker\.|cell\.|cell$)/.test(name),
    ),
  };
  return derived.services;
}

export const workflowServices = () => services().filter((service) => service.main.runs);

/**
 * Whether an entry of `workers_by_node` belongs to an instance.
 * @param {Api.NodeWorkers} place
 */
export const isInstance = (place) => place.version !== null;

/** @param {ServiceSummary} service */
export const runsOnlyInInstances = ({ places }) => places.length > 0 && places.every(isInstance);

/**
 * Whether the group belongs to a node that is down, or to a lost instance. It continues with that process.
 * @param {Api.Service} group
 */
export const isDown = (group) =>
  state.tick.nodes.some((node) => node.name === group.node && node.state !== 'up') ||
  state.tick.instances.some((instance) => instance.id === group.node && instance.state === 'lost');

/** @param {Api.Service} group */
const runningIn = (group) => group.backlog?.running ?? 0;

/**
 * The unsettled events of a group that neither run nor retry. Redriven events are no part of the lag.
 * @param {Api.Service} group
 */
const waitingIn = (group) =>
  Math.max(0, group.lag + group.redriven - runningIn(group) - group.retrying);

/** Work that is younger comes and goes within a second, and would only make the page jump. */
export const LASTING_MS_MIN = 2000;

/**
 * Whether the service has events that run or wait for long enough to be named.
 * @param {ServiceSummary} service
 */
export const hasLastingWork = ({ running, waiting, oldest, redriven }) =>
  running + waiting > 0 && (oldest >= LASTING_MS_MIN || redriven > 0);

/**
 * @param {string} name
 * @param {Api.Service[]} groups
 */
export function describe(name, groups) {
  const { topics, problems } = state.tick;
  const bridge = state.tick.bridges?.find((it) => `bridge.${it.name}` === name);
  const here = groups.filter((group) => !isDown(group));
  const of = here.length ? here : groups;
  const problem = problems.find((it) => it.base_service === name && isAtLeast(it, 'warning'));
  // The group with the problem, or the one that is furthest behind.
  const main =
    of.find((group) => group.name === problem?.service) ?? of.toSorted((a, b) => b.lag - a.lag)[0];
  const places = groups
    .flatMap((group) => group.workers_by_node)
    .toSorted((a, b) => a.node.localeCompare(b.node, 'en', { numeric: true }));
  const instances = state.tick.instances.filter(
    (instance) =>
      places.some((place) => place.node === instance.id) ||
      instance.services.some((it) => it.service === name),
  );
  /** @param {(group: Api.Service) => number} value */
  const total = (value) => sum(of, value);
  return {
    name,
    groups,
    main,
    problem,
    places,
    instances,
    bridge,
    isEverywhere: groups.some((group) => group.node),
    topics: [...new Set(groups.flatMap((group) => group.subscriptions.map((it) => it.topic)))],
    patterns: [...new Set(groups.flatMap((group) => group.patterns))],
    publishes: topics.filter((topic) => topic.publishers.includes(name)).map((topic) => topic.name),
    lag: bridge?.lag ?? total((it) => it.lag),
    running: total(runningIn),
    waiting: total(waitingIn),
    openRuns: total(({ runs }) => (runs ? runs.open + runs.queued : 0)),
    retrying: total((it) => it.retrying),
    redriven: total((it) => it.redriven),
    dead: total((it) => it.dead_letters),
    restarts: total((it) => it.restarts),
    rate: bridge ? bridge.copied_per_second : total((it) => it.handled_per_second),
    skippedRate: total((it) => it.skipped_per_second),
    ignoredRate: total((it) => it.ignored_per_second),
    workers: total((it) => it.workers),
    oldest: Math.max(...of.map((it) => it.oldest_unsettled_ms)),
    tone: !problem ? '' : isAtLeast(problem, 'critical') ? 'bad' : 'warn',
  };
}

const STATES = {
  failing: 'failing',
  behind: 'falling behind',
  paused: 'paused',
  stopped: 'stopped',
  instance_lost: 'lost an instance',
  restarting: 'restarting',
  cannot_start: 'cannot start',
  stuck_work: 'stuck work',
  stuck_cancellation: 'stuck cancellation',
  paused_keys: 'needs an operator',
  workflow_deadlock: 'deadlocked',
  not_running: 'not running',
  blocking: 'blocking a thread',
  no_handler: 'missing a handler',
  undecodable: 'cannot decode',
  unreadable_state: 'cannot read state',
  diverged_runs: 'paused runs',
  large_state: 'large state',
  asks_full: 'too many asks',
  requests_full: 'too many requests',
  steps_full: 'no capacity for steps',
  limited: 'at its limit',
  backlog_large: 'large backlog',
  backlog_full: 'stopped reading',
};
/** @param {ServiceSummary} service */
export const stateOf = (service) =>
  STATES[service.problem?.kind] ??
  (service.problem?.kind ?? service.main.state).replaceAll('_', ' ');

export const topicNamed = (name) => state.tick.topics.find((topic) => topic.name === name);

/** Whether the topic belongs to tidings itself, as the topic of a service's timers does. */
export const isInternal = (name) => name.startsWith('tidings.');

/** The topics of the application. */
export const ownTopics = () => state.tick.topics.filter((topic) => !isInternal(topic.name));

const N_COLOURS = 12;

let coloured = { tick: null, colours: new Map() };

/** Each topic keeps its colour on all pages. Internal topics are grey. */
export function colour(name) {
  if (coloured.tick !== state.tick) {
    /** @type {[string, string][]} */
    const colours = ownTopics().map((topic, index) => [topic.name, `t${index % N_COLOURS}`]);
    coloured = { tick: state.tick, colours: new Map(colours) };
  }
  return coloured.colours.get(name) ?? 'internal';
}
