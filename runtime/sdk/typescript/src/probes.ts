// Serves `/livez`, `/readyz` and `/metrics` from a thread, so that a blocked event loop is reported.
//
// The event loop sends the thread a snapshot every second. The snapshot's age shows how long the loop has been blocked.

import type { Worker } from "node:worker_threads";
import { builtin, env } from "#platform";
import { describe } from "./errors.js";
import type { Logger } from "./log.js";
import type { Member } from "./member.js";
import type { Outcome } from "./protocol.js";
import { VERSION } from "./settings.js";
import { monotonicMs } from "./time.js";

const SNAPSHOT_MS = 1_000;
const BLOCKED_MS = 5_000;
const LEADERLESS_READY_MS = 10_000;
/** Added to the longest handler timeout. */
const HUNG_MS = 60_000;
/** A retry with its own delay is no failure either. */
const WAITS = new Set(["release", "overdue", "no_capacity", "step_retry"]);

export interface ProbeOptions {
  /**
   * Serves `/livez`, `/readyz` and `/metrics` on this port; 0 picks a free one, and `null` none. The instance fails if
   * the port is taken. Default: `TIDINGS_HTTP__PORT`, or none.
   */
  httpPort?: number | null | undefined;
  /** The IP address for `httpPort`. Default: `TIDINGS_HTTP__ADDRESS`, or `127.0.0.1`. */
  httpAddress?: string | undefined;
}

interface Check {
  check: string;
  ok: boolean;
  detail: string;
  is_degraded?: boolean;
}

interface Snapshot {
  hasFailed: boolean;
  checks: Check[];
  metrics: string;
}

interface ThreadData {
  host: string;
  port: number;
  /** The snapshot ages at which readiness and liveness fail. */
  blockedMs: number;
  hungMs: number;
  first: Snapshot;
}

export class Probes {
  readonly #attempts = new Map<string, { success: number; failure: number }>();
  #members: readonly Member[] = [];
  #thread: Worker | undefined;
  #timer: NodeJS.Timeout | undefined;
  #isDraining = false;
  #hadLeaderAt = monotonicMs();
  #hasFailed = false;

  private constructor(
    private readonly host: string,
    private readonly port: number,
  ) {}

  /** Returns `undefined` unless a port is configured. Throws a `TypeError` for an invalid port. */
  static of({ httpPort, httpAddress }: ProbeOptions): Probes | undefined {
    const port = httpPort === undefined ? env.TIDINGS_HTTP__PORT || null : httpPort;
    if (port === null) return undefined;
    if (!/^\d+$/.test(String(port)) || Number(port) > 65_535)
      throw new TypeError(
        `httpPort or TIDINGS_HTTP__PORT is "${port}", but it must be from 0 to 65535`,
      );
    return new Probes(httpAddress ?? (env.TIDINGS_HTTP__ADDRESS || "127.0.0.1"), Number(port));
  }

  /** Resolves once it listens. */
  async start(members: readonly Member[], logger: Logger): Promise<void> {
    const { host, port } = this;
    this.#members = members;
    for (const { plan } of members) this.#attempts.set(plan.name, { success: 0, failure: 0 });
    const workerData: ThreadData = {
      host,
      port,
      blockedMs: SNAPSHOT_MS + BLOCKED_MS,
      hungMs: Math.max(...members.map(({ plan }) => plan.longestTimeoutMs)) + HUNG_MS,
      first: this.#snapshot(),
    };
    // Without flags and variables, the thread loads none of the program's instrumentation.
    const options = { eval: true, workerData, execArgv: [], env: {} };
    this.#thread = new (builtin("node:worker_threads").Worker)(`(${threadMain})()`, options);
    this.#timer = builtin("node:timers").setInterval(() => this.#update(), SNAPSHOT_MS);
    try {
      const [bound] = await builtin("node:events").once(this.#thread, "message");
      logger.info({ address: host, port: bound }, "serving probes and metrics");
    } catch (error) {
      const help = "give each process its own TIDINGS_HTTP__PORT, or unset it";
      throw new Error(`cannot serve probes on ${host}:${port}: ${describe(error)}; ${help}`);
    }
    this.#thread.on("error", (error) =>
      logger.error({ error: describe(error) }, "the probe server failed"),
    );
  }

  count(service: string, { outcome, delay_ms }: Outcome): void {
    const counts = this.#attempts.get(service)!;
    if (outcome === "ack" || outcome === "skip") counts.success++;
    else if (!WAITS.has(outcome) && (outcome !== "retry" || delay_ms === undefined))
      counts.failure++;
  }

  drain({ hasFailed }: { hasFailed: boolean }): void {
    this.#isDraining = true;
    this.#hasFailed = hasFailed;
    this.#update();
  }

  async stop(): Promise<void> {
    builtin("node:timers").clearInterval(this.#timer);
    await this.#thread?.terminate();
  }

  #update(): void {
    this.#thread?.postMessage(this.#snapshot());
  }

  #snapshot(): Snapshot {
    const hasLeader = this.#members.some((member) => member.isConnected);
    const waiting = this.#members.find((member) => !member.isServing);
    const leader = check(
      "leader",
      undefined,
      hasLeader ? "a node answers" : "no node answers, or the cluster has no leader",
    );
    if (hasLeader) this.#hadLeaderAt = monotonicMs();
    // One election must not take every instance out of its load balancer.
    else leader.ok = leader.is_degraded = monotonicMs() < this.#hadLeaderAt + LEADERLESS_READY_MS;
    const checks = [
      leader,
      check(
        "services",
        waiting && `${waiting.plan.name} is not ready; see the log`,
        "all services run",
      ),
      check(
        "intake",
        this.#isDraining ? "the instance is stopping" : undefined,
        "the instance takes work",
      ),
    ];
    return { hasFailed: this.#hasFailed, checks, metrics: this.#metrics(hasLeader) };
  }

  #metrics(hasLeader: boolean): string {
    const lines = [
      family("build_info", "gauge", "Version of tidings"),
      `tidings_build_info{version="${VERSION}"} 1`,
      family("instance_has_leader", "gauge", "1 while this instance can receive events"),
      `tidings_instance_has_leader ${Number(hasLeader)}`,
      family("instance_attempts_total", "counter", "Handler attempts in this instance"),
    ];
    for (const [service, counts] of this.#attempts) {
      for (const [result, count] of Object.entries(counts))
        lines.push(
          `tidings_instance_attempts_total{service="${service}",result="${result}"} ${count}`,
        );
    }
    lines.push(family("child_restarts_total", "counter", "Resources and tasks restarted"));
    for (const { plan, supervisor } of this.#members)
      lines.push(`tidings_child_restarts_total{service="${plan.name}"} ${supervisor.nRestarts}`);
    return lines.join("\n");
  }
}

function check(name: string, problem: string | undefined, fine: string): Check {
  return { check: name, ok: !problem, detail: problem ?? fine };
}

function family(name: string, kind: string, help: string): string {
  return `# HELP tidings_${name} ${help}.\n# TYPE tidings_${name} ${kind}`;
}

/** The thread runs this function's text, as in `watchdog.ts`. So it uses no outer names, and names no inner function. */
function threadMain(): void {
  const { workerData, parentPort } = process.getBuiltinModule("node:worker_threads");
  const { host, port, blockedMs, hungMs, first } = workerData as ThreadData;
  let snapshot = first;
  let receivedAt = performance.now();
  parentPort?.on("message", (latest: Snapshot) => {
    snapshot = latest;
    receivedAt = performance.now();
  });

  const server = process.getBuiltinModule("node:http").createServer((request, response) => {
    const [path, query] = (request.url ?? "").split("?");
    const ageMs = performance.now() - receivedAt;
    const blockage = `the event loop has been blocked for ${Math.floor(ageMs / 1000)} s`;
    let [status, body, type] = [404, "not found", "text/plain"];
    if (path === "/livez" || path === "/startupz") {
      if (snapshot.hasFailed) [status, body] = [503, "a service failed"];
      else [status, body] = ageMs > hungMs ? [503, blockage] : [200, "live"];
    } else if (path === "/readyz") {
      const ok = ageMs <= blockedMs;
      const checks = [
        ...snapshot.checks,
        { check: "threads", ok, detail: ok ? "the event loop runs" : blockage },
      ];
      const failing = checks.filter((it) => !it.ok).map((it) => `${it.check}: ${it.detail}`);
      const ready = failing.length === 0;
      [status, body] = ready ? [200, "ready"] : [503, failing.join("; ")];
      if (new URLSearchParams(query).has("verbose"))
        [body, type] = [JSON.stringify({ ready, checks }), "application/json"];
    } else if (path === "/metrics") {
      [status, body, type] = [200, snapshot.metrics, "text/plain; version=0.0.4"];
    }
    response.writeHead(status, { "content-type": `${type}; charset=utf-8` }).end(`${body}\n`);
  });
  server.listen(port, host, () => parentPort?.postMessage(Object(server.address()).port));
}
