// The cluster: can a node be stopped, and what has happened?

import { cellsView } from './cells-view.js';
import { openDrain, openReplace } from './dialogs.js';
import { h } from './dom.js';
import { age, bytes, clock, count, duration, since } from './format.js';
import { instancesView } from './instances-view.js';
import { workersView } from './map-view.js';
import { linkOf, problemView, toneOf } from './problems.js';
import { get, runsOnlyInInstances, services, state } from './store.js';
import { treeView } from './tree-view.js';

export function clusterPage() {
  const { nodes, instances, cell } = state.tick;
  const onNodes = services().filter((service) => !runsOnlyInInstances(service));
  const problems = state.tick.problems.filter((problem) => linkOf(problem) === '#/cluster');
  const { incidents = [], changes = [] } = Object.groupBy(
    get('/v1/incidents', 3000).value ?? [],
    ({ kind }) => (kind === 'change' ? 'changes' : 'incidents'),
  );
  const restored = get('/v1/status', 60e3).value?.restored;
  const up = nodes.filter((node) => node.state === 'up').length;
  return h(
    'div',
    { key: 'cluster' },
    h(
      'div.title',
      h('h1', cell ? `Cell ${cell.number}` : 'Cluster'),
      h('span.soft', nodes.length > 1 ? `${up} of ${nodes.length} nodes are up` : 'one node'),
    ),
    h(
      'div',
      problems.map((problem) => problemView(problem)),
    ),
    h(
      'div.nodes',
      nodes.map((node) => nodeView(node, nodes.length > 1)),
    ),
    cell ? cellsView() : null,
    restored ? restoredView(restored) : null,
    instancesView(instances),
    h(
      'div.columns',
      h(
        'div',
        h(
          'section',
          h('h2', 'Workers by node'),
          onNodes.length
            ? h(
                'table',
                h(
                  'thead',
                  h(
                    'tr',
                    h('th', 'Service'),
                    nodes.map((node) =>
                      h(
                        'th',
                        { key: node.name, class: node.state === 'up' ? '' : 'bad' },
                        node.name,
                      ),
                    ),
                  ),
                ),
                h(
                  'tbody',
                  onNodes.map((service) =>
                    h(
                      'tr',
                      {
                        key: service.name,
                        onclick: () => {
                          location.hash = `#/services/${service.name}`;
                        },
                      },
                      h('td', h('a', { href: `#/services/${service.name}` }, h('b', service.name))),
                      nodes.map((node) =>
                        h(
                          'td',
                          { key: node.name },
                          workersView(
                            service,
                            service.places.filter((place) => place.node === node.name),
                            false,
                          ),
                        ),
                      ),
                    ),
                  ),
                ),
              )
            : h(
                'p.soft',
                state.tick.instances.length
                  ? 'All services run in instances.'
                  : 'No services run inside a node.',
              ),
        ),
        treeView(),
      ),
      h(
        'div',
        recordView('Incidents', incidents, 'No incidents since the nodes started.'),
        changes.length ? recordView('Changes by operators', changes) : null,
      ),
    ),
  );
}

/**
 * The newest incidents or changes, or else the text `none`.
 * @param {string} title
 * @param {Api.Incident[]} entries
 */
function recordView(title, entries, none) {
  /** @param {Api.Incident} incident */
  const row = ({ time, message }) =>
    h(
      'tr',
      { key: time + message },
      h(
        'td.soft',
        { title: time },
        Date.now() - Date.parse(time) < 86400e3 ? clock(time) : time.slice(0, 10),
      ),
      h('td', message),
    );
  return h(
    'section',
    h('h2', title),
    entries.length
      ? h('table.incidents', h('tbody', entries.slice(0, 50).map(row)))
      : h('p.soft', none),
  );
}

/** @param {Api.Node} node */
function nodeView(node, hasOthers) {
  const isUp = node.state === 'up';
  const worst = state.tick.problems.find((problem) => problem.node === node.name);
  const tone = worst ? toneOf(worst) : '';
  const facts = isUp
    ? [
        ['Uptime', age(node.uptime_ms)],
        ['Round trip', node.round_trip_us && duration(node.round_trip_us / 1000)],
        ['Sync p99', node.fsync_p99_us && duration(node.fsync_p99_us / 1000)],
        ['Log', bytes(node.log_bytes)],
        ['Disk free', node.disk_free_bytes && bytes(node.disk_free_bytes)],
        [
          'Behind',
          node.entries_behind > 1000 && count(node.entries_behind, 'log entry', 'log entries'),
        ],
        ['In flight', node.bytes_in_flight > 1e6 && bytes(node.bytes_in_flight)],
        ['Accepts instances on', node.instances_address],
        ['Elections won', hasOthers && node.elections_won],
      ]
    : [
        ['Down for', node.state_since && since(node.state_since)],
        [
          'Behind',
          `${count(node.entries_behind, 'log entry', 'log entries')}; it will catch up automatically`,
        ],
      ];
  return h(
    'section.node',
    { key: node.name, class: isUp ? tone : 'bad' },
    h(
      'header',
      h('b', node.name),
      h(
        'span',
        { class: isUp ? 'soft' : 'ink' },
        isUp ? (node.drain ?? (node.member === 'voter' ? node.role : node.member)) : node.state,
      ),
      h('span.soft', node.version),
    ),
    h(
      'dl.pairs',
      facts
        .filter(([, value]) => value)
        .map(([name, value]) => [
          h('dt', { key: `${name}:` }, name),
          h('dd', { key: name }, value),
        ]),
    ),
    isUp
      ? h(
          'p',
          h(
            'b',
            { class: node.safe_to_stop ? 'good' : 'warn' },
            node.safe_to_stop ? 'Safe to stop' : 'Not safe to stop',
          ),
          `: ${node.safe_to_stop_reason}.`,
        )
      : node.can_revive
        ? h('code.command', `tidings logs ${node.name}\ntidings chaos revive ${node.name}`)
        : h('p', 'Check the log on its machine, then restart it.'),
    hasOthers && !node.drain
      ? h(
          'div.actions',
          isUp
            ? h('button.button', { onclick: () => openDrain(node.name) }, 'Drain')
            : h('button.button', { onclick: () => openReplace(node.name) }, 'Replace'),
        )
      : null,
  );
}

/**
 * The lost cluster from which this one comes, and from when on its erasures and revocations must be repeated.
 * @param {Api.Restored} restored
 */
function restoredView({
  from_cluster: lost,
  erasures_known_until: erasures,
  revocations_known_until: revocations,
}) {
  return h(
    'section',
    { key: 'restored' },
    h('h2', 'Restored'),
    h(
      'p.soft.intro',
      'This cluster was restored from cluster ',
      h('code', lost),
      '. Repeat any erasures and revocations made there after these times.',
    ),
    h(
      'dl.pairs',
      h('dt', 'Erasures known until'),
      h('dd', erasures),
      h('dt', 'Revocations known until'),
      h('dd', revocations),
    ),
  );
}
