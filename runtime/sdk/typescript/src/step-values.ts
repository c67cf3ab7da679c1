// Encodes and decodes step results, and derives input hashes and idempotency keys.

import { sha256, utf8Length } from "#platform";
import { DataError } from "./errors.js";
import { type Json, isRecord, isSameJson, stringify, toJson } from "./json.js";
import { compareUtf8 } from "./key.js";
import { type Schema, decode, encodeOutput } from "./schema.js";
import { rejectRename } from "./unknown-fields.js";

export const NAME_BYTES_MAX = 128;
export const RESULT_BYTES_MAX = 1 << 20;
/** The hash of the input `"tidings.patch"`, which marks a patch that a run has taken. */
export const PATCH_HASH = "20dec4309a0f2f5a";

/** Returns why this cannot name a step or another operation. */
export function problemOfName(name: unknown): string | undefined {
  if (typeof name !== "string" || !name.isWellFormed()) return "must be a well-formed string";
  const nBytes = utf8Length(name);
  if (nBytes >= 1 && nBytes <= NAME_BYTES_MAX) return undefined;
  return `has ${nBytes} bytes; it needs 1 to ${NAME_BYTES_MAX}`;
}

export function idempotencyKey(prefix: string, name: string): string {
  return sha256(`${prefix}\n${name}`).slice(0, 32);
}

export function hashInput(input: unknown): string | undefined {
  return input === undefined ? undefined : sha256(canonical(toJson(input, "input"))).slice(0, 16);
}

/** The JSON text to record. Throws a `DataError` if the result is too large, or would not round-trip. */
export function encodeResult(value: unknown, schema: Schema | undefined): string {
  const json = toJson(value ?? null, "result", schema ? withoutMethods : asPlainData);
  const text = stringify(schema ? withoutUnknownFields(schema, json) : json);
  const nBytes = utf8Length(text);
  if (nBytes <= RESULT_BYTES_MAX) return text;
  throw new DataError(`it has ${nBytes} bytes; the limit is ${RESULT_BYTES_MAX}`);
}

/** Database drivers and API clients attach functions to their responses. */
function withoutMethods(value: object): object {
  if (!isRecord(value) || isFunction(value.toJSON) || !Object.values(value).some(isFunction))
    return value;
  return Object.fromEntries(Object.entries(value).filter(([, field]) => !isFunction(field)));
}

/** Without a schema, nothing can turn JSON back into a `Date`, or restore a class's getters. */
function asPlainData(value: object, path: string): object {
  const advice = "return plain data, or give the step a `result` schema";
  if (isFunction(Reflect.get(value, "toJSON")))
    throw new DataError(
      `${path}: JSON would change the type of this ${value.constructor?.name ?? "object"}; ${advice}`,
    );
  const getter = isRecord(value) && inheritedGetter(value);
  if (getter)
    throw new DataError(
      `${path}.${getter} would be lost, because it is a getter; return plain data`,
    );
  return withoutMethods(value);
}

function inheritedGetter(value: object): string | undefined {
  const prototype = Object.getPrototypeOf(value);
  if (!prototype || !Object.getPrototypeOf(prototype)) return undefined;
  const members = Object.entries(Object.getOwnPropertyDescriptors(prototype));
  return members.find(([, { get }]) => get)?.[0] ?? inheritedGetter(prototype);
}

function isFunction(value: unknown): boolean {
  return typeof value === "function";
}

/** The response of another system often has more fields than the handler needs, and some may be secret. */
function withoutUnknownFields(schema: Schema, json: Json): Json {
  const output = decodeResult(schema, json);
  if (isSameJson(output, json)) return json;
  try {
    return encodeOutput(schema, output, "result");
  } catch {
    // A transform has no way back, so only the input gives a later attempt the same value.
    return json;
  }
}

/** A result of `undefined` is recorded as `null`, which an optional schema does not take. */
export function decodeResult(schema: Schema, json: Json): unknown {
  try {
    return decode(schema, json, "result");
  } catch (error) {
    if (json !== null) throw error;
    return decode(schema, undefined as never, "result");
  }
}

/** Throws a `DataError` if the schema seems to have renamed a field since this result was recorded. */
export function checkReplayed(schema: Schema, json: Json): void {
  const known = withoutUnknownFields(schema, json);
  if (known !== json) rejectRename(schema, json, known, "result");
}

/** The text that all languages hash: without white space, and with keys in the order of their code points. */
function canonical(json: Json): string {
  if (typeof json === "bigint") return String(json);
  if (typeof json !== "object" || json === null) return JSON.stringify(json);
  if (Array.isArray(json)) return `[${json.map(canonical).join(",")}]`;
  const names = Object.keys(json).sort(compareUtf8);
  return `{${names.map((name) => `${JSON.stringify(name)}:${canonical(json[name]!)}`).join(",")}}`;
}
