// The answers to an ask, as their handler reads them. The first page usually comes with the event.

import { Unstorable, describe } from "./errors.js";
import type { RequestType } from "./event.js";
import type { Json } from "./json.js";
import { type AnswerItem, type AnswersPage, type EndedAsk, route } from "./protocol.js";
import type { CallReader } from "./reader.js";
import { type Output, type Schema, decode } from "./schema.js";

/** A request's outcome. Only `replied` has a `reply`. */
export type AnswerOutcome<Reply> =
  | { readonly outcome: "replied"; readonly reply: Reply; readonly error?: undefined }
  | {
      /** The service gave up on the request, its workflow run failed, or its reply does not match the schema. */
      readonly outcome: "dead_letter" | "failed" | "undecodable";
      readonly reply?: undefined;
      readonly error: string;
    }
  | {
      /**
       * After `timeout`, the request may still be handled, and its answer then arrives late. `expired` means that
       * nobody answered its ticket in time, `unavailable` that the answer is unknown, and `cancelled` that the request
       * was cancelled.
       */
      readonly outcome: "timeout" | "no_reply" | "expired" | "unavailable" | "cancelled";
      readonly reply?: undefined;
      readonly error?: undefined;
    };

/** One request of an ask, with its outcome. With several types, `answer.type === BookHotel.type` narrows it. */
export type Answer<R extends RequestType> = R extends RequestType
  ? {
      readonly type: R["type"];
      /** The request's zero-based index in its ask. */
      readonly index: number;
      /** The service that was asked. */
      readonly service: string;
      readonly key: string;
      readonly request: Output<R["data"]>;
    } & AnswerOutcome<Output<R["reply"]>>
  : never;

/**
 * The answers to one ask, in request order: `Answers<typeof BookFlight | typeof BookHotel>`. The lists omit any request
 * whose key was erased. If a read fails, so does the call, even if it catches the error.
 */
export interface Answers<R extends RequestType> {
  /**
   * Whether these answers arrived after the timeout, so an earlier call saw them as `timeout`. Each late answer is
   * delivered once, in arrival order, so the handler can undo its effect.
   */
  readonly isLate: boolean;
  /** The number of answers. */
  readonly size: number;
  all(): Promise<Answer<R>[]>;
  /** The answers to the requests of one type. */
  of<One extends R>(type: One): Promise<Answer<One>[]>;
  /** Reads a large ask in pages of at most 1,000 answers, without keeping them in memory. */
  pages(): AsyncGenerator<Answer<R>[], void>;
  /** Whether every request got a reply in time. False for late or erased answers. */
  haveAllReplied(): Promise<boolean>;
  /**
   * Returns the value passed to `withContext`. If there is none, the schema receives `undefined`.
   *
   * @throws {Fatal} if it does not match the schema.
   */
  context<S extends Schema>(schema: S): Promise<Output<S>>;
}

type AnyAnswer = Answer<RequestType>;

/** The outcomes that this version knows. A newer node may send others. */
const OUTCOMES = new Set([
  "replied",
  "no_reply",
  "dead_letter",
  "failed",
  "timeout",
  "expired",
  "unavailable",
  "cancelled",
]);

export class PagedAnswers implements Answers<RequestType> {
  readonly #ended: EndedAsk;
  readonly #types: ReadonlyMap<string, RequestType>;
  readonly #reader: CallReader;
  #first: AnswersPage | undefined;
  #all: Promise<AnyAnswer[]> | undefined;

  constructor(
    ended: EndedAsk,
    first: AnswersPage | undefined,
    types: ReadonlyMap<string, RequestType>,
    reader: CallReader,
  ) {
    this.#ended = ended;
    this.#first = first;
    this.#types = types;
    this.#reader = reader;
  }

  get isLate(): boolean {
    return Boolean(this.#ended.late);
  }

  get size(): number {
    const { late, requests } = this.#ended;
    return late ? late.end - late.start : requests;
  }

  all(): Promise<AnyAnswer[]> {
    return (this.#all ??= this.#readAll());
  }

  async of<One extends RequestType>({ type }: One): Promise<Answer<One>[]> {
    return (await this.all()).filter((answer) => answer.type === type) as Answer<One>[];
  }

  async *pages(): AsyncGenerator<AnyAnswer[], void> {
    let page = (this.#first ??= await this.#read(0));
    for (;;) {
      yield this.#decodePage(page);
      if (typeof page.next !== "number") return;
      page = await this.#read(page.next);
    }
  }

  async haveAllReplied(): Promise<boolean> {
    if (this.isLate) return false;
    let nReplied = 0;
    for await (const page of this.#all ? [this.#all] : this.pages())
      nReplied += page.filter(({ outcome }) => outcome === "replied").length;
    return nReplied === this.size;
  }

  async context<S extends Schema>(schema: S): Promise<Output<S>> {
    const { context } = (this.#first ??= await this.#read(0));
    try {
      return decode(schema, context as Json, "context");
    } catch (cause) {
      throw new Unstorable("cannot decode the context of the ask", { cause });
    }
  }

  /** It does not use `pages`, because a generator costs several promises for the only page of a small ask. */
  async #readAll(): Promise<AnyAnswer[]> {
    let page = (this.#first ??= await this.#read(0));
    const answers = this.#decodePage(page);
    while (typeof page.next === "number") {
      page = await this.#read(page.next);
      answers.push(...this.#decodePage(page));
    }
    return answers;
  }

  #read(from: number): Promise<AnswersPage> {
    const { ask, late } = this.#ended;
    const path =
      route`/v1/services/${this.#reader.service}/asks/${String(ask)}/answers?from=${from}` +
      (late ? route`&late_from=${late.start}&late_to=${late.end}` : "");
    return this.#reader.read({ method: "GET", path });
  }

  #decodePage({ items }: AnswersPage): AnyAnswer[] {
    return items.filter((item) => item.outcome !== "erased").map((item) => this.#decodeItem(item));
  }

  #decodeItem({
    index,
    service,
    type = "",
    key = "",
    data = null,
    outcome: stored,
    reply,
    error,
  }: AnswerItem): AnyAnswer {
    const known = this.#types.get(type);
    // Another version of the service may have asked. The retry goes to another process.
    if (!known) throw this.#reader.fail("retry", `this handler does not accept answers to ${type}`);
    const request = this.#decodeRequest(known, data);
    let outcome: string = OUTCOMES.has(stored) ? stored : "unavailable";
    let decoded;
    if (outcome === "replied") {
      try {
        decoded = decode(known.reply, reply ?? null, "reply");
      } catch (cause) {
        outcome = "undecodable";
        error = describe(cause);
      }
    }
    return { type, index, service, key, request, outcome, reply: decoded, error } as AnyAnswer;
  }

  #decodeRequest({ type, data }: RequestType, json: Json): unknown {
    try {
      return decode(data, json, "request");
    } catch (cause) {
      throw this.#reader.fail("unstorable", `cannot decode the request ${type} of the ask`, cause);
    }
  }
}
