// An ask that a handler makes: it collects the requests whose answers return as one event.

import { Unstorable } from "./errors.js";
import { type EventType, type RequestType, encodeEvent } from "./event.js";
import { toJson } from "./json.js";
import type { NewAsk } from "./protocol.js";
import type { Input, Schema } from "./schema.js";
import { type ServiceRef, nameOf } from "./ticket.js";
import { injectTrace } from "./tracing.js";

/** An ask made by this call. A single `onAnswers` handler must list all of its request types. */
export interface Ask {
  /** Adds a request, which may have a different type and go to a different service. */
  and<Data extends Schema>(service: ServiceRef, type: RequestType<Data>, data: Input<Data>): this;
  /** Adds any number of requests. */
  andAll<Data extends Schema>(
    service: ServiceRef,
    type: RequestType<Data>,
    data: Iterable<Input<Data>>,
  ): this;
  /** Attaches up to 64 KiB of JSON, such as a ticket, which `answers.context` returns. */
  withContext(context: unknown): this;
}

/** The call, as its asks see it. */
export interface Asker {
  /** Whether the call can still have effects. */
  isOpen(): boolean;
  /** Throws unless one handler takes the answers to both types. */
  admit(type: EventType, first: string): void;
}

export class AskBuilder implements Ask {
  readonly #ask: NewAsk;
  readonly #asker: Asker;

  constructor(ask: NewAsk, asker: Asker) {
    this.#ask = ask;
    this.#asker = asker;
  }

  and(service: ServiceRef, type: EventType, data: unknown): this {
    return this.andAll(service, type, [data]);
  }

  andAll(service: ServiceRef, type: EventType, data: Iterable<unknown>): this {
    if (!this.#asker.isOpen()) return this;
    this.#asker.admit(type, this.#ask.type);
    const serviceName = nameOf(service);
    const encoded = Array.from(data, (one) => encodeRequest(serviceName, type, one));
    const { requests } = this.#ask;
    for (const request of encoded) requests.push(request);
    this.#ask.type = requests[0]?.type ?? this.#ask.type;
    return this;
  }

  withContext(context: unknown): this {
    if (context === undefined || !this.#asker.isOpen()) return this;
    try {
      this.#ask.context = toJson(context, "context");
    } catch (cause) {
      throw new Unstorable("cannot encode the context of an ask", { cause });
    }
    return this;
  }
}

export function encodeRequest(
  serviceName: string,
  type: EventType,
  data: unknown,
): NewAsk["requests"][number] {
  try {
    const event = encodeEvent(type, data, {});
    injectTrace(event);
    return Object.assign(event, { service: serviceName });
  } catch (cause) {
    throw new Unstorable(`cannot ask with ${type.type}`, { cause });
  }
}
