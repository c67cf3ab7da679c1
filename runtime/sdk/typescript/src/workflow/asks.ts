// A workflow's asks: their requests, their results, and forwarding a cancellation to them.

import { encodeRequest } from "../ask.js";
import type { Delivery } from "../delivery.js";
import { AskFailed, RequestError, Unavailable, Unstorable } from "../errors.js";
import type { RequestType } from "../event.js";
import { type Json, stringify } from "../json.js";
import { type NewAsk, route } from "../protocol.js";
import { type AskResult, PARENT_HEADER } from "./format.js";
import type { RunStore } from "./store.js";
import { receives } from "./types.js";

const CANCELLATIONS_AT_ONCE = 16;

/** Rejects a request that could only be handled after the asking run has continued. */
export function encodeRequests(
  { cx, definitions }: RunStore,
  service: string,
  type: RequestType,
  data: unknown[],
  parent: string,
): NewAsk["requests"] {
  const requests = data.map((one) =>
    encodeRequest(service, type, one, { headers: { [PARENT_HEADER]: parent } }),
  );
  const isForWorkflow =
    definitions.has(type.type) || [...definitions.values()].some((it) => receives(it, type.type));
  if (service === cx.service && isForWorkflow && requests.some(({ key }) => key === cx.key))
    throw new Unstorable(
      `asking ${type.type} with the run's own key would deadlock, because a key has one run at a time; use another key`,
    );
  cx.offerSchema(type);
  return requests;
}

/** Each request's reply, or its `AskFailed`. */
export function settle(
  name: string,
  results: AskResult[],
  decode: (reply: Json) => unknown,
): unknown[] {
  const settled: unknown[] = [];
  for (const { outcome, reply = null, error } of results)
    settled.push(
      outcome === "replied" ? decode(reply) : new AskFailed(name, outcome, error, settled),
    );
  return settled;
}

/** A service may reject the cancellation. Its request then simply runs to its end. */
export async function forwardCancellation(
  cx: Delivery,
  service: string,
  requests: NewAsk["requests"],
  parent: string,
): Promise<void> {
  const path = route`/v1/services/${service}/cancellations`;
  const cancel = async (key: string) => {
    try {
      await cx.reader.send({ method: "POST", path, body: stringify({ key, parent }) });
    } catch (cause) {
      if (cause instanceof RequestError && !cause.isTransient) return;
      throw new Unavailable(`cannot forward the cancellation to ${service}`, { cause });
    }
  };
  const keys = [...new Set(requests.flatMap(({ key }) => key || []))];
  while (keys.length > 0) await Promise.all(keys.splice(0, CANCELLATIONS_AT_ONCE).map(cancel));
}
