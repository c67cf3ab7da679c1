// The started events of leases that a stopping node has handed over. The cluster reserves them for this instance.
//
// Their handlers go on. When a new lease resumes such an event, its outcome and its steps go to that lease.

import { RequestError } from "./errors.js";
import type { Lease } from "./lease.js";
import type { LeasedEvent, Place } from "./protocol.js";
import type { Finished, Run, RunOwner } from "./run.js";
import type { Stragglers } from "./stragglers.js";

interface Reservation {
  readonly event: LeasedEvent;
  /** The run whose handler has the event, or the outcome of that handler. */
  work: { run: Run; finished?: never } | { run?: never; finished: Finished };
  /** The lease that has resumed the event. */
  lease: Lease | undefined;
  /** Without a lease, the event is given up at this time, before another instance can get it. */
  expiresAt: number;
}

/** The fields of a request for a lease that concern hand-overs. */
export interface HeldEvents {
  held: Place[];
  released: Place[];
}

interface ReservationHost {
  readonly stragglers: Stragglers;
  wakeBy(time: number): void;
  /** Called when a reservation has ended. */
  noteIdle(): void;
}

export class Reservations implements RunOwner {
  readonly #all = new Map<string, Reservation>();
  /** The cancelled events whose handlers have ended, until a request has said so. */
  readonly #released: Place[] = [];

  constructor(private readonly host: ReservationHost) {}

  get isEmpty(): boolean {
    return this.#all.size === 0;
  }

  /** Whether an event waits for a lease that resumes it. */
  get areWaiting(): boolean {
    return this.of(undefined).length > 0;
  }

  /** The reservations that a lease has resumed, and whose handlers still run. */
  of(lease: Lease | undefined): Reservation[] {
    return [...this.#all.values()].filter((reservation) => reservation.lease === lease);
  }

  add(event: LeasedEvent, work: Reservation["work"], expiresAt: number): void {
    this.#all.set(nameOf(event), { event, work, lease: undefined, expiresAt });
  }

  /** Binds an event of a new lease to its earlier call. Returns `false` if the event needs a new call. */
  resume(event: LeasedEvent, lease: Lease): boolean {
    const reservation = this.#all.get(nameOf(event));
    if (!reservation) return false;
    if (!event.is_resumed) {
      this.#giveUp(reservation, "the event was delivered again");
      return false;
    }
    reservation.lease = lease;
    const { run, finished } = reservation.work;
    if (run) lease.holdUntil(run.deadline);
    else this.report([finished]);
    return true;
  }

  /** Lets the events of a lease wait again, because that lease was handed over too. */
  suspend(lease: Lease, expiresAt: number): void {
    for (const reservation of this.of(lease)) {
      reservation.lease = undefined;
      reservation.expiresAt = expiresAt;
    }
  }

  /** Gives up the events of a lease, or those that wait for one. */
  cancel(lease: Lease | undefined, reason: string): void {
    for (const reservation of this.of(lease)) this.#giveUp(reservation, reason);
  }

  /** The news for the next request for a lease, if there are any. */
  takeNews(): HeldEvents | undefined {
    if (this.isEmpty && this.#released.length === 0) return undefined;
    const held = this.of(undefined).map(({ event: { topic, offset } }) => ({ topic, offset }));
    return { held, released: this.#released.splice(0) };
  }

  /** Interrupts the handler of an event that was cancelled while it waited for a lease. */
  cancelHeld(place: Place): void {
    const reservation = this.#all.get(nameOf(place));
    if (!reservation || reservation.lease) return;
    this.#all.delete(nameOf(place));
    reservation.work.run?.cancelEvent(place);
    const ending = this.host.stragglers.endingOf(reservation.event);
    void Promise.resolve(ending).then(() => this.#released.push(place));
    this.host.noteIdle();
  }

  tick(now: number): void {
    for (const reservation of this.#all.values()) {
      if (!reservation.lease && now >= reservation.expiresAt)
        this.#giveUp(reservation, "no node has resumed the event after the hand-over of its lease");
      else reservation.work.run?.tick(now);
    }
  }

  holdUntil(deadline: number): void {
    for (const { lease } of this.#all.values()) lease?.holdUntil(deadline);
    this.wakeBy(deadline);
  }

  wakeBy(time: number): void {
    this.host.wakeBy(time);
  }

  report(all: Finished[]): void {
    for (const finished of all) {
      const reservation = this.#all.get(nameOf(finished.event));
      if (reservation?.event !== finished.event) continue;
      reservation.work = { finished };
      if (!reservation.lease) continue;
      this.#all.delete(nameOf(finished.event));
      reservation.lease.report([finished]);
    }
  }

  /** A resumed event is alone in its run, so no other event concerns it. */
  forget(): void {}

  async whenReported(): Promise<void> {}

  sendStep<T>(event: LeasedEvent, route: string, body: string): Promise<T> {
    const lease = this.#all.get(nameOf(event))?.lease;
    return lease ? lease.sendStep(event, route, body) : Promise.reject(withoutLease());
  }

  #giveUp({ event, work }: Reservation, reason: string): void {
    this.#all.delete(nameOf(event));
    work.run?.giveUp(event, reason);
    this.host.noteIdle();
  }
}

/** The error of a request that is worth repeating, because another lease may resume its event. */
export function withoutLease(): RequestError {
  return new RequestError({ detail: "the event waits for a new lease", retry: "same" });
}

function nameOf({ topic, offset }: Place): string {
  return `${topic}@${offset}`;
}
