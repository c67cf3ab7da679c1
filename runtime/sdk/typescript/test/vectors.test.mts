// The rules that every library computes locally, checked against the vectors that all languages share.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { joinKey, splitKey } from "tidings";
import { parse } from "../dist/json.js";
import * as delivery from "../dist/delivery.js";
import * as entries from "../dist/entries.js";
import * as map from "../dist/map.js";
import * as outbox from "../dist/postgres/outbox.js";
import * as replies from "../dist/postgres/replies.js";
import * as state from "../dist/state.js";
import * as stepRecords from "../dist/step-records.js";
import * as stepValues from "../dist/step-values.js";
import { runToken } from "../dist/workflow/handle.js";

const vectors = JSON.parse(readFileSync(new URL("../../vectors.json", import.meta.url), "utf8"));

test("hashes and keys match the shared vectors", async () => {
  for (const { json, hash } of vectors.input_hashes)
    assert.equal(stepValues.hashInput(parse(json)), hash, json);
  for (const { prefix, name, key } of vectors.step_keys)
    assert.equal(stepValues.idempotencyKey(prefix, name), key);
  for (const { id, token } of vectors.run_tokens) assert.equal(await runToken(id), token);
  for (const { fields, key } of vectors.composite_keys) {
    assert.equal(joinKey(fields), key);
    assert.deepEqual(splitKey(key), fields);
  }
});

test("limits match the shared vectors", () => {
  assert.deepEqual(vectors.limits, {
    EVENT_BYTES_MAX: outbox.EVENTS_BYTES_MAX,
    HEADERS_BYTES_MAX: outbox.HEADERS_BYTES_MAX,
    KEY_BYTES_MAX: outbox.KEY_BYTES_MAX,
    NAME_BYTES_MAX: outbox.NAME_BYTES_MAX,
    REPLY_BYTES_MAX: replies.REPLY_BYTES_MAX,
    STATE_BYTES_MAX: state.VALUE_BYTES_MAX,
    MAP_NAME_BYTES_MAX: map.MAP_NAME_BYTES_MAX,
    ENTRY_NAME_BYTES_MAX: entries.ENTRY_NAME_BYTES_MAX,
    TIMER_NAME_BYTES_MAX: delivery.TIMER_NAME_BYTES_MAX,
    TICKET_GROUPS_MAX: delivery.TICKET_SERVICES_MAX,
    STEP_NAME_BYTES_MAX: stepValues.NAME_BYTES_MAX,
    STEP_RESULT_BYTES_MAX: stepValues.RESULT_BYTES_MAX,
    EVENT_STEPS_MAX: stepRecords.STEPS_MAX,
  });
});
