// The connections of a client's watchers. They carry nothing else, so watchers never hold up a publish or an ask.

import type { Settings } from "./settings.js";
import { Transport } from "./transport.js";

/** A node takes 1,024 open requests on a socket. */
const WATCHERS_MAX = 500;

export class WatchPool {
  /** Each transport, with the controllers that stop its watchers. */
  readonly #watchers = new Map<Transport, Set<AbortController>>();

  constructor(private readonly settings: Settings) {}

  /** Lends a transport until `watcher` aborts. The last watcher to leave a transport closes it. */
  join(watcher: AbortController): Transport {
    const [transport, watchers] = this.#withCapacity();
    watchers.add(watcher);
    watcher.signal.addEventListener("abort", () => {
      watchers.delete(watcher);
      if (watchers.size > 0) return;
      this.#watchers.delete(transport);
      transport.close();
    });
    return transport;
  }

  /** Stops all watchers. */
  close(): void {
    for (const watchers of this.#watchers.values()) for (const watcher of watchers) watcher.abort();
  }

  #withCapacity(): [Transport, Set<AbortController>] {
    for (const [transport, watchers] of this.#watchers)
      if (watchers.size < WATCHERS_MAX) return [transport, watchers];
    const transport = new Transport(this.settings);
    const watchers = new Set<AbortController>();
    this.#watchers.set(transport, watchers);
    return [transport, watchers];
  }
}
