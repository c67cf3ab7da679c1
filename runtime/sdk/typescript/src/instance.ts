// Starts and stops the services of a process, which operators see as one instance.

import { builtin, env, randomUUID, setTimeout } from "#platform";
import { type CallOptions, Client, type Published } from "./client.js";
import type { FailedEvent } from "./delivery.js";
import { PlanError, describe } from "./errors.js";
import { Journal } from "./journal.js";
import { stringify } from "./json.js";
import { Member, type Shared } from "./member.js";
import { type ProbeOptions, Probes } from "./probes.js";
import { route } from "./protocol.js";
import { ReadModels } from "./read-models.js";
import { Registry } from "./registry.js";
import type { AnyService } from "./service.js";
import { type ClientOptions, Settings } from "./settings.js";
import type { StepProbe } from "./step-caller.js";
import { type ServiceRef, nameOf } from "./ticket.js";
import { type Duration, millis, monotonicMs } from "./time.js";
import { Transport } from "./transport.js";
import { Watchdog } from "./watchdog.js";

/** How long a stop tries to tell the cluster of each of its steps. */
const ANNOUNCE_MS = 1_000;
/** After a signal, the process ends at most this long after its drain timeout. */
const EXIT_MS = 2_000;
const SIGNALS = ["SIGTERM", "SIGINT"] as const;

export interface InstanceOptions extends ClientOptions, ProbeOptions {
  /**
   * This program's version, as shown to operators. Default: `TIDINGS_PROGRAM_VERSION`, or the package version under
   * `npm start`.
   */
  version?: string | undefined;
  /**
   * How long shutdown waits for running handlers. `tidings restart`, `scale` and `down` wait just as long. Default:
   * `TIDINGS_NODE__DRAIN_TIMEOUT`, or 10 s.
   */
  drainTimeout?: Duration | undefined;
  /**
   * Called for each failure that will not be retried, with the error that the handler threw. Use it for error trackers:
   *
   * ```ts
   * await run(shop, { onError: (error, event) => Sentry.captureException(error, { extra: event }) });
   * ```
   */
  onError?: ((error: Error, event: FailedEvent) => unknown) | undefined;
}

/** The options that only the library sets. */
interface Internals {
  isRepeating?: boolean;
  ownsProcess?: boolean;
  probe?: StepProbe;
}

/** Services, and optionally options after them. */
export type ServicesAnd<Options> = AnyService[] | [...AnyService[], Options];

export function splitArguments<Options extends object>(
  args: ServicesAnd<Options>,
): [AnyService[], Partial<Options>] {
  const last = args.at(-1);
  return !last || "plan" in last
    ? [args as AnyService[], {}]
    : [args.slice(0, -1) as AnyService[], last];
}

/** A set of running services. Created by {@link start}. */
export class Instance implements AsyncDisposable {
  /** A client with the same options, for example for a web server's routes. */
  readonly client: Client;
  readonly #id = randomUUID();
  readonly #transport: Transport;
  readonly #watchdog: Watchdog;
  readonly #probes: Probes | undefined;
  readonly #members: Member[];
  readonly #drainMs: number;
  readonly #draining = new AbortController();
  readonly #firstReady = Promise.withResolvers<void>();
  readonly #stopped = Promise.withResolvers<void>();
  #failure: { error: unknown } | undefined;

  constructor(
    services: readonly AnyService[],
    options: InstanceOptions,
    { isRepeating = false, ownsProcess = false, probe }: Internals = {},
  ) {
    const host = builtin("node:os").hostname();
    const names = services.map((service) => service.name);
    const twice = names.find((name, index) => names.indexOf(name) !== index);
    if (twice) throw new PlanError(`two services are named ${twice}`);
    if (names.length === 0) throw new PlanError("there are no services to run");

    const settings = new Settings(options);
    const version = options.version ?? (env.TIDINGS_PROGRAM_VERSION || env.npm_package_version);
    const nWorkers = services.reduce((sum, { plan }) => sum + plan.workers, 0);
    this.#probes = Probes.of(options);
    this.client = new Client(options);
    this.#drainMs = drainMs(options);
    this.#transport = new Transport(settings, ({ service, token }) =>
      this.#members[names.indexOf(service)]?.attempts.revoke({ cancelled: [token] }),
    );
    this.#watchdog = new Watchdog(settings, this.#transport.nodes, names, nWorkers);
    builtin("node:events").setMaxListeners(0, this.#draining.signal);
    const shared: Shared = {
      identity: {
        id: this.#id,
        program: settings.program,
        version,
        host,
        pid: process.pid,
        services: names,
        drain_timeout_ms: this.#drainMs,
      },
      client: this.client,
      transport: this.#transport,
      registry: new Registry(this.#transport),
      watchdog: this.#watchdog,
      readModels: new ReadModels(),
      isRepeating,
      probe,
      onError: options.onError,
      onOutcome: this.#probes?.count.bind(this.#probes),
      draining: this.#draining.signal,
      onReady: () => this.ready() && this.#firstReady.resolve(),
    };
    this.#members = services.map(({ plan }) => new Member(plan, shared));
    this.#watchdog.start(
      this.#members.map((member) => member.joinRequest),
      ownsProcess,
    );
    void this.#run();
  }

  /** Whether all services have joined, can reach a node, and are not stopping. Use it for readiness probes. */
  ready(): boolean {
    return !this.#draining.signal.aborted && this.#members.every((member) => member.isReady);
  }

  /**
   * Like {@link Client.waitFor}. For a broadcast service in this instance, it waits for the copy in this process, so a
   * route can read its own write.
   */
  async waitFor(
    service: ServiceRef,
    event: Pick<Published, "topic" | "offset">,
    options: CallOptions = {},
  ): Promise<void> {
    const member = this.#members.find(({ plan }) => plan.name === nameOf(service));
    const current = {
      get name(): string {
        return member?.service ?? nameOf(service);
      },
    };
    await this.client.waitFor(current, event, options);
  }

  /** Resolves when the instance is ready for the first time. Rejects if it stops before that. */
  async whenReady(): Promise<void> {
    const stoppedEarly = this.whenStopped().then(() => {
      throw new Error("the services stopped before they were ready");
    });
    await Promise.race([this.#firstReady.promise, stoppedEarly]);
  }

  /**
   * Resolves after {@link stop}. Rejects if the services stop on their own, because the cluster rejected their plan or
   * a failure outlasted `escalateAfter`.
   */
  async whenStopped(): Promise<void> {
    await this.#stopped.promise;
    if (this.#failure) throw this.#failure.error;
  }

  /** Stops gracefully: releases unstarted events, lets running handlers finish, stops tasks and closes resources. */
  stop(): Promise<void> {
    if (!this.#draining.signal.aborted) {
      this.#draining.abort();
      this.#probes?.drain({ hasFailed: this.#failure !== undefined });
      this.#stopped.resolve(this.#drain());
    }
    return this.#stopped.promise;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.stop();
  }

  async #run(): Promise<void> {
    try {
      await this.#probes?.start(this.#members, this.#transport.settings.logger);
      const journal = await Journal.open();
      void this.#transport.returnHome(this.#draining.signal);
      await Promise.all(this.#members.map((member) => member.run(journal)));
    } catch (error) {
      this.#transport.settings.logger.error(
        { error: describe(error) },
        "the services cannot go on",
      );
      this.#failure = { error };
      await this.stop();
    }
  }

  async #drain(): Promise<void> {
    const deadline = monotonicMs() + this.#drainMs;
    this.#transport.settings.logger.info({}, "stopping after the running handlers");
    await Promise.all([
      this.#announce("draining"),
      ...this.#members.map((member) => member.drain(deadline)),
    ]);
    await this.#announce("stopped");
    this.#transport.close();
    await Promise.all([
      this.#watchdog.stop(),
      ...this.#members.map((member) => member.supervisor.stop(deadline)),
    ]);
    await this.#probes?.stop();
  }

  async #announce(state: "draining" | "stopped"): Promise<void> {
    const path = route`/v1/clients/${this.#id}`;
    try {
      await this.#transport.send(
        { method: "POST", path, body: stringify({ state }) },
        monotonicMs() + ANNOUNCE_MS,
      );
    } catch (error) {
      this.#transport.settings.logger.debug(
        { state, error: describe(error) },
        "cannot announce the stop",
      );
    }
  }
}

function drainMs({ drainTimeout }: InstanceOptions): number {
  return millis(drainTimeout ?? (env.TIDINGS_NODE__DRAIN_TIMEOUT || "10s"));
}

/**
 * Starts services in the background of a program that has its own lifecycle, such as a web server. It returns
 * immediately, keeps retrying while no node is reachable, and does not install signal handlers.
 *
 * @throws {PlanError} if the services conflict with each other or have no handlers.
 */
export function start(...args: ServicesAnd<InstanceOptions>): Instance {
  return new Instance(...splitArguments<InstanceOptions>(args));
}

/**
 * Runs services until SIGTERM or SIGINT, and resolves after a graceful stop. The process then exits within the drain
 * timeout plus 2 s, even if something keeps it alive. It rejects like {@link Instance.whenStopped}.
 */
export async function run(...args: ServicesAnd<InstanceOptions>): Promise<void> {
  const [services, options] = splitArguments<InstanceOptions>(args);
  const instance = new Instance(services, options, { ownsProcess: true });
  const stop = () => {
    setTimeout(() => process.exit(), drainMs(options) + EXIT_MS).unref();
    void instance.stop();
  };
  for (const signal of SIGNALS) process.on(signal, stop);
  try {
    await instance.whenStopped();
  } finally {
    for (const signal of SIGNALS) process.off(signal, stop);
  }
}
