// Decodes the states that a client reads, and tells the cluster if the client is too old for them.

import { stringify } from "./json.js";
import { PATIENCE_MS } from "./link.js";
import { type StoredState, route } from "./protocol.js";
import type { StateCodec } from "./state.js";
import { monotonicMs } from "./time.js";
import type { Transport } from "./transport.js";

/** `tidings status` shows a report for a minute, so this keeps it visible without a request for each failed read. */
const REPORT_INTERVAL_MS = 10_000;

/** The part of a stateful service that is needed to read its state. */
export interface HasState<State> {
  readonly name: string;
  readonly stateCodec: StateCodec<State>;
}

export class StateDecoder {
  /** By service. */
  readonly #reportedAt = new Map<string, number>();

  constructor(private readonly transport: Transport) {}

  /** Given only a service's name, it returns plain JSON. */
  decode<State>(service: string | HasState<State>, stored: StoredState): State {
    if (typeof service === "string") return stored.value as State;
    const { name, stateCodec } = service;
    if (stored.version > stateCodec.version)
      this.#reportOldReader(name, stored.version, stateCodec.version);
    return stateCodec.load(stored).state;
  }

  #reportOldReader(service: string, version: number, supported: number): void {
    const now = monotonicMs();
    if (now < (this.#reportedAt.get(service) ?? -Infinity) + REPORT_INTERVAL_MS) return;
    this.#reportedAt.set(service, now);
    const path = route`/v1/services/${service}/state/old-readers`;
    const body = stringify({ version, supported });
    // The caller gets the error that matters, whether or not this report arrives.
    this.transport.sendOnce({ method: "POST", path, body }, PATIENCE_MS).catch(() => {});
  }
}
