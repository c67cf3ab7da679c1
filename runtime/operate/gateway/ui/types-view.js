// The event types of a topic: their publishers, their consumers and their schemas.

import { h } from './dom.js';
import { clientName, command, withOperands } from './format.js';
import { indent, stringify } from './json.js';
import { get } from './store.js';

const TYPES_MAX = 200;

/** @param {Api.Topic} topic */
export function typesView(topic) {
  const info = get(`/v1/topics/${topic.name}/schemas`, 5e3).value;
  if (!info) return null;
  return h(
    'section.types',
    { key: 'types' },
    h('h2', 'Event types'),
    h(
      'p.soft',
      `Published by ${names(info.publishers.map(clientName))}. Read by ${names(info.consumers)}.`,
    ),
    info.types.slice(0, TYPES_MAX).map((type) => typeView(topic, type)),
    info.types.length > TYPES_MAX
      ? h('code.command', command(`tidings schema ls ${topic.name}`))
      : null,
  );
}

const names = (list) => (list.length ? list.join(', ') : 'no known service');

/**
 * @param {Api.Topic} topic
 * @param {Api.TopicType} topicType
 */
function typeView(topic, { type, consumers, schemas }) {
  const enforced = schemas.filter((it) => it.is_enforced);
  const owners = [...new Set(enforced.map((it) => clientName(it.owner)))];
  const key = enforced.find((it) => it.key)?.key;
  return h(
    'details',
    { key: type },
    h(
      'summary',
      h('b', type),
      h(
        'span',
        { class: consumers.length ? 'soft' : 'warn' },
        consumers.length ? `for ${consumers.join(', ')}` : 'no service handles it',
      ),
      h(
        'span.soft',
        owners.length ? `validated against the schema from ${owners.join(', ')}` : 'not validated',
      ),
      key ? h('span.soft', 'key ', h('span.code', key)) : null,
    ),
    schemas.length
      ? h('div.schemas', schemas.map(schemaView))
      : [
          h(
            'p.soft',
            'This type has no schema. The libraries register schemas for their event types (in Rust, derive JsonSchema). To register one yourself:',
          ),
          h(
            'code.command',
            command(withOperands('tidings schema put', [topic.name, type, 'FILE'])),
          ),
        ],
  );
}

/** @param {Api.RegisteredSchema} registered */
function schemaView({ role, owner, is_newest: isNewest, is_enforced: isEnforced, schema }) {
  // The second schema of a Rust type serves only comparisons.
  const shown =
    schema?.constructor === Object
      ? Object.fromEntries(Object.entries(schema).filter(([name]) => name !== 'x-written'))
      : schema;
  const notes = [role, isNewest ? null : 'earlier version', isEnforced ? 'enforced' : null];
  return h(
    'div',
    h('p', h('b', clientName(owner)), h('span.soft', ` ${notes.filter(Boolean).join(', ')}`)),
    h('pre.data', indent(stringify(shown))),
  );
}
