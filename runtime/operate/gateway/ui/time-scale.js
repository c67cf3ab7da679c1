// The time scale of every timeline: linear, with long idle periods collapsed, so milliseconds show beside weeks.

import { h } from './dom.js';
import { runTime, sum } from './format.js';

/** An idle period is collapsed if it is longer than this, and longer than all the work. */
const GAP_MS_MIN = 1000;
/** A collapsed period's width, as a share of the time that stays linear. */
const GAP_SHARE = 0.5;

/** @typedef {ReturnType<typeof timeScale>} Scale */

/**
 * Builds a scale that covers all periods of work, given in milliseconds since 1970.
 * @param {number[][]} periods pairs of start and end; a point in time needs no end
 */
export function timeScale(periods) {
  const sorted = periods.toSorted((a, b) => a[0] - b[0]);
  const start = sorted[0][0];
  /** @type {{ from: number, ms: number }[]} */
  const idle = [];
  let end = start;
  for (const [from, to = from] of sorted) {
    if (from > end) idle.push({ from: end, ms: from - end });
    end = Math.max(end, to);
  }
  const workMs = end - start - sum(idle, (it) => it.ms);
  const gaps = idle.filter((it) => it.ms > Math.max(GAP_MS_MIN, workMs));
  const linearMs = Math.max(1, end - start - sum(gaps, (it) => it.ms));
  const gapMs = linearMs * GAP_SHARE;

  function percent(time) {
    const removed = sum(gaps, ({ from, ms }) => clamp((time - from) / ms) * (ms - gapMs));
    return clamp((time - start - removed) / (linearMs + gaps.length * gapMs)) * 100;
  }
  /** The style that positions a bar. */
  const place = (from, to = from) => ({
    left: `${percent(from)}%`,
    width: `${percent(to) - percent(from)}%`,
  });
  return { start, end, gaps, place };
}

const clamp = (share) => Math.max(0, Math.min(1, share));

/**
 * Labels both ends of a scale, and dots its collapsed periods.
 * @param {Scale} scale
 */
export const axisView = ({ start, end, gaps, place }, origin) =>
  h(
    'div.axis',
    { key: 'axis' },
    h('span', origin),
    h('span', `${runTime(end - start)} later`),
    gaps.map(({ from, ms }) =>
      h('i', { title: `${runTime(ms)}, not to scale`, style: place(from, from + ms) }),
    ),
  );
