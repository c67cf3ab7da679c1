// Encodes the values that an author gives in the input type of a schema: events and replies.

import { DataError } from "./errors.js";
import { type Json, isSameJson, toJson } from "./json.js";
import { type Schema, decode, encodeOutput } from "./schema.js";
import { findUnknown } from "./unknown-fields.js";

/**
 * The JSON of a value, with the defaults of its schema. A field that the schema would drop is refused: to store it
 * could leak a secret, and to drop it would hide a mistake.
 */
export function encodeInput(schema: Schema, input: unknown, name: string): Json {
  const json = toJson(input, name);
  const output = decode(schema, json, name);
  if (isSameJson(output, json)) return json;
  let known;
  try {
    known = encodeOutput(schema, output, name);
  } catch {
    // A transform has no way back, so only the input gives its reader the same value.
    return json;
  }
  const lost = findUnknown(schema, json, known).find(({ value }) => value !== null);
  if (lost) {
    throw new DataError(
      `${[name, ...lost.path].join(".")} would be lost, because the schema does not have it; add it to the schema, or leave it out`,
    );
  }
  return known;
}
