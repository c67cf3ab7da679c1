// Answers and tickets with which a unit test calls one handler, without a node.

import { randomBytes } from "node:crypto";
import { type Answers, PagedAnswers } from "../answers.js";
import { type ReplyOf, type RequestType, encodeEvent } from "../event.js";
import { encodeInput } from "../input.js";
import { toJson } from "../json.js";
import type { AnswerItem, AnswersPage, EndedAsk } from "../protocol.js";
import { CallReader, type ReadHost } from "../reader.js";
import type { Input } from "../schema.js";
import { NAME_BYTES, type Ticket, textOfTicket } from "../ticket.js";

/** A request with its reply, or with another outcome. With several types, `type` identifies the request's type. */
export type TestAnswer<R extends RequestType> = R extends RequestType
  ? { type?: R; service?: string; request: Input<R["data"]> } & (
      | { reply: ReplyOf<R>; outcome?: "replied" }
      | { outcome: "dead_letter" | "failed"; error?: string }
      | { outcome: "timeout" | "no_reply" | "expired" | "unavailable" | "cancelled" | "erased" }
    )
  : never;

export interface TestAnswersOptions {
  /** The value passed to `withContext`. */
  context?: unknown;
  isLate?: boolean;
}

/** A unit test has all its data in memory. */
export const NO_STORE: ReadHost = {
  service: "test",
  read: () => Promise.reject(new Error("a test context has no store")),
};

/**
 * Creates answers for calling an answer handler directly.
 *
 * ```ts
 * const answers = testAnswers(Reserve, [
 *   { request: { sku: "tea", units: 1 }, reply: true },
 *   { request: { sku: "cup", units: 2 }, outcome: "timeout" },
 * ]);
 * await reserved(answers, cx);
 * ```
 */
export function testAnswers<R extends RequestType>(
  types: R | readonly R[],
  answers: readonly NoInfer<TestAnswer<R>>[],
  { context, isLate = false }: TestAnswersOptions = {},
): Answers<R> {
  const all = [types].flat() as RequestType[];
  const items = answers.map((answer, index) => itemOf(all, answer, index));
  const page: AnswersPage = { items, next: null };
  if (context !== undefined) page.context = toJson(context, "context");
  const ended: EndedAsk = { ask: 1, requests: items.length };
  if (isLate) ended.late = { start: 0, end: items.length };
  const reader = new CallReader(NO_STORE, { signal: new AbortController().signal, timeoutMs: 0 });
  const byName = new Map(all.map((type) => [type.type, type]));
  return new PagedAnswers(ended, page, byName, reader) as unknown as Answers<R>;
}

/** Creates a ticket for a handler's data or state. Without a `deadline`, it never expires. */
export function testTicket<Reply>({ deadline }: { deadline?: Date } = {}): Ticket<Reply> {
  const name = textOfTicket(randomBytes(NAME_BYTES));
  return (deadline ? `${name}.${deadline.getTime()}` : name) as Ticket<Reply>;
}

function itemOf(types: RequestType[], answer: TestAnswer<RequestType>, index: number): AnswerItem {
  const { service = "test", request, outcome = "replied" } = answer;
  const type = answer.type ?? (types.length === 1 ? types[0] : undefined);
  if (!type) {
    throw new TypeError(
      `the answer ${index} needs a type, because the ask has several; write { type: BookHotel, request, reply }`,
    );
  }
  const { key = "", data = null } = encodeEvent(type, request, {});
  const item: AnswerItem = { index, service, type: type.type, key, data, outcome };
  if ("reply" in answer) item.reply = encodeInput(type.reply, answer.reply, "reply");
  if (answer.outcome === "dead_letter" || answer.outcome === "failed")
    item.error = answer.error ?? "the handler has failed";
  return item;
}
