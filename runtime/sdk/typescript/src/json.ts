// JSON that changes no value silently: large integers are `bigint`, and NaN is an error.

import { DataError } from "./errors.js";

/** A parsed JSON value. An integer is a `bigint` if a `number` would round it. */
export type Json = null | boolean | number | bigint | string | Json[] | { [name: string]: Json };

type Fields = Record<string, Json>;

/** The names and indexes that lead to a value. */
export type Path = readonly (string | number)[];

/** The nodes refuse deeper values. */
const DEPTH_MAX = 127;
/** From here on, JavaScript writes a number with an exponent, so that no reader takes it for exact. */
const EXPONENT_FROM = 1e21;
const LONG_NUMBER = /(?:^|[\s:,[])-?\d{16}/;
const LONG_INTEGERS = /(^|[\s:,[])(-?[1-9]\d{15,})(?=\s*(?:[,\]}]|$))/g;
/** Begins a string that stands for a long integer. JSON has no other way to spell this character. */
const MARK = "\\u0000";

const { rawJSON } = JSON as unknown as { rawJSON(text: string): unknown };

/** Parses the body of a response. */
export function parse(text: string): unknown {
  if (!LONG_NUMBER.test(text)) return JSON.parse(text);
  // Each timer has a long integer, and a reviver would make its whole lease many times slower.
  if (!text.includes(MARK)) {
    try {
      return unquoteIntegers(JSON.parse(text.replace(LONG_INTEGERS, `$1"${MARK}$2"`)));
    } catch {
      // The digits were inside a string. The new quote has ended it, and no backslash may follow a string.
    }
  }
  return JSON.parse(text, reviveInteger);
}

function unquoteIntegers(json: Json): Json {
  if (typeof json === "string" && json[0] === "\0") return exactInteger(BigInt(json.slice(1)));
  if (typeof json !== "object" || json === null) return json;
  if (Array.isArray(json)) return json.map(unquoteIntegers);
  for (const name in json) {
    const field = json[name]!;
    const unquoted = unquoteIntegers(field);
    if (unquoted !== field) json[name] = unquoted;
  }
  return json;
}

function exactInteger(value: bigint): number | bigint {
  return Number.isSafeInteger(Number(value)) ? Number(value) : value;
}

function reviveInteger(_: string, value: unknown, context?: { source: string }): unknown {
  const isRounded = typeof value === "number" && !Number.isSafeInteger(value);
  return isRounded && context && /^-?\d+$/.test(context.source) ? BigInt(context.source) : value;
}

/** Writes the body of a request. The values of users in it must come from {@link toJson}. */
export function stringify(body: unknown): string {
  // Many programs add this method, which would turn our integers into strings.
  if ("toJSON" in BigInt.prototype) return JSON.stringify(body, writeInteger);
  try {
    return JSON.stringify(body);
  } catch {
    return JSON.stringify(body, writeInteger);
  }
}

function writeInteger(this: Record<string, unknown>, name: string, value: unknown): unknown {
  return typeof this[name] === "bigint" ? rawJSON(String(this[name])) : value;
}

/** Replaces or rejects each object before it is converted. */
type Prepare = (value: object, path: string) => object;

/** A copy of a value as its reader will get it. `path` names the value in a {@link DataError}. */
export function toJson(value: unknown, path: string, prepare?: Prepare, depth = 0): Json {
  switch (typeof value) {
    case "boolean":
      return value;
    case "string":
      if (value.isWellFormed()) return value;
      throw new DataError(`${path}: the string contains an unpaired surrogate`);
    case "bigint":
      return exactInteger(value);
    case "number":
      return checkedNumber(value, path);
    case "object":
      return value === null ? null : objectToJson(value, path, prepare, depth + 1);
    default:
      throw new DataError(`${path}: JSON has no ${typeof value}`);
  }
}

function checkedNumber(value: number, path: string): number {
  if (!Number.isFinite(value)) throw new DataError(`${path}: JSON has no ${value}`);
  if (Math.abs(value) > Number.MAX_SAFE_INTEGER && Math.abs(value) < EXPONENT_FROM) {
    throw new DataError(`${path}: ${value} exceeds 2^53 - 1 and may be rounded; use a bigint`);
  }
  return value;
}

function objectToJson(
  value: object,
  path: string,
  prepare: Prepare | undefined,
  depth: number,
): Json {
  if (depth > DEPTH_MAX) {
    throw new DataError(`${path}: the value has a cycle, or more than ${DEPTH_MAX} levels`);
  }
  if (Array.isArray(value)) {
    const items = [...value];
    for (let index = 0; index < items.length; index++) {
      if (!isPlainLeaf(items[index]))
        items[index] = toJson(items[index], `${path}.${index}`, prepare, depth);
    }
    return items;
  }
  if (value instanceof Date && Number.isNaN(value.getTime())) {
    throw new DataError(`${path}: the date is invalid`);
  }
  if (ArrayBuffer.isView(value)) {
    throw new DataError(`${path}: JSON has no bytes; encode them, or publish them as a raw event`);
  }
  if (prepare) value = prepare(value, path);
  if ("toJSON" in value && typeof value.toJSON === "function") {
    return toJson(value.toJSON(), path, prepare, depth);
  }
  if (!isRecord(value)) throw new DataError(`${path}: JSON has no ${value.constructor.name}`);
  // Spreading keeps a field with the name `__proto__` an ordinary field.
  const fields = { ...value };
  for (const name in fields) {
    const field = fields[name];
    if (isPlainLeaf(field) || !Object.hasOwn(fields, name)) continue;
    if (field === undefined) delete fields[name];
    else fields[name] = toJson(field, `${path}.${name}`, prepare, depth);
  }
  return fields as Json;
}

/** Most values stay as they are, and so need no path. */
function isPlainLeaf(value: unknown): boolean {
  return typeof value === "string" ? value.isWellFormed() : Number.isSafeInteger(value);
}

/** Whether a value consists of its fields, unlike an array, a `Map` or a `Date`. */
export function isRecord(value: unknown): value is Record<string, unknown> {
  return Object.prototype.toString.call(value) === "[object Object]";
}

/** A deep copy. For small values, it is many times as fast as `structuredClone`. */
export function copy(json: Json): Json {
  if (typeof json !== "object" || json === null) return json;
  if (Array.isArray(json)) return json.map(copy);
  const fields = { ...json };
  for (const name in fields) {
    const field = fields[name];
    if (typeof field === "object" && Object.hasOwn(fields, name)) fields[name] = copy(field);
  }
  return fields;
}

/** Whether a value is plain JSON, and equal to `json`. It is much cheaper than `isDeepStrictEqual`. */
export function isSameJson(value: unknown, json: Json): boolean {
  if (typeof json !== "object" || json === null) return value === json;
  if (typeof value !== "object" || value === null) return false;
  if (Object.getPrototypeOf(value) !== Object.getPrototypeOf(json)) return false;
  if (Array.isArray(json)) {
    const items = value as unknown[];
    return items.length === json.length && json.every((item, i) => isSameJson(items[i], item));
  }
  let nFields = 0;
  for (const name in json) {
    if (!isSameJson((value as Fields)[name], json[name]!)) return false;
    nFields += 1;
  }
  return nFields === Object.keys(value).length;
}

/** The value at a path, or `undefined`. */
export function at(value: unknown, path: Path): unknown {
  for (const step of path) {
    if (typeof value !== "object" || value === null || !Object.hasOwn(value, step))
      return undefined;
    value = Reflect.get(value, step);
  }
  return value;
}

/** Sets a value whose parent exists, and returns the root. Unlike an assignment, it also sets `__proto__`. */
export function put(root: Json, path: Path, value: Json): Json {
  if (path.length === 0) return value;
  const field = { value, writable: true, enumerable: true, configurable: true };
  Object.defineProperty(at(root, path.slice(0, -1)), path.at(-1)!, field);
  return root;
}
