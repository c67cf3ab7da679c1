// Tickets: the names of open requests, with which later handlers reply.

import { toBase64 } from "#platform";
import type { Duration } from "./time.js";

/** The ticket of an event for which nobody waits. */
export const VOID_TICKET = "t1.void";

/** The bytes that name a request. Their checksum follows them. */
export const NAME_BYTES = 22;

/** The name of the request, and the deadline in milliseconds since 1970. */
const TICKET = /^t1\.([\w-]{35})(?:\.(\d{1,20}))?$/;

declare const takes: unique symbol;

/**
 * A reply token for a request whose caller is waiting for a `Reply`. It is a string, so you can store it in an event,
 * state, a map entry or an ask's context; see {@link isTicket}. It is not a secret: only the services that it was
 * created for can reply.
 */
export type Ticket<Reply> = string & { readonly [takes]: (reply: Reply) => void };

/** A service, or its name. */
export type ServiceRef = string | { readonly name: string };

export interface TicketOptions {
  /** Up to 8 other services that may reply. The service that creates the ticket always can. */
  services?: readonly ServiceRef[] | undefined;
}

/** The part of a context that a request handler receives: `StateCx<Cart> & HasTicket<Receipt>`. */
export interface HasTicket<Reply> {
  /**
   * Creates a ticket (a reply token) for this request. If the handler returns the ticket instead of a reply, the caller
   * waits until a later handler calls `cx.replyTo`. `within` sets how long after the request that may take, up to 90
   * days; after that, the caller gets the outcome `expired`. Every attempt gets the same ticket.
   */
  ticket(within: Duration, options?: TicketOptions): Ticket<Reply>;
}

/**
 * Checks whether a value is an unmodified ticket. Use it to declare a ticket field in a schema:
 *
 * ```ts
 * z.custom<Ticket<Receipt>>(isTicket);     // Zod
 * v.custom<Ticket<Receipt>>(isTicket);     // Valibot
 * type("string").narrow(isTicket<Receipt>) // ArkType
 * ```
 */
export function isTicket<Reply = never>(value: unknown): value is Ticket<Reply> {
  if (typeof value !== "string") return false;
  const [, name, deadline = "0"] = TICKET.exec(value) ?? [];
  if (!name) return value === VOID_TICKET;
  const binary = atob(name.replaceAll("-", "+").replaceAll("_", "/")).slice(0, NAME_BYTES);
  const text = textOfTicket(Uint8Array.from(binary, (byte) => byte.charCodeAt(0)));
  return value.startsWith(text) && BigInt(deadline) < 2n ** 64n;
}

/** The ticket for the bytes that name a request, without a deadline. */
export function textOfTicket(name: Uint8Array): string {
  const bytes = Uint8Array.of(...name, 0, 0, 0, 0);
  new DataView(bytes.buffer).setInt32(name.length, crc32c(name), true);
  return `t1.${toBase64(bytes).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "")}`;
}

/** The time at which a ticket expires, in milliseconds since 1970. */
export function deadlineOf(ticket: string): number {
  return Number(TICKET.exec(ticket)?.[2] ?? Infinity);
}

export function nameOf(service: ServiceRef): string {
  return typeof service === "string" ? service : service.name;
}

function crc32c(bytes: Uint8Array): number {
  let crc = -1;
  for (const byte of bytes) {
    crc ^= byte;
    for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 ? 0x82f63b78 : 0);
  }
  return ~crc;
}
