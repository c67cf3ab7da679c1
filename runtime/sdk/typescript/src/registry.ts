// Registers the JSON Schemas of event types, so that the nodes can refuse wrong events.

import { clearTimeout, setTimeout } from "#platform";
import { RequestError, describe } from "./errors.js";
import type { EventType } from "./event.js";
import { stringify } from "./json.js";
import { jsonSchemaOf } from "./json-schema.js";
import { route } from "./protocol.js";
import { endsWithin, monotonicMs } from "./time.js";
import type { Transport } from "./transport.js";

/** How long transactions wait for the schema of a new type. */
const BRIEF_MS = 1_000;
const REPEAT_MS = 250;
/** The code of a schema that renames an optional field. */
const RENAMED_FIELD = "T0326";

/** What names the schema of an event. */
interface TypeOnTopic {
  readonly topic?: string | null;
  readonly type?: string;
}

export class Registry {
  /** The running registrations of publishers' schemas. */
  readonly pending = new Set<Promise<void>>();
  /** For each schema, by topic and type. */
  readonly #offered = new WeakMap<object, Map<string, Promise<void>>>();
  /** The types whose offers are final, so that their events need no name to be looked up. */
  readonly #settled = new WeakSet<EventType>();
  /** The types of the outbox that no node has answered for, by topic and type. */
  readonly #unanswered = new Map<string, EventType>();
  /** Why each type that renames a field must not be published, by topic and type. */
  readonly #rejections = new Map<string, string>();
  #repeat: NodeJS.Timeout | undefined;
  #waitsUntil = 0;

  constructor(private readonly transport: Transport) {}

  /** Registers the schema of a publisher with its first event. Returns that work while it runs; it never fails. */
  offer(type: EventType): Promise<void> | undefined {
    if (this.#settled.has(type)) return undefined;
    const name = `${type.topic} ${type.type}`;
    const offers = this.#offered.get(type.data) ?? new Map<string, Promise<void>>();
    const known = offers.get(name);
    if (known && this.pending.has(known)) return known;
    if (known) return void this.#settled.add(type);
    const offered: Promise<void> = this.#registerPublisher(type, name).then((isAnswered) => {
      this.pending.delete(offered);
      if (isAnswered) this.#unanswered.delete(name);
      // The next event tries a rejected type again, because a deploy of the handler can end that.
      if (!isAnswered || this.#rejections.has(name)) offers.delete(name);
      if (this.#unanswered.size > 0) this.#repeatSoon();
    });
    if (!this.#unanswered.has(name)) this.#waitsUntil = monotonicMs() + BRIEF_MS;
    this.pending.add(offered);
    this.#offered.set(type.data, offers.set(name, offered));
    return offered;
  }

  get hasRejections(): boolean {
    return this.#rejections.size > 0;
  }

  /** Throws if one of the events has a type that is known to rename a field. */
  check(events: Iterable<TypeOnTopic>): void {
    if (!this.hasRejections) return;
    for (const { topic, type } of events) {
      const rejection = this.#rejections.get(`${topic} ${type}`);
      if (rejection === undefined) continue;
      throw new RequestError({
        detail: rejection,
        status: 422,
        code: RENAMED_FIELD,
        retry: "never",
      });
    }
  }

  /** An event in the outbox is published without a further call, so its schema must not wait for one. */
  offerUntilAnswered(type: EventType): void {
    if (this.offer(type)) this.#unanswered.set(`${type.topic} ${type.type}`, type);
  }

  /** Lets new schemas arrive before a commit, but holds up no transactions while the nodes are down. */
  async waitBriefly(): Promise<void> {
    const restMs = this.#waitsUntil - monotonicMs();
    if (this.pending.size > 0 && restMs > 0) await endsWithin(restMs, Promise.all(this.pending));
  }

  close(): void {
    this.#unanswered.clear();
  }

  /**
   * Registers a schema, with `service` as a consumer. Returns `false` if it is worth trying again. Throws only if it
   * renames an optional field, because events flow without a schema.
   */
  async register(type: EventType, service?: string, signal?: AbortSignal): Promise<boolean> {
    if (type.topic.endsWith("*")) return true;
    const query = service ? route`?service=${service}` : "";
    const path = route`/v1/topics/${type.topic}/schemas/${type.type}` + query;
    try {
      const schema = jsonSchemaOf(type);
      if (schema) await this.#put(path, schema, signal);
      return true;
    } catch (error) {
      if (signal?.aborted) return true;
      if (error instanceof RequestError && error.code === RENAMED_FIELD) throw error;
      this.transport.warn([`the schema of ${type.type} is not registered: ${describe(error)}`]);
      if (error instanceof RequestError && error.isTransient) return false;
      // A schema that accepts everything keeps earlier versions from refusing the events of this one.
      await this.#put(path, true, signal).catch(() => {});
      return true;
    }
  }

  /** Returns whether a node has answered. */
  async #registerPublisher(type: EventType, name: string): Promise<boolean> {
    try {
      const isAnswered = await this.register(type);
      if (isAnswered) this.#rejections.delete(name);
      return isAnswered;
    } catch (error) {
      this.#rejections.set(name, (error as RequestError).message);
      return true;
    }
  }

  /** The timer keeps no process alive. */
  #repeatSoon(): void {
    const repeat = () => this.#unanswered.forEach((type) => this.offer(type));
    clearTimeout(this.#repeat);
    if (this.pending.size > 0) return;
    this.#repeat = setTimeout(repeat, REPEAT_MS);
    // In an edge runtime, a timer is a number.
    this.#repeat.unref?.();
  }

  async #put(path: string, schema: object | true, signal: AbortSignal | undefined): Promise<void> {
    const request = { method: "PUT", path, body: stringify(schema), signal } as const;
    const deadline = monotonicMs() + this.transport.settings.timeoutMs;
    const { warnings } = await this.transport.send<{ warnings?: string[] }>(request, deadline);
    this.transport.warn(warnings);
  }
}
