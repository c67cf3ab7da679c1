// Chooses the node for a client's requests, among the given URLs and those that nodes announce.

import type { NodesNotice } from "./protocol.js";
import { monotonicMs } from "./time.js";

/** After this time, a URL that has failed is as good as any other. */
const FAILED_FOR_MS = 30_000;
const ANNOUNCEMENTS_MAX = 64;
const EARLIER_URLS_MAX = 8;
const NONE: readonly string[] = [];

interface Announcement extends NodesNotice {
  /** A node that has just started announces only the nodes that it has reached. */
  earlierUrls: string[];
}

/** By the given URLs. A process's clients share them, so that an idle or a new one also knows today's nodes. */
const announcements = new Map<string, Announcement>();

/** All requests go to `current` until that node fails. */
export class Rotation {
  current: string;
  /** When `current` last changed; 0 before the first failover. */
  since = 0;
  readonly #key: string;
  readonly #failedAt = new Map<string, number>();
  readonly #seed = Math.random();

  constructor(private readonly given: readonly string[]) {
    this.current = given[0]!;
    this.#key = given.join();
  }

  get urls(): string[] {
    const earlier = announcements.get(this.#key)?.earlierUrls ?? NONE;
    return [...new Set([...this.given, ...this.announced, ...earlier])];
  }

  /** Where an instance belongs after a failover. Each instance draws its own, so that they spread out. */
  get home(): string {
    if (this.since === 0) return this.current;
    const draw = (urls: readonly string[]) => urls[Math.floor(this.#seed * urls.length)];
    const drawn = draw(this.given)!;
    return this.announced.includes(drawn) ? drawn : (draw(this.announced) ?? drawn);
  }

  /** The cluster that has announced a URL; `undefined` for a given one, which may lead anywhere. */
  clusterAt(url: string): string | undefined {
    return this.given.includes(url) ? undefined : announcements.get(this.#key)?.cluster;
  }

  learn(notice: NodesNotice): void {
    // Over plain HTTP, each response repeats it.
    const known = announcements.get(this.#key);
    if (known?.cluster === notice.cluster && known.urls.join() === notice.urls.join()) return;
    announcements.delete(this.#key);
    if (announcements.size === ANNOUNCEMENTS_MAX)
      announcements.delete(announcements.keys().next().value!);
    const earlier = known?.cluster === notice.cluster ? [...known.urls, ...known.earlierUrls] : [];
    const earlierUrls = earlier
      .filter((url) => !notice.urls.includes(url))
      .slice(0, EARLIER_URLS_MAX);
    announcements.set(this.#key, { ...notice, earlierUrls });
  }

  /** Gives up the current node. Those that have not failed lately come first, and then those that are still announced. */
  next(): string {
    const now = monotonicMs();
    for (const [url, at] of this.#failedAt)
      if (at + FAILED_FOR_MS < now) this.#failedAt.delete(url);
    this.#failedAt.set(this.current, now);
    const { urls } = this;
    const start = urls.indexOf(this.current) + 1;
    const failedAt = (url: string) => this.#failedAt.get(url) ?? -1;
    const isGone = (url: string) => Number(!this.announced.includes(url));
    const inTurn = [...urls.slice(start), ...urls.slice(0, start)];
    return inTurn.sort((a, b) => failedAt(a) - failedAt(b) || isGone(a) - isGone(b))[0]!;
  }

  get announced(): readonly string[] {
    return announcements.get(this.#key)?.urls ?? NONE;
  }
}
