// Service instances: the version, the host and the last error of each instance.

import { h } from './dom.js';
import { count, since } from './format.js';

const TONES = { ready: 'soft', lost: 'bad', revoked: 'bad' };

/**
 * A table of instances, or nothing if there are none. Most of its texts come from the instances themselves.
 * @param {Api.Instance[]} instances
 */
export function instancesView(instances) {
  if (!instances.length) return null;
  const versions = Map.groupBy(
    instances,
    (it) => `${it.program} ${it.version}`.trim() || 'unknown',
  );
  const isOneProgram = instances.every((it) => it.program === instances[0].program);
  const summary = [...versions].map(([version, all]) => `${all.length} × ${version}`).join(' · ');
  return h(
    'section.instances',
    h(
      'div.title',
      h('h2', 'Instances'),
      h(
        'span.soft.cut',
        versions.size > 1 && isOneProgram ? summary : count(instances.length, 'instance'),
      ),
    ),
    h(
      'table',
      h(
        'thead',
        h(
          'tr',
          h('th', 'Instance'),
          h('th', 'Program'),
          h('th', 'State'),
          h('th.wide-only', 'Credential'),
          h('th.wide-only', 'Version'),
          h('th.wide-only', 'Host'),
          h('th.wide-only', 'Uptime'),
          h('th.wide-only', 'Services'),
          h('th.fill', 'Last error'),
        ),
      ),
      h('tbody', instances.map(row)),
    ),
  );
}

/** @param {Api.Instance} instance */
function stateLabel(instance) {
  if (instance.is_revoked) return 'revoked';
  return instance.silent_ms && instance.state !== 'lost' ? 'silent' : instance.state;
}

/** @param {Api.Instance} instance */
function row(instance) {
  const { id, state, program, version, host, last_error: error } = instance;
  const label = stateLabel(instance);
  const text = (selector, value, title = value) =>
    h(selector, h('div.cut', { title }, value || '–'));
  return h(
    'tr',
    { key: id },
    h('td', h('span.code', id)),
    text('td', program, `${program} ${version}`),
    h('td', { class: TONES[label] ?? 'warn' }, label),
    text('td.wide-only', instance.credential),
    text('td.wide-only', version),
    text('td.wide-only', host, `${host}, process ${instance.pid}, from ${instance.address}`),
    h('td.wide-only', instance.started_at && state !== 'lost' ? since(instance.started_at) : '–'),
    text('td.wide-only', instance.joined_services.join(', ')),
    h(
      'td.fill',
      { title: error },
      error ? [h('span.soft', `${since(instance.last_error_at)} ago: `), error] : '–',
    ),
  );
}
