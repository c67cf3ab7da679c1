// A client's handle for one workflow run.

import { sha256 } from "#platform";
import type { CallOptions, Cancelled, PublishOptions, Published } from "../client.js";
import { isInHandler } from "../context.js";
import { AskedByHandler, DataError, RunError, type RunStatus } from "../errors.js";
import { type EventType, type RequestType, encodeEvent } from "../event.js";
import type { RunResponse } from "../protocol.js";
import type { Input, Output, Schema } from "../schema.js";
import { decodeResult } from "../step-values.js";

/** Addresses a signal to one run, by its token. */
const RUN_HEADER = "workflowrun";

/** The result of the workflow that this type starts. */
export type ResultOf<Start extends EventType> = Start extends RequestType
  ? Output<Start["reply"]>
  : void;

/** The client, as one handle sees it. */
interface RunAccess {
  /** Resolves with `undefined` for an unknown run. With `waits`, it waits for the run's end or the timeout. */
  read(options: CallOptions, waits: boolean): Promise<RunResponse | undefined>;
  publish(type: EventType, data: unknown, options: PublishOptions): Promise<Published>;
  cancel(options: CallOptions & { force?: boolean }): Promise<Cancelled>;
}

export function hasFinished({ status }: RunResponse): boolean {
  return status === "completed" || status === "failed" || status === "cancelled";
}

/** One workflow run. Store its `key` and `id` to find it again with `client.workflowRun`, for as long as the run is kept. */
export class RunHandle<Result = unknown> {
  readonly #type: EventType;
  readonly #access: RunAccess;

  constructor(
    type: EventType,
    readonly key: string,
    readonly id: string,
    access: RunAccess,
  ) {
    this.#type = type;
    this.#access = access;
  }

  /**
   * Waits for the run's result. The run continues after a timeout, so you can call this again.
   *
   * @throws {RunError} if the run failed, was cancelled, is unknown, or did not finish within the timeout.
   * @throws {AskedByHandler} in a handler, because waiting handlers could tie up every worker. Use `wf.ask` there.
   */
  async result(options: CallOptions = {}): Promise<Result> {
    if (isInHandler())
      throw new AskedByHandler("a handler cannot wait for a run's result; use wf.ask or cx.ask");
    const response = await this.#read(options, true);
    const { status, result = null, error } = response;
    const { reply } = this.#type;
    if (status === "completed") return (reply && decodeResult(reply, result)) as Result;
    const reason = hasFinished(response)
      ? `has ended as ${status}`
      : `is still ${status} after the timeout`;
    throw this.#error(error ? `${reason}: ${error}` : reason, status);
  }

  /** @throws {RunError} if the run is unknown. */
  async status(options: CallOptions = {}): Promise<RunStatus> {
    return (await this.#read(options, false)).status;
  }

  /**
   * Publishes a signal that only this run can receive, even while it is queued. If it has finished, the signal is skipped.
   *
   * @throws {DataError} if the signal's key is not the run's key.
   */
  async signal<Data extends Schema>(
    type: EventType<Data>,
    data: Input<Data>,
    options: PublishOptions = {},
  ): Promise<Published> {
    const { key } = encodeEvent(type, data, {});
    if (key !== this.key)
      throw new DataError(
        `the signal's key is ${JSON.stringify(key)}, but the run's key is ${JSON.stringify(this.key)}`,
      );
    const headers = { ...options.headers, [RUN_HEADER]: await runToken(this.id) };
    return this.#access.publish(type, data, { ...options, headers });
  }

  /**
   * Requests a cancellation, so that the function can compensate. The outcome is `cancelling`, or `too_late` for a
   * finished run. With `force`, which only operators may set, the run ends without running any code.
   *
   * @throws {RequestError} with status 404 if the run is unknown, and 403 without permission.
   */
  cancel(options: CallOptions & { force?: boolean } = {}): Promise<Cancelled> {
    return this.#access.cancel(options);
  }

  async #read(options: CallOptions, waits: boolean): Promise<RunResponse> {
    const response = await this.#access.read(options, waits);
    if (response) return response;
    throw this.#error(
      "is unknown: the service or key is wrong, its start was skipped, it has expired (see `keepFor`), or another event had the same ID (IDs must be unique per topic, not only per key)",
      "unknown",
    );
  }

  #error(reason: string, status: RunError["status"]): RunError {
    return new RunError(
      `run ${JSON.stringify(this.id)} of workflow ${this.#type.type} ${reason}`,
      status,
    );
  }
}

export async function runToken(id: string): Promise<string> {
  return (await sha256(id)).slice(0, 32);
}
