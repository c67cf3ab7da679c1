// History types: the numbered changes that a key keeps beside its state.

import { PlanError, Unstorable } from "./errors.js";
import type { Append, StoredChange } from "./protocol.js";
import type { Output, Schema } from "./schema.js";
import { Codec } from "./state.js";

/** The argument of {@link history}. */
export interface HistoryOptions<Value extends Schema> {
  /** The schema of one change, which is limited to 128 KiB as JSON. The same rules apply as for state. */
  change: Value;
  /** How many of the newest changes a key keeps. Trimming does not renumber them. Default: all. */
  keep?: number;
  /** Increment it when you rename, remove or convert a field of the change. Default: 1. */
  version?: number;
  /** Migrates JSON from an older version when a change is read. Default: it is decoded with the current schema. */
  upgrade?: (version: number, json: unknown) => NoInfer<Output<Value>>;
}

/** A committed change in a key's history. */
export interface Change<Value> {
  /** Counts from 1, and starts over when the key's state is deleted. */
  readonly number: number;
  /** A watch that starts `after` this position continues with the next change. */
  readonly position: string;
  /** The time of the event whose handler appended it. */
  readonly time: Date;
  readonly value: Value;
}

/** The history that each key of a service can have. Created by {@link history}. All its members are internal. */
export class HistoryType<Value = unknown> {
  constructor(
    readonly codec: Codec<Value>,
    private readonly keep: number | undefined,
  ) {}

  /** Adds a change to a call's earlier ones, and returns the field `history` of its ack. */
  append(earlier: Append | undefined, change: Value): Append {
    const { version } = this.codec;
    if (earlier && earlier.version !== version)
      throw new Unstorable("one call has appended changes of two versions to the history");
    const changes = earlier?.changes ?? [];
    try {
      changes.push(this.codec.encode(change, []));
    } catch (cause) {
      throw new Unstorable("cannot append a change to the history", { cause });
    }
    return { changes, version, keep: this.keep };
  }

  decode({ number, position, time, version, value = null }: StoredChange): Change<Value> {
    const { state } = this.codec.decode(version, value);
    return { number, position, time: new Date(time), value: state };
  }
}

/**
 * Declares the history of a stateful service's keys. Handlers append changes, which commit with the state. Clients page
 * through them, watch them, and read the state as of any of them. A key has one history, which counts as one of its maps.
 *
 * ```ts
 * const Bids = history({ change: z.object({ bidder: z.string(), cents: z.int() }), keep: 1000 });
 *
 * cx.append(Bids, { bidder, cents });
 * const newest = await client.history(auctions, "lamp", Bids).range({ reverse: true, limit: 10 });
 * ```
 */
export function history<Value extends Schema>(
  options: HistoryOptions<Value>,
): HistoryType<NoInfer<Output<Value>>> {
  const { change: schema, keep, version, upgrade } = options;
  if (!schema?.["~standard"])
    throw new PlanError("the change of a history needs a Standard Schema, such as z.object({})");
  if (keep !== undefined && !(Number.isSafeInteger(keep) && keep >= 1))
    throw new PlanError(`a history cannot keep ${keep} changes; choose a whole number from 1`);
  return new HistoryType(new Codec({ subject: "change", schema, version, upgrade }), keep);
}
