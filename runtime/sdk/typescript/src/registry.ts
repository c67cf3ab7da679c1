// Registers the JSON Schemas of event types, so that the nodes can refuse wrong events.

import { RequestError, describe } from "./errors.js";
import type { EventType } from "./event.js";
import { stringify } from "./json.js";
import { route } from "./protocol.js";
import { monotonicMs } from "./time.js";
import type { Transport } from "./transport.js";

/** The part of Standard JSON Schema that we use. */
interface Convertible {
  vendor: string;
  jsonSchema?: { input(options: { target: string; libraryOptions: object | undefined }): object };
}

interface ZodNode {
  zodSchema: {
    def?: { type: string; coerce?: boolean; checks?: { _zod: { def: { pattern?: RegExp } } }[] };
  };
  jsonSchema: Record<string, unknown>;
}

/** A field that JSON Schema cannot describe is left unchecked, so that the other fields are checked. */
const LIBRARY_OPTIONS: Record<string, object> = {
  zod: { unrepresentable: "any", override: loosenZod },
  arktype: { fallback: ({ base }: { base: object }) => base },
  valibot: { errorMode: "ignore" },
};

/** Zod describes some inputs more narrowly than it checks them, so a node would refuse valid events. */
function loosenZod({ zodSchema: { def }, jsonSchema }: ZodNode): void {
  const hasFlags = def?.checks?.some((check) => /[ims]/.test(check._zod.def.pattern?.flags ?? ""));
  if (hasFlags) {
    delete jsonSchema.pattern;
    delete jsonSchema.allOf;
  }
  if (def?.coerce || def?.type === "catch") {
    for (const keyword of Object.keys(jsonSchema)) delete jsonSchema[keyword];
  }
}

export function jsonSchemaOf({ data, key, jsonSchema }: EventType): object | undefined {
  const standard: Convertible = data["~standard"];
  const options = { target: "draft-2020-12", libraryOptions: LIBRARY_OPTIONS[standard.vendor] };
  const schema = jsonSchema ?? standard.jsonSchema?.input(options);
  if (!schema) return undefined;
  if (typeof key !== "string") return schema;
  return { ...schema, "x-key": `/${key.replaceAll("~", "~0").replaceAll("/", "~1")}` };
}

export class Registry {
  /** The running registrations of publishers' schemas. */
  readonly pending = new Set<Promise<void>>();
  /** For each schema, by topic and type. */
  readonly #offered = new WeakMap<object, Map<string, Promise<void>>>();

  constructor(private readonly transport: Transport) {}

  /** Registers the schema of a publisher with its first event. It never fails. */
  offer(type: EventType): Promise<void> {
    const name = `${type.topic} ${type.type}`;
    const offers = this.#offered.get(type.data) ?? new Map<string, Promise<void>>();
    const known = offers.get(name);
    if (known) return known;
    const offered: Promise<void> = this.register(type).then((isFinal) => {
      this.pending.delete(offered);
      if (!isFinal) offers.delete(name);
    });
    this.pending.add(offered);
    this.#offered.set(type.data, offers.set(name, offered));
    return offered;
  }

  /** Registers a schema, with `group` as a consumer. Returns `false` if it is worth trying again. */
  async register(type: EventType, group?: string, signal?: AbortSignal): Promise<boolean> {
    const { transport } = this;
    try {
      const schema = jsonSchemaOf(type);
      if (!schema || type.topic.endsWith("*")) return true;
      const path =
        route`/v1/topics/${type.topic}/schemas/${type.type}` +
        (group ? route`?group=${group}` : "");
      const { warnings } = await transport.send<{ warnings?: string[] }>(
        { method: "PUT", path, body: stringify(schema), signal },
        monotonicMs() + transport.settings.timeoutMs,
      );
      transport.warn(warnings);
      return true;
    } catch (error) {
      if (signal?.aborted) return true;
      transport.warn([`the schema of ${type.type} is not registered: ${describe(error)}`]);
      return !(error instanceof RequestError && error.isTransient);
    }
  }
}
