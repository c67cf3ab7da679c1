#!/usr/bin/env bash
# cloudevents 10.0.0 (npm): a Kafka record without the optional attribute `time` is refused, or gets a time that it never had.
#
# In structured mode, the SDK formats the time without asking whether there is one. In binary mode, it fills in the
# reader's clock, so a replay gives the same event another time. Seen:
#
#   structured: RangeError: Invalid time value
#   binary: the time of reading
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
npm install --silent --no-audit --prefix "$work" cloudevents@10.0.0

NODE_PATH=$work/node_modules node - <<'END'
const { Kafka } = require('cloudevents');
const assert = require('node:assert');

function timeOf(headers, value) {
  const start = Date.now();
  try {
    const { time } = Kafka.toEvent({ key: 'order-7', headers, value: JSON.stringify(value) });
    return Date.parse(time) >= start ? 'the time of reading' : time;
  } catch (error) {
    return String(error);
  }
}

const required = { specversion: '1.0', id: '1', source: '/shop', type: 'order.placed' };
const envelope = { 'content-type': 'application/cloudevents+json' };
const prefixed = Object.fromEntries(Object.entries(required).map(([name, value]) => [`ce_${name}`, value]));
const time = '2020-01-01T00:00:00.000Z';
assert.equal(timeOf(envelope, { ...required, time, data: { n: 1 } }), time);

const structured = timeOf(envelope, { ...required, data: { n: 1 } });
const binary = timeOf({ ...prefixed, 'content-type': 'application/json' }, { n: 1 });
console.log(`structured: ${structured}\nbinary: ${binary}`);
assert.deepEqual([structured, binary], ['RangeError: Invalid time value', 'the time of reading'], 'the behaviour has changed');
END
