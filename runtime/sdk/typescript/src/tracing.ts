// Continues traces through OpenTelemetry, if the program has set it up.

import type * as OpenTelemetry from "@opentelemetry/api";
import { Skip, describe } from "./errors.js";
import type { LeasedEvent, NewEvent } from "./protocol.js";

const api = loadApi();

function loadApi(): typeof OpenTelemetry | undefined {
  try {
    return require("@opentelemetry/api");
  } catch {
    return undefined;
  }
}

/** The package alone does nothing. An SDK registers a propagator. */
export function isTracing(): boolean {
  return api !== undefined && api.propagation.fields().length > 0;
}

/** Makes the active span the parent of an event that has no `traceparent` of its own. */
export function injectTrace(event: NewEvent): void {
  if (!api || !isTracing()) return;
  const own = new Set(event.headers?.map(([name]) => name.toLowerCase()));
  if (own.has("traceparent")) return;
  const carrier: Record<string, string> = {};
  api.propagation.inject(api.context.active(), carrier);
  (event.headers ??= []).push(...Object.entries(carrier).filter(([name]) => !own.has(name)));
}

/** Runs a handler in a span whose parent is in the headers of its event. */
export function inSpan(service: string, event: LeasedEvent, handle: () => unknown): unknown {
  if (!api) return handle();
  const headers = (event.headers ?? []).map(([name, value]) => [name.toLowerCase(), value]);
  const parent = api.propagation.extract(api.ROOT_CONTEXT, Object.fromEntries(headers));
  const attributes = {
    "messaging.system": "tidings",
    "messaging.destination.name": event.topic,
    "messaging.consumer.group.name": service,
    "messaging.message.id": event.id,
    "messaging.tidings.message.type": event.type,
    "messaging.tidings.message.key": event.key,
    "messaging.tidings.attempt": event.attempt,
  };
  const options = { kind: api.SpanKind.CONSUMER, attributes };
  const tracer = api.trace.getTracer("tidings");
  return tracer.startActiveSpan(`handle ${event.type}`, options, parent, async (span) => {
    try {
      await handle();
    } catch (error) {
      if (error instanceof Skip) throw error;
      span.setStatus({ code: api.SpanStatusCode.ERROR, message: describe(error) });
      if (error instanceof Error) span.recordException(error);
      throw error;
    } finally {
      span.end();
    }
  });
}
