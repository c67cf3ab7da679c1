// While a broadcast service of this process is behind, the other services take no events.

import { monotonicMs } from "./time.js";

/** The broadcast services of one instance. */
export class ReadModels {
  readonly #currentUntil = new Map<string, number>();

  setBehind(service: string): void {
    this.#currentUntil.set(service, -Infinity);
  }

  /** A node has said that it has caught up. That holds until the next answer is overdue. */
  setCurrent(service: string, until: number): void {
    this.#currentUntil.set(service, until);
  }

  isBehind(service: string): boolean {
    return (this.#currentUntil.get(service) ?? Infinity) < monotonicMs();
  }

  get areBehind(): boolean {
    if (this.#currentUntil.size === 0) return false;
    const now = monotonicMs();
    for (const until of this.#currentUntil.values()) if (until < now) return true;
    return false;
  }
}
