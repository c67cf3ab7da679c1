// Buttons that turn the pages of a list whose node names only the start of the next page.

import { h } from './dom.js';
import { update } from './store.js';

/**
 * For each list, the starts of its pages after the first, up to the page that is shown.
 * @type {Map<string, any[]>}
 */
const turned = new Map();
addEventListener('hashchange', () => turned.clear());

/** The start of the page that a list shows, or undefined for its first page. */
export const startOf = (list) => turned.get(list)?.at(-1);

/** `next` is the start of the next page, or null on the last page. */
export function pagerView(list, next, [back, forward] = ['Previous', 'Next']) {
  const starts = turned.get(list) ?? [];
  if (!starts.length && next === null) return null;
  const button = (text, disabled, to) => {
    const onclick = () => {
      turned.set(list, to);
      update();
    };
    return h('button.button', { disabled, onclick }, text);
  };
  return h(
    'div.actions',
    button(back, !starts.length, starts.slice(0, -1)),
    button(forward, next === null, [...starts, next]),
  );
}
