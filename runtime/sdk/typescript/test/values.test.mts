// Values pass through schemas and JSON unchanged, or an error names their field.

import assert from "node:assert/strict";
import { test } from "node:test";
import { type } from "arktype";
import { type Json, type Schema, event, joinKey, service, splitKey } from "tidings";
import { testCx } from "tidings/testing";
import * as v from "valibot";
import { z } from "zod";
import { describe } from "../dist/errors.js";
import { encodeEvent } from "../dist/event.js";
import { encodeInput } from "../dist/input.js";
import { parse, stringify, toJson } from "../dist/json.js";
import { jsonSchemaOf } from "../dist/json-schema.js";
import { decode, encodeOutput } from "../dist/schema.js";
import { StateCodec } from "../dist/state.js";
import { millis } from "../dist/time.js";
import { Add, COUNT, Noted } from "./support.mts";

const LIBRARIES = {
  zod: z.object({
    id: z.string(),
    at: z.coerce.date(),
    lines: z.array(z.object({ n: z.number() })),
  }),
  valibot: v.object({
    id: v.string(),
    at: v.pipe(v.string(), v.toDate()),
    lines: v.array(v.object({ n: v.number() })),
  }),
  arktype: type({
    id: "string",
    at: "string.date.iso.parse",
    lines: type({ n: "number" }).array(),
  }),
};

for (const [library, schema] of Object.entries(LIBRARIES)) {
  test(`${library} keeps a date, and names a wrong field`, () => {
    const json = { id: "a", at: "1970-01-01T00:00:00.007Z", lines: [{ n: 1 }] };
    const value = decode(schema, json, "data");
    assert.deepEqual(value.at, new Date(7));
    assert.deepEqual(encodeInput(schema, json, "data"), json);
    assert.deepEqual(encodeOutput(schema, value, "state"), json);
    assert.throws(
      () => decode(schema, { ...json, lines: [{ n: 2n ** 60n }] }, "data"),
      /data\.lines\.0\.n: /,
    );
  });
}

test("large integers keep all their digits", () => {
  const text =
    '{"a":[9007199254740993,-9007199254740993,9007199254740991,1e+300,0.1],"__proto__":{"b":1}}';
  assert.deepEqual((parse(text) as { a: unknown }).a, [
    2n ** 53n + 1n,
    -(2n ** 53n) - 1n,
    2 ** 53 - 1,
    1e300,
    0.1,
  ]);
  assert.equal(stringify(toJson(parse(text), "data")), text);
  assert.equal(encodeOutput(z.coerce.bigint(), 5n, "state"), 5);
});

test("long digits are integers only outside of strings, fractions and names", () => {
  const digits = "12345678901234567890";
  const big = BigInt(digits);
  for (const text of [`a: ${digits}, b`, `[${digits}]`, `\\", ${digits}}`, `\0${digits}`]) {
    assert.deepEqual(parse(`[${JSON.stringify(text)}, ${digits} ]`), [text, big]);
  }
  assert.deepEqual(parse(` -${digits}\n`), -big);
  assert.deepEqual(parse(`[${digits},${digits}.5,${digits}e0]`), [big, Number(big), Number(big)]);
  assert.equal(stringify(parse(`{"__proto__":${digits}}`)), `{"__proto__":${digits}}`);
  assert.throws(() => parse(`{"a":1, ${digits}:2}`), SyntaxError);
  assert.throws(() => parse(`[0${digits}]`), SyntaxError);
});

test("values that JSON would change are refused", () => {
  const cycle: unknown[] = [];
  cycle.push(cycle);
  for (const a of [
    NaN,
    -Infinity,
    2 ** 53,
    new Map(),
    new Set(),
    Buffer.alloc(1),
    new Date(NaN),
    [undefined],
    () => {},
    "\ud800",
    cycle,
  ]) {
    assert.throws(() => toJson({ a }, "data"), /DataError: data\.a/);
  }
});

test("an event must have no field that its schema would drop", () => {
  const order = { id: "a", at: "1970-01-01T00:00:00.007Z", lines: [{ n: 1, note: "x" }] };
  for (const schema of [LIBRARIES.zod, LIBRARIES.valibot])
    assert.throws(() => encodeInput(schema, order, "data"), /data\.lines\.0\.note would be lost/);
  assert.deepEqual(encodeInput(LIBRARIES.arktype, order, "data"), order);

  const withPassword = { key: "a", by: 1, password: "x" };
  assert.throws(
    () => testCx().emit(Add, withPassword),
    (error) => describe(error).includes("data.password would be lost"),
  );
  // The schema reads the first field, and the second has no value.
  const Renamed = z.preprocess(
    ({ total, cents }: { total?: unknown; cents?: unknown }) => ({ cents: cents ?? total }),
    z.object({ cents: z.int() }),
  );
  assert.deepEqual(encodeInput(Renamed, { total: 5, note: null }, "data"), { cents: 5 });
});

test("an event gets its defaults, and is transformed once", () => {
  assert.deepEqual(encodeInput(z.object({ n: z.int().default(1) }), {}, "data"), { n: 1 });
  assert.equal(
    encodeInput(
      z.int().transform((euros) => euros * 100),
      3,
      "data",
    ),
    3,
  );
});

test("a state must read back as it was written", () => {
  const growing = z.object({ cents: z.int().transform((euros) => euros * 100) });
  assert.throws(() => encodeOutput(growing, { cents: 300 }, "state"), /state\.cents: .* codec/);
  assert.throws(
    () => encodeOutput(z.object({ at: z.date() }), { at: new Date() }, "state"),
    /state\.at/,
  );
  const set = z.codec(z.array(z.string()), z.set(z.string()), {
    decode: (list) => new Set(list),
    encode: (set) => [...set],
  });
  assert.deepEqual(encodeOutput(set, new Set(["a"]), "state"), ["a"]);
});

test("a coercion makes up no value", () => {
  const read = (field: z.ZodType, at: Json) =>
    decode(
      z.object({ lines: z.array(z.object({ at: field })) }),
      { lines: [{ at }, { at }] },
      "data",
    ).lines[1];
  for (const field of [z.coerce.date(), z.coerce.number(), z.coerce.string(), z.coerce.boolean()])
    assert.deepEqual(read(field.optional(), null), {});
  assert.deepEqual(read(z.coerce.number().default(7), null), { at: 7 });
  assert.deepEqual(read(z.coerce.date().nullable(), null), { at: null });
  for (const [field, input] of [
    [z.coerce.date(), null],
    [z.coerce.number(), null],
    [z.coerce.string(), null],
    [z.array(z.coerce.number()), [null]],
    [z.coerce.number(), 2n ** 60n + 1n],
    [z.coerce.date(), "2026-07-01T12:00:00.5"],
  ] as [z.ZodType, Json][]) {
    assert.throws(() => read(field, input), /data\.lines\.0\.at/);
  }
  // The author has chosen these values.
  assert.deepEqual(read(z.number().catch(0), null), { at: 0 });
  const inUtc = z.string().transform((time) => new Date(`${time}Z`));
  assert.deepEqual(read(inUtc, "1970-01-01T00:00:01"), { at: new Date(1_000) });
});

test("a state must have no field that its schema would drop", () => {
  const Count = z.object({ n: z.int() });
  assert.throws(() => encodeOutput(Count, { n: 1, sum: 5 }, "state"), /state\.sum would be lost/);
  assert.equal(stringify(encodeOutput(Count, { n: 1, sum: undefined }, "state")), '{"n":1}');
});

const OPTIONAL_NOTES: Record<string, Schema> = {
  zod: z.object({ n: z.number(), note: z.string().optional() }),
  valibot: v.object({ n: v.number(), note: v.optional(v.string()) }),
  arktype: type({ "+": "delete", n: "number", "note?": "string" }),
};

for (const [library, state] of Object.entries(OPTIONAL_NOTES)) {
  test(`${library} keeps a field of a later release, unless it may be a renamed optional field`, () => {
    const codec = new StateCodec({ state, initial: () => ({ n: 0 }) });
    const loaded = codec.load({ version: 1, value: { n: 1, note: "", tier: 2n ** 60n } });
    assert.equal(codec.encodeChange(loaded.state, loaded).json, undefined);
    assert.deepEqual(codec.encodeChange({ n: 2 }, loaded).json, { n: 2, tier: 2n ** 60n });
    const sparse = codec.load({ version: 1, value: { n: 1, tier: null } });
    assert.deepEqual(codec.encodeChange({ n: 2 }, sparse).json, { n: 2, tier: null });
    assert.throws(
      () => codec.load({ version: 1, value: { n: 1, remark: "gold" } }),
      /state\.remark would be lost, and state\.note is missing/,
    );
  });
}

test("an unknown field makes its key wait if another field has got its default", () => {
  const state = z.object({ cents: z.int().default(0) });
  const codec = new StateCodec({ state, initial: () => ({ cents: 0 }) });
  assert.throws(
    () => codec.load({ version: 1, value: { total: 500 } }),
    /state\.total would be lost, and state\.cents is missing/,
  );
});

test("only an optional field of the same object and variant looks like a new name", () => {
  const card = z.object({ kind: z.literal("card"), creditCents: z.int().optional() });
  const pay = z.union([card, z.object({ kind: z.literal("cash") })]);
  const state = z.object({ pay, note: z.string().optional() });
  const codec = new StateCodec({ state, initial: () => ({}) });
  const load = (kind: string) => codec.load({ version: 1, value: { pay: { kind, credit: 500 } } });
  assert.deepEqual(load("cash").unknown, [{ path: ["pay", "credit"], value: 500 }]);
  assert.throws(() => load("card"), /state\.pay\.creditCents is missing/);
});

test("an unknown field in a list makes its key wait, unless it is null", () => {
  const codec = new StateCodec({ state: z.array(z.object({ n: z.int() })), initial: () => [] });
  assert.deepEqual(codec.load({ version: 1, value: [{ n: 1, tier: null }] }).state, [{ n: 1 }]);
  assert.throws(() => codec.load({ version: 1, value: [{ n: 1, tier: 0 }] }), /is in a list/);
});

test("a state that was only read is stored only if a value was made up", () => {
  for (const version of [1, 2]) {
    const isStored = (label: z.ZodType) => {
      const state = z.object({ n: z.int(), label });
      const codec = new StateCodec({ state, initial: () => ({ n: 0 }), version });
      const loaded = codec.load({ version: 1, value: { n: 1 } });
      return codec.encodeChange(loaded.state, loaded).json !== undefined;
    };
    assert.equal(isStored(z.string().default("")), false);
    assert.equal(isStored(z.string().default(() => crypto.randomUUID())), true);
  }
});

test("a schema that throws or is asynchronous says so", () => {
  assert.throws(
    () =>
      decode(
        z.string().transform((text) => BigInt(text)),
        "x",
        "data",
      ),
    /Cannot convert x/,
  );
  assert.throws(() => decode(v.pipeAsync(v.string()), "x", "data"), /asynchronous/);
});

test("a JSON Schema names the key, and is no stricter than its source", () => {
  const names = { topic: "t", type: "t.v1", key: "id" } as const;
  const data = z.object({
    id: z.string().regex(/^a$/i),
    coerced: z.coerce.number(),
    caught: z.int().catch(0),
    prepared: z.preprocess(Number, z.int()),
    trimmed: z.string().trim().max(2),
    plain: z.string().max(2),
  });
  assert.deepEqual(jsonSchemaOf(event({ ...names, data })), {
    $schema: "https://json-schema.org/draft/2020-12/schema",
    type: "object",
    properties: {
      id: { type: "string" },
      coerced: {},
      caught: {},
      prepared: {},
      trimmed: { type: "string" },
      plain: { type: "string", maxLength: 2 },
    },
    required: ["id", "trimmed", "plain"],
    "x-key": "/id",
  });
  assert.ok(jsonSchemaOf(event({ ...names, data: type({ id: "string", n: "bigint" }) })));
  assert.equal(jsonSchemaOf(event({ ...names, data: LIBRARIES.valibot })), undefined);
  assert.equal(jsonSchemaOf(event({ ...names, data, jsonSchema: false })), undefined);
});

test("a key of several fields is joined without ambiguity, and its schema names them", () => {
  const data = z.object({ seller: z.string(), order: z.int() });
  const Sold = event({ topic: "t", type: "t.v1", key: ["seller", "order"], data });
  const { key } = encodeEvent(Sold, { seller: "a/b%2F", order: 7 }, {});
  assert.equal(key, "a%2Fb%252F/7");
  assert.deepEqual(splitKey(key), ["a/b%2F", "7"]);
  assert.deepEqual((jsonSchemaOf(Sold) as Record<string, unknown>)["x-key"], ["/seller", "/order"]);
  assert.throws(() => joinKey(["a", 0.5]), /a string or an integer/);
});

test("durations have units", () => {
  assert.deepEqual(["1.1s", "1h 30m", "250ms", 0.2].map(millis), [1_100, 5_400_000, 250, 1]);
  for (const wrong of ["10", "1y", "-1s", "", NaN, Infinity, -1])
    assert.throws(() => millis(wrong), RangeError);
});

test("the text of an error has each cause once", () => {
  const cause = new Error("no route: refused", { cause: "refused" });
  assert.equal(describe(new Error("not sent", { cause })), "not sent: no route: refused");
});

test("a plan that contradicts itself is refused", () => {
  const handle = () => 0;
  assert.throws(() => service("a").on(Add, handle).on(Add, handle), /two handlers/);
  assert.throws(() => service("a").onAny("*", handle).onAny("b.*", handle), /would never run/);
  assert.throws(() => service("a", { ignore: [Add.type] }).on(Add, handle), /handled and ignored/);
  assert.throws(() => service("a", { workers: 0 }), /1 to 1024/);
  const timers = service("a", COUNT)
    .on(Add, handle)
    .onTimer("b", handle)
    .onTimer("c", handle, { retry: { attempts: 1 } });
  assert.throws(() => timers.plan.seal(), /the same retry/);
});

test("a deadline replaces a timer, and needs a date", () => {
  const cx = testCx({ state: 1 });
  cx.setTimer("close", "1s");
  cx.setTimerAt("close", new Date(7));
  assert.deepEqual([cx.timers, cx.timersAt], [{}, { close: new Date(7) }]);
  assert.throws(() => cx.setTimerAt("close", 7 as never), /"close" needs a valid Date/);
});

test("a test context shows the effects of a handler", () => {
  const cx = testCx({ state: 1, headers: { Tenant: "acme" } });
  cx.emit(Noted, cx.header("tenant")!);
  cx.setTimer("before", "1s");
  cx.expireIn("1d");
  cx.deleteState();
  cx.setTimer("after", "1m");
  assert.deepEqual(
    [cx.emitted(Noted), cx.timers, cx.expiresInMs, cx.isStateDeleted],
    [["acme"], { after: 60_000 }, undefined, true],
  );
  assert.throws(() => cx.emit(Add, { key: "a", by: NaN }), /Fatal/);
});
