// A small line chart.

import { h } from './dom.js';

/** A line over the last hour. `least` is the smallest value that fills the height, so that a lag of ten is no mountain. */
export function chart(values = [], tone = '', least = 1) {
  const n = Math.min(60, values.length);
  const size = values.length / n;
  const points = Array.from({ length: n }, (_, index) =>
    Math.max(...values.slice(Math.floor(index * size), Math.floor((index + 1) * size))),
  );
  const top = Math.max(least, ...points) * 1.08;
  const line = points
    .map(
      (value, index) =>
        `${index ? 'L' : 'M'}${((index * 100) / Math.max(1, n - 1)).toFixed(1)} ${(30 - (value / top) * 28).toFixed(1)}`,
    )
    .join('');
  return h(
    'svg.chart',
    {
      class: tone,
      viewBox: '0 0 100 30',
      preserveAspectRatio: 'none',
      role: 'img',
      'aria-label': 'the last hour',
    },
    n > 1 ? [h('path.area', { d: `${line}L100 30L0 30Z` }), h('path', { d: line })] : null,
  );
}
