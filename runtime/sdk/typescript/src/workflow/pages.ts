// An activation's records and signals, including those on further pages.
//
// A repeated call sees the same activation, so nothing here changes it.

import type { Delivery } from "../delivery.js";
import {
  type Activation,
  type ActivationPage,
  type RunRecord,
  type RunSignal,
  route,
} from "../protocol.js";

/** All records, oldest first. */
export async function readRecords(cx: Delivery, activation: Activation): Promise<RunRecord[]> {
  const records = [...activation.records];
  for (let next = activation.next_records; next;) {
    const page = await readPage(cx, next);
    records.push(...page.records);
    ({ next } = page);
  }
  return records;
}

/** The signals that the function has not taken yet, oldest first. */
export class Signals {
  readonly #read: Set<RunSignal>;
  #next: string | undefined;

  constructor(
    private readonly cx: Delivery,
    { signals, next_signals }: Activation,
  ) {
    this.#read = new Set(signals);
    this.#next = next_signals;
  }

  remove(signal: RunSignal): void {
    this.#read.delete(signal);
  }

  /** The oldest match. It reads further pages only until it has one. */
  async find(matches: (signal: RunSignal) => boolean): Promise<RunSignal | undefined> {
    let unchecked: Iterable<RunSignal> = this.#read;
    for (;;) {
      for (const signal of unchecked) if (matches(signal)) return signal;
      if (!this.#next) return undefined;
      const { signals, next } = await readPage(this.cx, this.#next);
      for (const signal of signals) this.#read.add(signal);
      unchecked = signals;
      this.#next = next;
    }
  }
}

function readPage({ reader, service, event }: Delivery, page: string): Promise<ActivationPage> {
  const path = route`/v1/services/${service}/activation`;
  return reader.read({ method: "POST", path, body: JSON.stringify({ token: event.token, page }) });
}
