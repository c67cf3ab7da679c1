// The state and the timers that stateful services have for a key.

import { h } from './dom.js';
import { bytes, command, printable, quote, until } from './format.js';
import { indent } from './json.js';
import { get, state } from './store.js';

export const statefulGroups = () => state.tick.groups.filter((group) => group.keyed_state);

/** Lists the key itself, or else a longer key or none. So a key without a state is no error. */
export const statePath = (group, key) =>
  `/v1/groups/${group.name}/state/keys?prefix=${encodeURIComponent(key)}&limit=1`;

/** A section for each group that has the key. */
export const stateViews = (key) =>
  statefulGroups()
    .map((group) => {
      const { value, error } = get(statePath(group, key), 2000);
      if (error) return h('p.notice.bad', `${group.name} could not be read: ${error.detail}`);
      return value?.keys[0]?.key === key ? stateView(group.name, value.keys[0]) : null;
    })
    .filter(Boolean);

function stateView(
  group,
  { key, version, state: json, state_base64: base64, bytes: size, timers },
) {
  const row = ({ name, due_at: due }) =>
    h(
      'tr',
      name === null ? h('td', 'expiry, which deletes the key') : h('td.code', printable(name)),
      h('td', Date.parse(due) < Date.now() ? 'due; waits for its handler' : until(due)),
      h('td.soft.wide-only', due),
    );
  return h(
    'section.state',
    { key: `state ${group}` },
    h(
      'div.title',
      h('h2', 'State in ', h('a', { href: `#/services/${group}` }, h('u', group))),
      h('span.soft', version === null ? 'only timers' : `version ${version}, ${bytes(size)}`),
    ),
    version === null ? null : h('pre.data', base64 ?? indent(json)),
    timers.length
      ? h(
          'table',
          h('thead', h('tr', h('th', 'Timer'), h('th', 'Fires'), h('th.wide-only', 'Time'))),
          h('tbody', timers.map(row)),
        )
      : null,
    h('code.command', command(`tidings state get ${group} ${quote(printable(key))}`)),
  );
}
