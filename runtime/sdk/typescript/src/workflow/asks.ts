// A workflow's asks: their requests and their results.

import { sha256 } from "#platform";
import { encodeRequest } from "../ask.js";
import type { Delivery } from "../delivery.js";
import { AskFailed, Diverged, Unstorable } from "../errors.js";
import type { RequestType } from "../event.js";
import type { Json } from "../json.js";
import type { NewAsk, RunRecord } from "../protocol.js";
import { type Definitions, receives } from "./types.js";

type Requests = NewAsk["requests"];

export function encodeRequests(service: string, type: RequestType, data: unknown[]): Requests {
  if (!type.reply) throw new Unstorable(`cannot ask with ${type.type}, which declares no reply`);
  return data.map((one) => encodeRequest(service, type, one));
}

export function keysOf(requests: Requests): string[] {
  return requests.map(({ key = "" }) => key);
}

/** Detects other keys or another order in a replay. */
export function hashKeys(requests: Requests): string {
  return sha256(keysOf(requests).join("\n")).slice(0, 16);
}

export function changedRequests(name: string): Error {
  return new Diverged(
    `the ask "${name}" was sent to other keys or in another order, so its replies would not match; sort the requests, and create new keys with wf.uuid`,
  );
}

/** The node checks this too, but only a failure here reaches the log and `onError`. */
export function checkNoDeadlock(
  cx: Delivery,
  definitions: Definitions,
  { type }: RequestType,
  requests: Requests,
): void {
  const isForWorkflow =
    definitions.has(type) ||
    [...definitions.values()].some((definition) => receives(definition, type));
  if (
    isForWorkflow &&
    requests.some(({ service, key }) => service === cx.service && key === cx.key)
  )
    throw new Unstorable(
      `asking ${type} with the run's own key would deadlock, because a key has one run at a time; use another key`,
    );
}

/** Each request's reply, or its `AskFailed`. */
export function settle(
  { name, answers = [] }: RunRecord,
  decode: (reply: Json) => unknown,
): unknown[] {
  const settled: unknown[] = [];
  for (const { outcome, reply = null, error } of answers)
    settled.push(
      outcome === "replied" ? decode(reply) : new AskFailed(name, outcome, error, settled),
    );
  return settled;
}
