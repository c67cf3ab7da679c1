// Numbers, durations and times as people read them.

import { JsonText } from './json.js';

export const number = (n) =>
  (n instanceof JsonText ? BigInt(n.text) : Math.round(n)).toLocaleString('en-US');
export const count = (n, one, many = `${one}s`) =>
  `${number(n)} ${Math.round(n) === 1 ? one : many}`;
export const perSecond = (n) => (n > 0 && n < 9.95 ? n.toFixed(1) : short(n));
export const rate = (n) => `${perSecond(n)}/s`;
/**
 * @template T
 * @param {T[]} list
 * @param {(item: T) => number} of
 */
export const sum = (list, of) => list.reduce((total, item) => total + of(item), 0);
/** @param {Partial<Api.EventRef>} event */
export const offsetOf = ({ partition, offset }) =>
  partition ? `${partition}:${offset}` : `${offset}`;
/**
 * @param {string} topic
 * @param {Partial<Api.EventRef>} event
 */
export const position = (topic, event) => `${topic}@${offsetOf(event)}`;

/** At most four digits: 1,234 · 12k · 1.2M. */
export function short(n) {
  if (n < 10e3) return number(n);
  return n < 1e6 ? `${number(n / 1e3)}k` : `${(n / 1e6).toFixed(1)}M`;
}

export function bytes(n) {
  /** @type {[number, string][]} */
  const units = [
    [1e12, 'TB'],
    [1e9, 'GB'],
    [1e6, 'MB'],
    [1e3, 'kB'],
  ];
  const [unit, name] = units.find(([size]) => n >= size) ?? [1, 'B'];
  return `${(n / unit).toFixed(n / unit < 10 && unit > 1 ? 1 : 0)} ${name}`;
}

export function duration(ms) {
  if (ms < 1) return `${Math.round(ms * 1000)} µs`;
  if (ms < 1000) return `${ms < 10 ? ms.toFixed(1) : Math.round(ms)} ms`;
  return ms < 10e3 ? `${(ms / 1000).toFixed(1)} s` : age(ms);
}

export function age(ms) {
  const seconds = Math.floor(ms / 1000);
  if (seconds < 1) return 'under 1 s';
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds >= 172800) return `${Math.floor(seconds / 86400)} days`;
  const minutes = Math.floor((seconds % 3600) / 60);
  return `${Math.floor(seconds / 3600)} h${minutes ? ` ${minutes} min` : ''}`;
}

/** A duration that was measured in whole milliseconds. It keeps its seconds, so that a running job visibly runs. */
export function runTime(ms) {
  if (ms < 1000) return ms < 1 ? '< 1 ms' : `${Math.round(ms)} ms`;
  return ms < 60e3 || ms >= 3600e3 ? duration(ms) : `${age(ms)} ${Math.floor(ms / 1000) % 60} s`;
}

let clockOffsetMs = 0;

/** The node's time. The browser's clock may be wrong, and a test may have skipped months. */
export const now = () => Date.now() + clockOffsetMs;

export function syncClock(nodeMs) {
  clockOffsetMs = nodeMs - Date.now();
}

export const since = (time) => age(Math.max(0, now() - Date.parse(time)));

export function clock(time, isExact = false) {
  const date = new Date(time);
  const text = date.toLocaleTimeString('en-GB');
  return isExact ? `${text}.${String(date.getMilliseconds()).padStart(3, '0')}` : text;
}

/** For example "2 Jan 17:30:05", with the year if it is not this one. */
export function dateTime(time) {
  const date = new Date(time);
  const year = date.getFullYear() === new Date(now()).getFullYear() ? undefined : 'numeric';
  const day = date.toLocaleDateString('en-GB', { day: 'numeric', month: 'short', year });
  return `${day} ${clock(time)}`;
}

/** When the next attempt is. One that is long due waits for the circuit breaker. */
export function until(time) {
  const ms = Date.parse(time) - now();
  if (ms < -2000) return 'waiting';
  return ms < 1000 ? 'now' : `in ${age(ms)}`;
}

/** A key or tenant with its control characters escaped, so that they neither hide nor reorder text. */
export const printable = (text) =>
  text.replace(
    /[\p{Cc}\p{Bidi_Control}\u2028\u2029]/gu,
    (it) => `\\u{${it.codePointAt(0).toString(16)}}`,
  );

/**
 * The failed attempts of an event, and how many of them do not count against its retry policy.
 * @param {Api.RetryingEvent | Api.ServiceDelivery} delivery
 */
export const failures = ({ failed_attempts: failed, uncounted_attempts: uncounted }) =>
  count(failed, 'failed attempt') + (uncounted ? ` (${number(uncounted)} not counted)` : '');

export const brief = (text = '') =>
  text.length > 18 ? `${text.slice(0, 7)}…${text.slice(-7)}` : text;

/** A text as one argument of a shell command. */
export function quote(text) {
  if (/^[\w@%+:,./-][\w@%+=:,./-]*$/.test(text)) return text;
  // A payload keeps its lines, which would be unreadable as escapes.
  const shown = /^\s*[[{]/.test(text) ? text.replace(/[\n\t]/g, ' ') : text;
  if (printable(shown) === shown) return `'${text.replaceAll("'", "'\\''")}'`;
  const bytes = String.fromCharCode(...new TextEncoder().encode(text));
  const octal = (byte) => `\\${byte.charCodeAt(0).toString(8).padStart(3, '0')}`;
  return `$'${bytes.replace(/[^\w@%+=:,./ -]/g, octal)}'`;
}

/** An option and its value, which are joined by `=` if the value looks like a flag. */
export const option = (name, value) => `${name}${value.startsWith('-') ? '=' : ' '}${quote(value)}`;

/**
 * A command whose operands may be any text. `options` starts with a space.
 * @param {string} head
 * @param {string[]} operands
 */
export function withOperands(head, operands, options = '') {
  const words = operands.map(quote).join(' ');
  const isFlaglike = operands.some((text) => text.startsWith('-'));
  return isFlaglike ? `${head}${options} -- ${words}` : `${head} ${words}${options}`;
}

/**
 * Ids can contain any visible character.
 * @param {{ id?: string }} event
 */
export const eventLink = ({ id }) => `#/events/${encodeURIComponent(id)}`;

export const keyLink = (key) => `#/keys/${encodeURIComponent(key)}`;

/**
 * @param {string} service
 * @param {{ key?: string, id?: string }} run
 */
export const runLink = (service, { key, id }) =>
  `#/runs/${service}/${encodeURIComponent(key)}/${encodeURIComponent(id)}`;

/** The URL of the node that served this page, with a reverse proxy's path prefix and no trailing slash. */
export const home = location.origin + location.pathname.replace(/\/ui\/[^/]*$/, '');

/** The URL of the node that the page talks to. It differs from `home` after a failover. */
export let server = home;

export function switchServer(url) {
  server = url;
}

/** A command for this node, as a person would type it. */
export function command(text) {
  if (server.endsWith(':7270') || !text.startsWith('tidings ')) return text;
  // After `--`, the flag would be an operand.
  if (text.includes(' -- ')) return `tidings --server ${server}${text.slice('tidings'.length)}`;
  return `${text} --server ${server}`;
}

/** For example "basket, catalog and payment". */
export const list = (names) => new Intl.ListFormat('en-GB').format(names);

/** A publisher in words. */
export const clientName = (name) =>
  name === 'http' ? 'HTTP clients' : name === 'program' ? 'this program' : name;

const SEVERITIES = ['notice', 'warning', 'error', 'critical', 'outage'];

/**
 * Whether there is a problem of this severity or worse. An unknown severity ranks highest.
 * @param {Api.OperationalProblem | undefined} problem
 */
export function isAtLeast(problem, severity) {
  const milder = SEVERITIES.slice(0, SEVERITIES.indexOf(severity));
  return Boolean(problem) && !milder.includes(problem.severity);
}
