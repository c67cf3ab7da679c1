// What a handler has said about requests, as the column `reply` of the inbox keeps it for a repeat of the event.

import { DataError } from "../errors.js";
import { type Json, isRecord, parse, stringify } from "../json.js";
import type { Effects } from "../protocol.js";
import { checkName, checkSize } from "./outbox.js";

const REPLY_BYTES_MAX = 64 * 1024;
const TICKET_FIELD_BYTES = 22;
/** The only field of a value that has more than a plain reply. All libraries write it alike. */
const ENVELOPE = "$tidings";

export type Replies = Pick<Effects, "reply" | "reply_later" | "ticket_replies">;

/** The JSON for the column, if there is anything to keep. Throws a `DataError` for replies that a node would refuse. */
export function toColumn({ reply, reply_later, ticket_replies }: Replies): string | undefined {
  if (reply !== undefined) checkReply(reply);
  reply_later?.groups.forEach((group) => checkName("group", group));
  for (const { ticket, reply } of ticket_replies ?? []) {
    checkTicket(ticket);
    checkReply(reply);
  }
  if (reply_later || ticket_replies || isEnvelope(reply))
    return stringify({ [ENVELOPE]: { reply, reply_later, ticket_replies } });
  return reply === undefined ? undefined : stringify(reply);
}

export function fromColumn(column: string | null | undefined): Replies {
  if (!column) return {};
  const value = parse(column) as Json;
  return isEnvelope(value) ? (value[ENVELOPE] as Replies) : { reply: value };
}

function isEnvelope(value: unknown): value is Record<string, unknown> {
  return isRecord(value) && Object.hasOwn(value, ENVELOPE);
}

function checkReply(reply: Json): void {
  checkSize("the reply", Buffer.byteLength(stringify(reply)), REPLY_BYTES_MAX);
}

/** A node would find a changed ticket only after the transaction has committed. */
function checkTicket(ticket: string): void {
  const bytes = Buffer.from(ticket.split(".")[1]!, "base64url");
  if (crc32c(bytes.subarray(0, TICKET_FIELD_BYTES)) !== bytes.readInt32LE(TICKET_FIELD_BYTES))
    throw new DataError(`"${ticket}" is not a ticket, or was changed on its way`);
}

function crc32c(bytes: Uint8Array): number {
  let crc = -1;
  for (const byte of bytes) {
    crc ^= byte;
    for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 ? 0x82f63b78 : 0);
  }
  return ~crc;
}
