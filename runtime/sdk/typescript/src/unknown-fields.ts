// The fields of a stored state or entry that its schema does not read, and that the next change would lose.
//
// Such a field has either been renamed, or a later release has added it. If a field has got its default, or an optional
// field in the same object is absent, that may be the new name, and no handler may see it without the stored value.
// Otherwise the field is written back as it was, which lets an older release run beside a newer one, or after it. In a
// new event, an unknown field is rejected.

import { DataError } from "./errors.js";
import { type Json, type Path, at, copy, isRecord, put, stringify } from "./json.js";
import { type Schema, decode, encodeOutput, tryValidate } from "./schema.js";

export interface UnknownField {
  readonly path: Path;
  readonly value: Json;
}

/** A text that no state has. */
const PROBE = "tidings probes this field";

/** Whether a decoded value has exactly the fields of its JSON. Then there is nothing to look for. */
export function hasSameFields(json: Json, decoded: unknown): boolean {
  if (typeof json !== "object" || json === null) return true;
  if (Array.isArray(json))
    return Array.isArray(decoded) && json.every((item, i) => hasSameFields(item, decoded[i]));
  if (!isRecord(decoded)) return false;
  let nFields = 0;
  for (const name in json) {
    if (decoded[name] === undefined || !hasSameFields(json[name]!, decoded[name])) return false;
    nFields += 1;
  }
  return nFields === Object.keys(decoded).length;
}

/** The ignored fields of `stored`. `known` is the JSON that the schema writes for that state. */
export function findUnknown(schema: Schema, stored: Json, known: Json): UnknownField[] {
  const byName = Map.groupBy(fieldsNotIn(stored, known, []), (path) => path.at(-1));
  const ignored = [...byName.values()].filter((paths) => !areRead(schema, stored, paths));
  return ignored.flat().map((path) => ({ path, value: at(stored, path) as Json }));
}

/** As {@link findUnknown}. Throws a `DataError` unless a handler may run and the fields can be written back. */
export function findKeepable(
  schema: Schema,
  stored: Json,
  known: Json,
  subject: string,
): UnknownField[] {
  const textOf = (path: Path) => [subject, ...path].join(".");
  const unknown = findUnknown(schema, stored, known);
  if (unknown.length === 0) return unknown;
  const [defaulted] = fieldsNotIn(known, stored, []);
  return unknown.filter(({ path, value }) => {
    const missing =
      defaulted ?? (value === null ? undefined : absentField(schema, stored, path.slice(0, -1)));
    if (missing) {
      throw new DataError(
        `${textOf(path)} would be lost, and ${textOf(missing)} is missing; to rename a field, raise \`version\` and convert it in \`upgrade\`; after a rollback, deploy the later release again`,
      );
    }
    // A handler may move, replace or remove the items of a list, so nothing shows which item had the field.
    const isInList = path.some((step) => typeof step === "number");
    if (isInList && value !== null) {
      throw new DataError(
        `${textOf(path)} would be lost, because this version does not know it and it is in a list`,
      );
    }
    return !isInList;
  });
}

/** Throws a `DataError` if a stored object has an unknown value and lacks a field that the schema reads. */
export function rejectRename(schema: Schema, stored: Json, known: Json, subject: string): void {
  const shapes = new Set<string>();
  for (const { path, value } of findUnknown(schema, stored, known)) {
    const parent = path.slice(0, -1);
    // Each probe decodes the whole value, so similar items of a long list share one.
    const shape = Object.keys(at(stored, parent) as object).join();
    if (value === null || shapes.has(shape)) continue;
    shapes.add(shape);
    const missing = absentField(schema, stored, parent);
    if (!missing) continue;
    throw new DataError(
      `${subject}.${path.join(".")} would be lost, and ${subject}.${missing.join(".")} is missing; keep the old field in the schema until its jobs have finished`,
    );
  }
}

/** Adds the fields to the JSON of a new state. A field ends with its object. */
export function addUnknown(json: Json, unknown: readonly UnknownField[]): void {
  for (const { path, value } of unknown) {
    if (isRecord(at(json, path.slice(0, -1))) && at(json, path) === undefined)
      put(json, path, value);
  }
}

/** The outermost fields of one value that another value lacks. */
function* fieldsNotIn(own: unknown, other: unknown, path: Path): Generator<Path> {
  if (Array.isArray(own) && Array.isArray(other)) {
    for (const [index, item] of own.entries())
      yield* fieldsNotIn(item, other[index], [...path, index]);
  } else if (isRecord(own) && isRecord(other)) {
    for (const [name, value] of Object.entries(own)) {
      if (Object.hasOwn(other, name)) yield* fieldsNotIn(value, other[name], [...path, name]);
      else yield [...path, name];
    }
  }
}

/** An optional field that the object at `parent` lacks. Standard Schema lists no fields, so this watches the lookups. */
function absentField(schema: Schema, stored: Json, parent: Path): Path | undefined {
  const probing = copy(stored);
  const object = at(probing, parent) as Record<string, Json>;
  const names = new Set<string>();
  const watching =
    <T>(lookUp: (target: object, name: PropertyKey) => T) =>
    (target: object, name: PropertyKey) => {
      if (typeof name === "string" && !(name in target)) names.add(name);
      return lookUp(target, name);
    };
  const spy = new Proxy<typeof object>(object, {
    get: watching(Reflect.get),
    has: watching(Reflect.has),
    getOwnPropertyDescriptor: watching(Reflect.getOwnPropertyDescriptor),
  });
  tryValidate(schema, put(probing, parent, spy));
  // A union also looks up the fields of its other variants.
  return Array.from(names, (name) => [...parent, name]).find((path) =>
    areRead(schema, stored, [path]),
  );
}

/** Whether the schema reads fields that it does not write. It then refuses or repeats a strange value in them. */
function areRead(schema: Schema, stored: Json, paths: Path[]): boolean {
  const probing = copy(stored);
  for (const path of paths) put(probing, path, [[PROBE]]);
  try {
    const state = decode(schema, probing, "state");
    return stringify(encodeOutput(schema, state, "state")).includes(PROBE);
  } catch {
    return true;
  }
}
