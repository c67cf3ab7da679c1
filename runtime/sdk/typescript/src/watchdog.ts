// A thread that sends the heartbeats while a handler blocks the event loop, up to a minute beyond its timeout.
//
// The tokens are in shared memory, so a job costs no message. The thread looks at them once a second, and
// sleeps while the instance is idle. It opens a connection only while the loop is blocked.

import type { Worker } from "node:worker_threads";
import { builtin } from "#platform";
import { type LeaseRequest, type RunningEvent, route } from "./protocol.js";
import type { Rotation } from "./rotation.js";
import type { Access, Settings } from "./settings.js";
import { monotonicMs } from "./time.js";

const TOKEN_BYTES_MAX = 255;

/** All times use the event loop's monotonic clock. From `services` on, there is an entry for each slot. */
interface Board {
  /** When the event loop last ran. */
  pulse: Float64Array;
  /** 0 while the thread needs a message to look at the board again. */
  isAwake: Int32Array;
  services: Float64Array;
  starts: Float64Array;
  /** 0 until a handler has started. */
  deadlines: Float64Array;
  /** 0 for a free slot. */
  tokenLengths: Uint8Array;
  tokens: Buffer;
}

function newBoard(nSlots: number): Board {
  const numbers = (length: number) => new Float64Array(new SharedArrayBuffer(8 * length));
  return {
    pulse: numbers(1),
    isAwake: new Int32Array(new SharedArrayBuffer(4)),
    services: numbers(nSlots),
    starts: numbers(nSlots),
    deadlines: numbers(nSlots),
    tokenLengths: new Uint8Array(new SharedArrayBuffer(nSlots)),
    tokens: Buffer.from(new SharedArrayBuffer(TOKEN_BYTES_MAX * nSlots)),
  };
}

/** One run's entry. A heartbeat for its current token extends the whole run. */
export class Slot {
  #token = "";

  /** With the index -1, the thread does not see the run. */
  constructor(
    private readonly board: Board,
    private index: number,
  ) {}

  begin(token: string, startedAt: number, deadline: number): void {
    const { board, index } = this;
    if (index < 0) return;
    board.starts[index] = startedAt;
    board.deadlines[index] = deadline;
    if (token === this.#token) return;
    this.#token = token;
    board.tokenLengths[index] = board.tokens.write(
      token,
      index * TOKEN_BYTES_MAX,
      TOKEN_BYTES_MAX,
      "latin1",
    );
  }

  free(): void {
    if (this.index < 0) return;
    this.board.tokenLengths[this.index] = 0;
    this.board.deadlines[this.index] = 0;
    this.index = -1;
  }
}

export class Watchdog {
  readonly #board: Board;
  #thread: Worker | undefined;
  #target: Target;

  constructor(
    private readonly settings: Settings,
    private readonly nodes: Rotation,
    private readonly services: readonly string[],
    nWorkers: number,
  ) {
    // A worker can get further runs before its last report is confirmed, or while its handler is overdue.
    this.#board = newBoard(4 * nWorkers + 256);
    this.#target = this.#currentTarget();
  }

  /**
   * `joinRequests` has one request per service. With `ownsProcess`, a handler that blocks for a minute beyond its
   * timeout ends the process.
   */
  start(joinRequests: readonly LeaseRequest[], ownsProcess: boolean): void {
    const { logger } = this.settings;
    const isDebugged = process.features.inspector && builtin("node:inspector").url();
    const mayKill = ownsProcess && !isDebugged;
    const workerData: ThreadData = {
      board: this.#board,
      paths: this.services.map((service) => route`/v1/services/${service}`),
      joinRequests,
      mayKill,
      epoch: Date.now() - monotonicMs(),
    };
    const warn = (error: unknown) =>
      logger.warn(
        { error: String(error) },
        "a handler that blocks the event loop may lose its lease",
      );
    try {
      // Without flags and variables, the thread loads none of the program's instrumentation.
      this.#thread = new (builtin("node:worker_threads").Worker)(`(${threadMain})()`, {
        eval: true,
        workerData,
        execArgv: [],
        env: {},
      });
      this.#thread.on("error", warn).unref();
    } catch (error) {
      warn(error);
    }
  }

  watch(service: string, token: string): Slot {
    const index = this.#board.tokenLengths.indexOf(0);
    const slot = new Slot(this.#board, index);
    if (index >= 0) this.#board.services[index] = this.services.indexOf(service);
    slot.begin(token, 0, 0);
    if (Atomics.exchange(this.#board.isAwake, 0, 1) === 0) this.#thread?.postMessage(this.#target);
    return slot;
  }

  /** Tells the thread that the event loop runs, and keeps its credential and authorities current. */
  pulse(now: number): void {
    this.#board.pulse[0] = now;
    const { access, since, announced } = this.#target;
    const { nodes, settings } = this;
    if (access === settings.access() && since === nodes.since && announced === nodes.announced)
      return;
    this.#target = this.#currentTarget();
    this.#thread?.postMessage(this.#target);
  }

  async stop(): Promise<void> {
    await this.#thread?.terminate();
  }

  #currentTarget(): Target {
    const { current, urls, since, announced } = this.nodes;
    return {
      access: this.settings.access(),
      urls: [...new Set([current, ...urls])],
      since,
      announced,
    };
  }
}

/** Where the thread sends its heartbeats. The first URL is the instance's current node. */
interface Target {
  access: Access;
  urls: string[];
  /** The state of the rotation from which the URLs come. */
  since: number;
  announced: readonly string[];
}

interface ThreadData {
  board: Board;
  /** Each service's base path. */
  paths: string[];
  joinRequests: readonly LeaseRequest[];
  mayKill: boolean;
  /** The date at which the monotonic clock was 0. In Bun and Deno, each thread has a clock of its own. */
  epoch: number;
}

/**
 * The thread runs the text of this function, because a bundler would leave a file of its own behind. So it
 * uses nothing else of this module, and names no inner function, which a bundler may wrap in a helper.
 */
function threadMain(): void {
  const INTERVAL_MS = 1_000;
  const OVERDUE_TICKS_MAX = 60;
  const IDLE_MS = 3_000;
  const { workerData, parentPort } = process.getBuiltinModule("node:worker_threads");
  const { board, paths, joinRequests, mayKill, epoch } = workerData as ThreadData;
  const clockOffsetMs = Date.now() - epoch - performance.now();
  const slotBytes = board.tokens.length / board.tokenLengths.length;
  let access = {};
  let urls: string[] = [];
  let current = 0;
  // Ticks are counted instead of time, because a suspended process has not hung.
  let nOverdueTicks = 0;
  let timer: NodeJS.Timeout | undefined;

  parentPort?.on("message", (latest: Target) => {
    if (latest.urls[0] !== urls[0]) current = 0;
    ({ access, urls } = latest);
    timer ??= setInterval(() => {
      const now = performance.now() + clockOffsetMs;
      if (now - board.pulse[0]! >= IDLE_MS) {
        // In this order, a new run is either seen here or followed by a message.
        Atomics.store(board.isAwake, 0, 0);
        if (board.tokenLengths.every((length) => length === 0)) {
          clearInterval(timer);
          timer = undefined;
        }
      }
      const deadline = board.deadlines.reduce((a, b) => Math.max(a, b));
      const isBlocked = deadline > 0 && now - board.pulse[0]! >= INTERVAL_MS / 2;
      nOverdueTicks = isBlocked && deadline < now ? nOverdueTicks + 1 : 0;
      if (mayKill && nOverdueTicks === OVERDUE_TICKS_MAX) {
        const reason = "a handler has blocked the event loop for a minute beyond its timeout";
        process.getBuiltinModule("node:fs").writeSync(2, `ending the process: ${reason}\n`);
        process.kill(process.pid, "SIGKILL");
      }
      if (!isBlocked || nOverdueTicks >= OVERDUE_TICKS_MAX) return;
      const turn = current;
      const url = urls[turn % urls.length]!;
      const { request } = process.getBuiltinModule(
        url.startsWith("https") ? "node:https" : "node:http",
      );
      paths.forEach((path, service) => {
        const running: RunningEvent[] = [];
        board.tokenLengths.forEach((length, index) => {
          if (length === 0 || board.services[index] !== service) return;
          const token = Buffer.from(board.tokens.buffer, index * slotBytes, length).toString();
          const for_ms = Math.max(Math.floor(now - board.starts[index]!), 0);
          running.push(board.deadlines[index] ? { token, for_ms } : { token });
        });
        if (running.length === 0) return;
        const options = { ...access, method: "POST", signal: AbortSignal.timeout(3 * INTERVAL_MS) };
        request(`${url}${path}/report`, options)
          .on("error", () => (current = Math.max(current, turn + 1)))
          .on("response", (response) => {
            if (response.resume().statusCode! >= 500) current = Math.max(current, turn + 1);
            if (response.statusCode !== 503) return;
            // After a node failure, the next heartbeat can reclaim its events only if some node has the plan.
            request(`${url}${path}/lease`, options, (joined) => joined.resume())
              .on("error", () => {})
              .end(JSON.stringify(joinRequests[service]));
          })
          .end(JSON.stringify({ running }));
      });
    }, INTERVAL_MS);
  });
}
