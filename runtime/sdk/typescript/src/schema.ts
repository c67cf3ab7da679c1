// Decodes and encodes values with any library that implements Standard Schema.

import { isDeepStrictEqual } from "#platform";
import { lossyCoercions } from "./coercion.js";
import { DataError, describe } from "./errors.js";
import { type Json, type Path, at, copy, isRecord, toJson } from "./json.js";

/** A synchronous schema from Zod, Valibot, ArkType or any other library that implements https://standardschema.dev. */
export interface Schema<In = unknown, Out = In> {
  readonly "~standard": {
    readonly version: 1;
    readonly vendor: string;
    readonly validate: (value: unknown) => Validated<Out> | Promise<Validated<Out>>;
    readonly types?: { readonly input: In; readonly output: Out } | undefined;
  };
}

type Validated<Out> =
  { readonly value: Out; readonly issues?: undefined } | { readonly issues: readonly Issue[] };

interface Issue {
  readonly message: string;
  readonly path?: readonly (PropertyKey | { readonly key: PropertyKey })[] | undefined;
}

/** The values that a schema accepts. You publish and reply with this type. */
export type Input<S extends Schema> = NonNullable<S["~standard"]["types"]>["input"];
/** A schema's values after defaults and transforms are applied. Handlers receive this type. */
export type Output<S extends Schema> = NonNullable<S["~standard"]["types"]>["output"];

/** Methods beyond the standard, which are used where a library has them. */
interface Extras {
  parse?(input: unknown): unknown;
  encode?(output: unknown): unknown;
}

const ISSUES_MAX = 8;

/** Validates JSON. The result shares nothing with it. `name` begins the paths in a {@link DataError}. */
export function decode<S extends Schema>(schema: S, json: Json, name: string): Output<S> {
  const output = validate(schema, json, name);
  const coerced = lossyCoercions(json, output, (probe) => tryValidate(schema, probe));
  return coerced.length === 0 ? output : decodeWithoutNulls(schema, json, coerced, name);
}

/** The output for an input that the schema may change, or `undefined` if it refuses the input. */
export function tryValidate(schema: Schema, input: unknown): unknown {
  try {
    const result = schema["~standard"].validate(input);
    if (!("then" in result)) return result.issues ? undefined : result.value;
    result.catch(() => {});
  } catch {
    // A transform has thrown, which is a refusal too.
  }
  return undefined;
}

/** Other languages write `null` for an optional field without a value, so a coerced `null` counts as absent. */
function decodeWithoutNulls(schema: Schema, json: Json, coerced: Path[], name: string): unknown {
  const refusal = (path: Path, reason: string) =>
    new DataError(`${[name, ...path].join(".")}: ${reason}`);
  const nullRefusal = (path: Path) => refusal(path, "it is null, but the schema needs a value");
  const without = copy(json);
  for (const path of coerced) {
    const value = at(json, path);
    if (typeof value === "string")
      throw refusal(path, "the time has no offset, so it would depend on this machine's time zone");
    if (typeof value === "bigint")
      throw refusal(path, "a number would round it; use z.coerce.bigint()");
    if (typeof path.at(-1) !== "string") throw nullRefusal(path);
    Reflect.deleteProperty(at(without, path.slice(0, -1)) as object, path.at(-1)!);
  }
  const output = validate(schema, without, name);
  const required = coerced.find((path) => at(output, path) === "undefined");
  if (required) throw nullRefusal(required);
  return output;
}

function validate(schema: Schema, json: Json, name: string): unknown {
  let result;
  try {
    result = schema["~standard"].validate(copy(json));
    if ("then" in result) {
      result.catch(() => {});
      // Zod also returns a promise if a transform throws. `parse` reveals that error.
      (schema as Extras).parse?.(copy(json));
      throw new Error("it is asynchronous; move such checks into the handler");
    }
  } catch (cause) {
    throw new DataError(`${name}: the schema failed: ${describe(cause)}`, { cause });
  }
  if (!result.issues) return result.value;
  const issues = [...result.issues].slice(0, ISSUES_MAX).map(({ path = [], message }) => {
    const keys = [...path].map((step) => String(typeof step === "object" ? step.key : step));
    return `${[name, ...keys].join(".")}: ${message}`;
  });
  throw new DataError(issues.join("; "));
}

/** The JSON of a value, and the copy of that value which its proof has decoded. */
export interface Proven {
  readonly json: Json;
  readonly decoded: unknown;
}

/** Encodes a decoded value, such as a state, and proves that decoding gives the same value again. */
export function prove(schema: Schema, output: unknown, name: string): Proven {
  try {
    return proveInput(schema, output, output, name);
  } catch (error) {
    const input = reverse(schema, output);
    if (input === undefined) throw error;
    return proveInput(schema, input, output, name);
  }
}

/** The JSON of {@link prove}. */
export function encodeOutput(schema: Schema, output: unknown, name: string): Json {
  return prove(schema, output, name).json;
}

/** The input for an output, if all transforms of the schema are codecs. */
function reverse(schema: Schema, output: unknown): unknown {
  try {
    return (schema as Extras).encode?.(output);
  } catch {
    return undefined;
  }
}

function proveInput(schema: Schema, input: unknown, output: unknown, name: string): Proven {
  const json = toJson(input, name);
  const decoded = decode(schema, json, name);
  checkSame(output, decoded, name);
  return { json, decoded };
}

function checkSame(written: unknown, read: unknown, path: string): void {
  if (written === read) return;
  if (Array.isArray(written) && Array.isArray(read) && written.length === read.length) {
    read.forEach((item, index) => checkSame(written[index], item, `${path}.${index}`));
  } else if (isRecord(written) && isRecord(read)) {
    for (const name in read) {
      if (written[name] !== read[name]) checkSame(written[name], read[name], `${path}.${name}`);
    }
    for (const name in written) {
      if (written[name] !== undefined && read[name] === undefined)
        throw new DataError(`${path}.${name} would be lost, because the schema does not have it`);
    }
  } else if (!isDeepStrictEqual(written, read)) {
    throw new DataError(
      `${path}: the schema would read another value back from JSON; use a codec in place of a transform`,
    );
  }
}
