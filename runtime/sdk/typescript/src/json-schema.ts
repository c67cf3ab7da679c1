// The JSON Schema of an event type, which must accept all JSON that the type can decode.

import type { EventType } from "./event.js";
import { isTicket } from "./ticket.js";

/** The part of Standard JSON Schema that we use. */
interface Convertible {
  vendor: string;
  jsonSchema?: { input(options: { target: string; libraryOptions: object | undefined }): object };
}

/** The part of a schema or a check that Zod documents for the authors of libraries. */
interface ZodPart {
  _zod: {
    def: {
      type?: string;
      check?: string;
      coerce?: boolean;
      fn?: unknown;
      pattern?: RegExp;
      checks?: ZodPart[];
      in?: ZodPart;
      shape?: Record<string, ZodPart>;
    };
  };
}

/** A field that JSON Schema cannot describe is left unchecked, so that the other fields are checked. */
const LIBRARY_OPTIONS: Record<string, object> = {
  zod: { unrepresentable: "any", override: loosenZod },
  arktype: { fallback: ({ base }: { base: object }) => base },
  valibot: { errorMode: "ignore" },
};

export function jsonSchemaOf({ data, key, jsonSchema }: EventType): object | undefined {
  const standard: Convertible = data["~standard"];
  const options = { target: "draft-2020-12", libraryOptions: LIBRARY_OPTIONS[standard.vendor] };
  const schema = jsonSchema ?? standard.jsonSchema?.input(options);
  if (!schema) return undefined;
  if (!key || typeof key === "function") return schema;
  return { ...schema, "x-key": typeof key === "string" ? pointerTo(key) : key.map(pointerTo) };
}

function pointerTo(field: string): string {
  return `/${field.replaceAll("~", "~0").replaceAll("/", "~1")}`;
}

/** Zod describes some inputs more narrowly than it checks them, so a node would refuse valid events. */
function loosenZod({
  zodSchema,
  jsonSchema,
}: {
  zodSchema: ZodPart;
  jsonSchema: Record<string, unknown>;
}): void {
  const { checks = [], shape, fn } = zodSchema._zod.def;
  if (fn === isTicket) jsonSchema.type = "string";
  const keepsOnlyType = checks.some(isLostInJsonSchema);
  for (const keyword of Object.keys(jsonSchema)) {
    if (convertsInput(zodSchema) || (keepsOnlyType && keyword !== "type"))
      delete jsonSchema[keyword];
  }
  if (shape && Array.isArray(jsonSchema.required)) {
    jsonSchema.required = jsonSchema.required.filter((name) => !convertsInput(shape[name]!));
  }
}

/** Whether the schema comes from `coerce`, `catch` or `preprocess`. */
function convertsInput({ _zod: { def } }: ZodPart): boolean {
  if (def.in) return convertsInput(def.in);
  return def.coerce === true || def.type === "catch" || def.type === "transform";
}

/** Whether a check has a pattern with flags, or changes the value for later checks, as `trim` does. */
function isLostInJsonSchema({ _zod: { def } }: ZodPart): boolean {
  return def.check === "overwrite" || /[ims]/.test(def.pattern?.flags ?? "");
}
