// Tickets: the names of open requests, with which later handlers reply.

import type { Duration } from "./time.js";

/** The ticket of an event for which nobody waits. */
export const VOID_TICKET = "t1.void";

const TICKET = /^t1\.(?:void|[\w-]{35}(?:\.(\d{1,20}))?)$/;

declare const takes: unique symbol;

/**
 * Names a request whose caller waits for a `Reply`. It is a string, so it fits into an event, a state, an entry or
 * the context of an ask; see {@link isTicket}. It is no secret: only the groups that it was made for can reply.
 */
export type Ticket<Reply> = string & { readonly [takes]: (reply: Reply) => void };

/** A service, or the name of its group. */
export type Group = string | { readonly group: string };

export interface TicketOptions {
  /** Up to 8 further services that may reply. The service that makes the ticket always may. */
  groups?: readonly Group[] | undefined;
}

/** The part of a context that the handler of a request gets: `StateCx<Cart> & HasTicket<Receipt>`. */
export interface HasTicket<Reply> {
  /**
   * Makes a ticket for this request. If the handler returns the ticket in place of a reply, the caller waits until a
   * later handler calls `cx.replyTo`. It gets the outcome `expired` if none has done so `within` this time after
   * its request, which is at most 90 days. Each attempt gets an equal ticket.
   */
  ticket(within: Duration, options?: TicketOptions): Ticket<Reply>;
}

/**
 * Whether a value has the form of a ticket. With it, a schema declares a field for a ticket:
 *
 * ```ts
 * z.custom<Ticket<Receipt>>(isTicket);     // Zod
 * v.custom<Ticket<Receipt>>(isTicket);     // Valibot
 * type("string").narrow(isTicket<Receipt>) // ArkType
 * ```
 */
export function isTicket<Reply = never>(value: unknown): value is Ticket<Reply> {
  return typeof value === "string" && TICKET.test(value);
}

/** The time at which a ticket expires, in milliseconds since 1970. */
export function deadlineOf(ticket: string): number {
  return Number(TICKET.exec(ticket)?.[1] ?? Infinity);
}

export function nameOf(group: Group): string {
  return typeof group === "string" ? group : group.group;
}
