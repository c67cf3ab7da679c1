// Finds the values that a coercion of JavaScript has made up. `z.coerce.date()` turns `null` into the year 1970.

import { isDeepStrictEqual } from "#platform";
import { type Json, type Path, at, copy, put } from "./json.js";

const NULL_AS_COERCED: unknown[] = [0, false, "null", new Date(0)];
const TIME_WITHOUT_OFFSET = /^\d{4}-\d\d-\d\d[T ][\d:.]+$/;

/**
 * The paths at which a schema has coerced `null`, a time without an offset, or an integer that is too large.
 * `validate` gives the output for other JSON, or `undefined`.
 */
export function lossyCoercions(
  json: Json,
  output: unknown,
  validate: (json: Json) => unknown,
): Path[] {
  const suspects: Path[] = [];
  findSuspects(json, output, [], suspects);
  if (suspects.length === 0) return suspects;
  const verdicts = new Map<string, boolean>();
  return suspects.filter((path) => {
    // The items of a list share their schema.
    const field = JSON.stringify(path.map((step) => (typeof step === "number" ? 0 : step)));
    if (!verdicts.has(field)) {
      // The author may have chosen the value, with a fallback or a transform. Only a coercion also takes a list.
      const probed = at(validate(put(copy(json), path, [1])), path);
      verdicts.set(field, probed !== undefined && !isDeepStrictEqual(probed, at(output, path)));
    }
    return verdicts.get(field);
  });
}

function findSuspects(
  input: Json,
  output: unknown,
  path: (string | number)[],
  found: Path[],
): void {
  if (typeof input !== "object" || input === null) {
    if (isSuspect(input, output)) found.push([...path]);
    return;
  }
  if (typeof output !== "object" || output === null) return;
  if (Array.isArray(input)) {
    for (let index = 0; index < input.length; index++)
      findInChild(input[index]!, (output as unknown[])[index], index, path, found);
  } else {
    for (const name in input)
      findInChild(input[name]!, (output as Record<string, unknown>)[name], name, path, found);
  }
}

function findInChild(
  input: Json,
  output: unknown,
  step: string | number,
  path: (string | number)[],
  found: Path[],
): void {
  // Most values are decoded as they are, and this runs for each event.
  if (input === output) return;
  path.push(step);
  findSuspects(input, output, path, found);
  path.pop();
}

function isSuspect(input: Json, output: unknown): boolean {
  if (input === null) return NULL_AS_COERCED.some((coerced) => isDeepStrictEqual(coerced, output));
  if (typeof input === "bigint") return typeof output === "number";
  return typeof input === "string" && output instanceof Date && TIME_WITHOUT_OFFSET.test(input);
}
