// What a handler has said about requests, as the column `reply` of the inbox keeps it for a repeat of the event.

import { utf8Length } from "#platform";
import { type Json, isRecord, parse, stringify } from "../json.js";
import type { Effects } from "../protocol.js";
import { EVENTS_BYTES_MAX, checkSize } from "./outbox.js";

export const REPLY_BYTES_MAX = 64 * 1024;
/** The most bytes that a reply takes in a transaction, besides its JSON and its key. */
const REPLY_FIXED_BYTES = 256;
/** The only field of a value that has more than a plain reply. All libraries write it alike. */
const ENVELOPE = "$tidings";

export type Replies = Pick<Effects, "reply" | "reply_later" | "ticket_replies">;

/** Throws a `DataError` for replies that a node might refuse, which it would do after the commit. */
export function checkReplies({ reply, ticket_replies = [] }: Replies, key = ""): void {
  let nAllBytes = 0;
  for (const json of [reply ?? null, ...ticket_replies.map((it) => it.reply)]) {
    const nBytes = utf8Length(stringify(json));
    checkSize("the reply", nBytes, REPLY_BYTES_MAX);
    nAllBytes += nBytes + REPLY_FIXED_BYTES + utf8Length(key);
  }
  checkSize("the replies", nAllBytes, EVENTS_BYTES_MAX);
}

/** The JSON for the column, if there is anything to keep. A reply that might be taken for an envelope gets one too. */
export function toColumn({ reply, reply_later, ticket_replies }: Replies): string | undefined {
  const plain = reply === undefined ? undefined : stringify(reply);
  if (!reply_later && !ticket_replies && !plain?.includes(ENVELOPE)) return plain;
  return stringify({ [ENVELOPE]: { reply, reply_later, ticket_replies } });
}

export function fromColumn(column: string | null | undefined): Replies {
  if (!column) return {};
  const value = parse(column) as Json;
  const replies = isRecord(value) && Object.keys(value).length === 1 && value[ENVELOPE];
  return isRecord(replies) ? (replies as Replies) : { reply: value };
}
