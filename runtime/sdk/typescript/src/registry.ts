// Registers the JSON Schemas of event types, so that the nodes can refuse wrong events.

import { RequestError, describe } from "./errors.js";
import type { EventType } from "./event.js";
import { stringify } from "./json.js";
import { jsonSchemaOf } from "./json-schema.js";
import { route } from "./protocol.js";
import { monotonicMs } from "./time.js";
import type { Transport } from "./transport.js";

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
    if (type.topic.endsWith("*")) return true;
    const query = group ? route`?group=${group}` : "";
    const path = route`/v1/topics/${type.topic}/schemas/${type.type}` + query;
    try {
      const schema = jsonSchemaOf(type);
      if (schema) await this.#put(path, schema, signal);
      return true;
    } catch (error) {
      if (signal?.aborted) return true;
      this.transport.warn([`the schema of ${type.type} is not registered: ${describe(error)}`]);
      if (error instanceof RequestError && error.isTransient) return false;
      // A schema that accepts everything keeps earlier versions from refusing the events of this one.
      await this.#put(path, true, signal).catch(() => {});
      return true;
    }
  }

  async #put(path: string, schema: object | true, signal: AbortSignal | undefined): Promise<void> {
    const request = { method: "PUT", path, body: stringify(schema), signal } as const;
    const deadline = monotonicMs() + this.transport.settings.timeoutMs;
    const { warnings } = await this.transport.send<{ warnings?: string[] }>(request, deadline);
    this.transport.warn(warnings);
  }
}
