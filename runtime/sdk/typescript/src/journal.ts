// Tells `tidings verify` when each handler starts and ends, through the socket in `TIDINGS_LOG__HANDLERS`.

import type { Socket } from "node:net";
import { builtin, env } from "#platform";
import type { LeasedEvent, Outcome } from "./protocol.js";
import { monotonicMs } from "./time.js";

/** The exit code of a process whose journal is not read any more: it must not handle events unnoticed. */
const EXIT_UNREAD = 3;

const ENDINGS: Record<Outcome["outcome"], string> = {
  ack: "done",
  skip: "done",
  retry: "again",
  step_retry: "again",
  no_capacity: "again",
  unavailable: "again",
  timeout: "again",
  unreadable_state: "again",
  diverged: "again",
  dead_letter: "dead",
  step_failed: "dead",
  undecodable: "dead",
  unstorable: "dead",
  release: "void",
  overdue: "void",
};

export class Journal {
  static #shared: Promise<Journal> | undefined;

  private constructor(private readonly socket: Socket) {}

  /** The one journal of this process, if it has any. */
  static open(): Promise<Journal> | undefined {
    const path = env.TIDINGS_LOG__HANDLERS;
    return path ? (Journal.#shared ??= Journal.#connect(path)) : undefined;
  }

  static async #connect(path: string): Promise<Journal> {
    const socket = builtin("node:net").connect({ path, allowHalfOpen: true });
    await builtin("node:events").once(socket, "connect");
    // A line must have left the process before its handler starts. Node.js has no public way to ensure that.
    (socket as unknown as { _handle: { setBlocking(is: boolean): void } })._handle.setBlocking(
      true,
    );
    return new Journal(socket.unref());
  }

  addReplay(service: string): void {
    this.#write(`replay ${service}`);
  }

  addHandler(service: string, topic: string, type: string): void {
    this.#write(`handler ${service} ${topic} ${type}`);
  }

  start(service: string, worker: number, event: LeasedEvent): void {
    if (event.given_up) return;
    this.#write(
      `start ${place(service, worker, event)} ${event.id.replace(/\s/g, "_")} ${event.attempt} ${event.fence}`,
    );
  }

  end(service: string, worker: number, event: LeasedEvent, { outcome }: Outcome): void {
    if (event.given_up) return;
    this.#write(`end ${place(service, worker, event)} ${ENDINGS[outcome]}`);
  }

  #write(line: string): void {
    this.socket.write(`${line}\n`);
    if (!this.socket.writable) process.exit(EXIT_UNREAD);
  }
}

function place(service: string, worker: number, { topic, offset }: LeasedEvent): string {
  return `${Math.floor(monotonicMs() * 1e3)} ${service} ${worker} ${topic} ${offset}`;
}
