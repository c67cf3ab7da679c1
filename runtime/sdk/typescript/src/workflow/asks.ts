// A workflow's asks: their requests, their results, and forwarding a cancellation to them.

import { encodeRequest } from "../ask.js";
import type { Delivery } from "../delivery.js";
import { AskFailed, RequestError, Unavailable, Unstorable } from "../errors.js";
import type { RequestType } from "../event.js";
import { type Json, stringify } from "../json.js";
import { type NewAsk, WORKFLOW_ASK_TYPE, route } from "../protocol.js";
import { type AskResult, PARENT_HEADER, token } from "./format.js";
import type { RunStore } from "./store.js";
import { receives } from "./types.js";

const CANCELLATIONS_AT_ONCE = 16;

/** An ask's requests, with a hash that detects other keys or another order in a replay. */
export interface Requests {
  readonly requests: NewAsk["requests"];
  readonly hash: string;
}

export function encodeRequests(service: string, type: RequestType, data: unknown[]): Requests {
  if (!type.reply) throw new Unstorable(`cannot ask with ${type.type}, which declares no reply`);
  const requests = data.map((one) => encodeRequest(service, type, one));
  return { requests, hash: token(requests.map(({ key = "" }) => key).join("\n")).slice(0, 16) };
}

export function changedRequests(name: string): Error {
  return new Unstorable(
    `the ask "${name}" was sent to other keys or in another order, so its replies would not match; sort the requests, and create new keys with wf.uuid`,
  );
}

/** Adds an ask to the ack. Rejects a request that could only be handled after the asking run has continued. */
export function send(
  { cx, definitions }: RunStore,
  type: RequestType,
  requests: NewAsk["requests"],
  context: string,
  timeout_ms: number,
): void {
  const isForWorkflow =
    definitions.has(type.type) || [...definitions.values()].some((it) => receives(it, type.type));
  if (
    isForWorkflow &&
    requests.some(({ service, key }) => service === cx.service && key === cx.key)
  )
    throw new Unstorable(
      `asking ${type.type} with the run's own key would deadlock, because a key has one run at a time; use another key`,
    );
  cx.offerSchema(type);
  for (const request of requests) (request.headers ??= []).push([PARENT_HEADER, context]);
  const n_emitted_before = cx.effects.emit?.length ?? 0;
  (cx.effects.asks ??= []).push({
    type: WORKFLOW_ASK_TYPE,
    timeout_ms,
    context,
    n_emitted_before,
    requests,
  });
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
      if (cause instanceof RequestError && !cause.isTransient)
        return cx.log.warn("a forwarded cancellation was rejected", {
          asked: service,
          askedKey: key,
          error: cause.message,
        });
      throw new Unavailable(`cannot forward the cancellation to ${service}`, { cause });
    }
  };
  const keys = [...new Set(requests.flatMap(({ key }) => key || []))];
  while (keys.length > 0) await Promise.all(keys.splice(0, CANCELLATIONS_AT_ONCE).map(cancel));
}
