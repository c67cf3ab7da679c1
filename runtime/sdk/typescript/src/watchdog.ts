// A thread that sends the heartbeats while a handler blocks the event loop, up to a minute beyond its timeout.
//
// The open leases are in shared memory, so a lease costs no message. The thread looks at them once a second, and
// sleeps while the instance is idle. It opens a connection only while the loop is blocked.

import type { Worker } from "node:worker_threads";
import { builtin } from "#platform";
import type { Access, Settings } from "./settings.js";
import { monotonicMs } from "./time.js";

const PATH_BYTES_MAX = 512;

/** All times are from the monotonic clock of the event loop. From `confirmedAt` on, there is an entry for each slot. */
interface Board {
  /** When the event loop has last looked after its leases. */
  pulse: Float64Array;
  /** 0 while the thread needs a message to look at the board again. */
  isAwake: Int32Array;
  /** When the latest successful request for the lease was sent. */
  confirmedAt: Float64Array;
  /** The latest deadline of the handlers of the lease. */
  deadlines: Float64Array;
  /** 1 once the thread has learned that the node of the lease stops. */
  promises: Uint8Array;
  /** 0 for a free slot. */
  pathLengths: Float64Array;
  paths: Uint8Array;
}

function newBoard(nSlots: number): Board {
  const numbers = (length: number) => new Float64Array(new SharedArrayBuffer(8 * length));
  return {
    pulse: numbers(1),
    isAwake: new Int32Array(new SharedArrayBuffer(4)),
    confirmedAt: numbers(nSlots),
    deadlines: numbers(nSlots),
    promises: new Uint8Array(new SharedArrayBuffer(nSlots)),
    pathLengths: numbers(nSlots),
    paths: new Uint8Array(new SharedArrayBuffer(PATH_BYTES_MAX * nSlots)),
  };
}

/** The entry of one lease. */
export class Slot {
  constructor(
    private readonly board: Board,
    private readonly index: number,
    path: string,
    confirmedAt: number,
  ) {
    board.confirmedAt[index] = confirmedAt;
    board.promises[index] = 0;
    // A path is short and has only ASCII, so this loop is cheaper than a call of the encoder.
    const length = Math.min(path.length, PATH_BYTES_MAX);
    for (let at = 0; at < length; at++)
      board.paths[index * PATH_BYTES_MAX + at] = path.charCodeAt(at);
    board.pathLengths[index] = length;
  }

  get confirmedAt(): number {
    return this.board.confirmedAt[this.index]!;
  }

  get isPromised(): boolean {
    return this.board.promises[this.index] === 1;
  }

  confirm(sentAt: number): void {
    this.board.confirmedAt[this.index] = Math.max(this.confirmedAt, sentAt);
  }

  holdUntil(deadline: number): void {
    this.board.deadlines[this.index] = Math.max(this.board.deadlines[this.index]!, deadline);
  }

  free(): void {
    this.board.pathLengths[this.index] = 0;
    this.board.deadlines[this.index] = 0;
  }
}

export class Watchdog {
  readonly #board: Board;
  #thread: Worker | undefined;
  #access: Access | undefined;

  constructor(
    private readonly settings: Settings,
    nWorkers: number,
  ) {
    // A worker can have its next lease before the last report of its previous lease is answered.
    this.#board = newBoard(2 * nWorkers + 64);
  }

  /** With `ownsProcess`, a handler that blocks for a minute beyond its timeout ends the process. */
  start(ownsProcess: boolean): void {
    const { urls, logger } = this.settings;
    const isDebugged = process.features.inspector && builtin("node:inspector").url();
    const mayKill = ownsProcess && !isDebugged;
    const workerData: ThreadData = {
      board: this.#board,
      urls,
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

  watch(path: string, confirmedAt: number): Slot {
    const index = this.#board.pathLengths.indexOf(0);
    this.pulse(monotonicMs());
    // A lease that finds no capacity works all the same, but the thread does not see it.
    if (index < 0) return new Slot(newBoard(1), 0, path, confirmedAt);
    const slot = new Slot(this.#board, index, path, confirmedAt);
    if (Atomics.exchange(this.#board.isAwake, 0, 1) === 0) this.#thread?.postMessage(this.#access);
    return slot;
  }

  /** Tells the thread that the event loop runs, and keeps its credential and authorities current. */
  pulse(now: number): void {
    this.#board.pulse[0] = now;
    const access = this.settings.access();
    if (access !== this.#access) this.#thread?.postMessage(access);
    this.#access = access;
  }

  async stop(): Promise<void> {
    await this.#thread?.terminate();
  }
}

interface ThreadData {
  board: Board;
  urls: string[];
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
  const { board, urls, mayKill, epoch } = workerData as ThreadData;
  const clockOffsetMs = Date.now() - epoch - performance.now();
  const slotBytes = board.paths.length / board.pathLengths.length;
  let access = {};
  let current = 0;
  // Ticks are counted instead of time, because a suspended process has not hung.
  let nOverdueTicks = 0;
  let timer: NodeJS.Timeout | undefined;

  parentPort?.on("message", (latest: Access) => {
    access = latest;
    timer ??= setInterval(() => {
      const now = performance.now() + clockOffsetMs;
      if (now - board.pulse[0]! >= IDLE_MS) {
        // In this order, a new lease is either seen here or followed by a message.
        Atomics.store(board.isAwake, 0, 0);
        if (board.pathLengths.every((length) => length === 0)) {
          clearInterval(timer);
          timer = undefined;
        }
      }
      const deadline = Math.max(...board.deadlines);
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
      board.pathLengths.forEach((length, index) => {
        if (length === 0) return;
        const path = Buffer.from(board.paths.buffer, index * slotBytes, length);
        const sentPath = path.toString();
        const options = { ...access, method: "POST", signal: AbortSignal.timeout(3 * INTERVAL_MS) };
        request(url + sentPath, options)
          .on("error", () => (current = Math.max(current, turn + 1)))
          .on("response", (response) => {
            const { statusCode = 0 } = response;
            let body = "";
            response
              .on("data", (chunk) => (body += chunk))
              .on("end", () => {
                const isPromised = statusCode === 409 || body.includes('"is_draining":true');
                if (isPromised && path.toString() === sentPath) board.promises[index] = 1;
              });
            if (statusCode >= 500) current = Math.max(current, turn + 1);
            if (statusCode !== 200 || path.toString() !== sentPath) return;
            board.confirmedAt[index] = Math.max(board.confirmedAt[index]!, now);
          })
          .end('{"outcomes":[]}');
      });
    }, INTERVAL_MS);
  });
}
