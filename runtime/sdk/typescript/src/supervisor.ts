// Opens the resources of a service and runs its tasks, and restarts both after failures.

import { inOwnContext } from "./context.js";
import type { ServiceCx } from "./cx.js";
import type { Host } from "./delivery.js";
import { describe } from "./errors.js";
import { logWith } from "./log.js";
import type { Plan, Task } from "./plan.js";
import { backoffMs, endsWithin, monotonicMs, optionalMillis, sleep } from "./time.js";

const BACKOFF_MS_MAX = 10_000;
/** A task that has run this long has recovered. */
const STABLE_MS = 30_000;
/** The least time that tasks get to end, and resources to close. */
const STOP_MS_MIN = 500;

export class Supervisor {
  nRestarts = 0;
  readonly #stopping = new AbortController();
  readonly #closers: (() => Promise<void>)[] = [];
  readonly #cx: ServiceCx;
  /** For each resource and task, its last error and the time from which that counts as overcome. */
  readonly #crashes = new Map<string, { error: string; stableAt: number }>();
  #work: Promise<unknown>[] = [];

  constructor(
    private readonly plan: Plan,
    host: Host,
  ) {
    this.#cx = {
      get service() {
        return host.service;
      },
      resources: host.resources,
      client: host.client,
      signal: this.#stopping.signal,
      log: logWith(host.logger, { service: plan.name }),
      now: () => host.now(),
    };
  }

  /** The last error of each part that has not recovered yet, as operators see it. */
  get crashReason(): string {
    if (this.#crashes.size === 0) return "";
    return [...this.#crashes]
      .filter(([, { stableAt }]) => monotonicMs() < stableAt)
      .map(([part, { error }]) => `${part}: ${error}`)
      .join("; ");
  }

  /** Resolves when all resources are open or the service stops. Rejects to escalate. */
  async openResources(): Promise<void> {
    for (const { name, open, close = dispose } of this.plan.resources) {
      const run = async (cx: ServiceCx) => {
        const value = await open(cx);
        Object.assign(cx.resources, { [name]: value });
        const closeValue = async () => {
          try {
            await close(value);
          } catch (error) {
            cx.log.error(`cannot close the resource ${name}`, { error: describe(error) });
          }
        };
        if (cx.signal.aborted) await closeValue();
        else this.#closers.unshift(closeValue);
      };
      await this.#supervise("resource", { name, run, restart: "transient" });
    }
  }

  /** Resolves when all tasks have ended. Rejects to escalate. */
  async runTasks(): Promise<void> {
    this.#work = this.plan.tasks.map((task) => this.#supervise("task", task));
    await Promise.all(this.#work);
  }

  async stop(deadline: number): Promise<void> {
    const restMs = () => Math.max(deadline - monotonicMs(), STOP_MS_MIN);
    this.#stopping.abort();
    if (!(await endsWithin(restMs(), Promise.allSettled(this.#work)))) {
      this.#cx.log.warn("a task still runs; it must end when cx.signal is aborted");
    }
    for (const close of this.#closers) {
      if (!(await endsWithin(restMs(), close())))
        this.#cx.log.warn("a resource has not closed in time");
    }
  }

  async #supervise(
    kind: "resource" | "task",
    { name, run, restart = "permanent" }: Task,
  ): Promise<void> {
    const { signal, log } = this.#cx;
    const escalateMs = optionalMillis(this.plan.options.escalateAfter) ?? Infinity;
    const part = `${kind} ${name}`;
    const stableMs = kind === "task" ? STABLE_MS : Infinity;
    let nRestarts = 0;
    let failingSince: number | undefined;
    while (!signal.aborted) {
      const startedAt = monotonicMs();
      const [result] = await Promise.allSettled([inOwnContext(async () => run(this.#cx))]);
      if (signal.aborted) return;
      const now = monotonicMs();
      const hasRecovered = now - startedAt >= stableMs;
      if (hasRecovered) nRestarts = 0;
      if (hasRecovered || result.status === "fulfilled") failingSince = undefined;
      const pauseMs = backoffMs(++nRestarts, BACKOFF_MS_MAX);
      this.#crashes.delete(part);
      if (result.status === "rejected") {
        const error = describe(result.reason);
        log.error(`the ${part} has failed`, { error });
        this.#crashes.set(part, { error, stableAt: now + pauseMs + stableMs });
        failingSince ??= now;
        if (now - failingSince >= escalateMs) {
          throw new Error(`the ${part} of ${this.plan.name} keeps failing`, {
            cause: result.reason,
          });
        }
      }
      if (restart === "temporary" || (restart === "transient" && result.status === "fulfilled"))
        return;
      this.nRestarts++;
      await sleep(pauseMs, signal);
    }
  }
}

function dispose(value: unknown): unknown {
  const disposable = value as Partial<AsyncDisposable & Disposable> | undefined;
  return (disposable?.[Symbol.asyncDispose] ?? disposable?.[Symbol.dispose])?.call(value);
}
