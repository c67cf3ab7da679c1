// Runs a handler call in a transaction, and acknowledges its events only after the commit.

import { Call, type CallHost, RELEASE, type Work, failed, outcomeOf } from "../call.js";
import { Unavailable, describe } from "../errors.js";
import type { Handler } from "../plan.js";
import type { Postgres } from "../postgres.js";
import type { Activity, LeasedEvent, Outcome } from "../protocol.js";
import type { Registry } from "../registry.js";
import type { StepLog } from "../step-requests.js";
import { monotonicMs } from "../time.js";
import { type InboxEvent, type InboxKey, emitArgument, identity, inboxEvent } from "./emitted.js";
import { checkReplies, fromColumn, toColumn } from "./replies.js";
import * as sqlstate from "./sqlstate.js";
import { type InboxRow, Lost, Transaction } from "./transaction.js";

const CONFLICTS_MAX = 5;
/** After a restart of the server, each idle connection of the pool may fail once. */
const STALE_CONNECTIONS_MAX = 32;
/** The least time that the pool and the server get before the handler starts. */
const PATIENCE_MS_MIN = 1_000;
/** The timeouts of the server are this much longer than the timeout of the handler. */
const SERVER_MARGIN_MS = 1_000;

type Outcomes = Map<LeasedEvent, Outcome>;

export class InboxCall implements Work {
  readonly startedAt = monotonicMs();
  /** The end of the database's turn. */
  #patientUntil = this.startedAt;
  readonly #outcomes: Outcomes = new Map();
  /** The row of each event that was claimed. */
  readonly #rows = new Map<LeasedEvent, InboxKey>();
  #transaction: Transaction | undefined;
  /** Set from the start of the handler until its last statement has ended. */
  #call: Call | undefined;
  #hasStarted = false;
  #isAbandoned = false;

  constructor(
    private readonly host: CallHost & { readonly registry: Registry },
    readonly handler: Handler,
    readonly events: readonly LeasedEvent[],
    private readonly database: Postgres,
    private readonly run: StepLog & { holdUntil(deadline: number): void },
  ) {
    const seen = new Set<string>();
    for (const event of events) {
      // A second copy in a batch comes again after the first.
      const key = JSON.stringify(this.#inboxEvent(event));
      if (seen.has(key)) this.#outcomes.set(event, RELEASE);
      seen.add(key);
    }
  }

  get deadline(): number {
    return this.#call?.deadline ?? this.#patientUntil;
  }

  get activity(): Activity | undefined {
    return this.#call?.activity;
  }

  async start(): Promise<Outcome[]> {
    let [nConflicts, nStale] = [0, 0];
    while (!this.#isAbandoned && this.#openEvents().length > 0) {
      this.#beginTurn(undefined);
      try {
        this.#record(await this.#useConnection());
      } catch (error) {
        if (this.#isAbandoned) break;
        if (error instanceof Lost && !this.#hasStarted && ++nStale < STALE_CONNECTIONS_MAX)
          continue;
        if (this.#has(error, sqlstate.CONFLICT) && ++nConflicts < CONFLICTS_MAX) continue;
        this.#fail(this.#has(error, sqlstate.OUTAGE) ? new Unavailable(describe(error)) : error);
      }
    }
    return this.#result();
  }

  cancel(reason: DOMException): void {
    this.#abandon();
    this.#call?.cancel(reason);
  }

  timeOut(): Outcome[] {
    const silence = this.#transaction?.isConnected
      ? "PostgreSQL is not responding, or another transaction holds a lock"
      : "timed out waiting for a connection; PostgreSQL is down, or the pool is too small";
    this.#abandon();
    if (this.#call) this.#record(zip(this.#call.events, this.#call.timeOut()));
    else this.#fail(new Unavailable(silence));
    return this.#result();
  }

  /** The handler and the database take turns, and neither uses up the time of the other. */
  #beginTurn(call: Call | undefined): void {
    const patienceMs = Math.max(this.handler.timeoutMs / 2, PATIENCE_MS_MIN);
    this.#call = call;
    this.#hasStarted ||= call !== undefined;
    this.#patientUntil = monotonicMs() + patienceMs;
    this.run.holdUntil(this.deadline);
  }

  #abandon(): void {
    this.#isAbandoned = true;
    this.#transaction?.cut();
  }

  #inboxEvent(event: LeasedEvent): InboxEvent {
    return inboxEvent(this.host.service, event);
  }

  #record(outcomes: Outcomes): void {
    for (const [event, outcome] of outcomes) this.#outcomes.set(event, outcome);
  }

  #fail(error: unknown): void {
    for (const event of this.#openEvents())
      this.#outcomes.set(event, outcomeOf(this.host, event, error, false));
  }

  #result(): Outcome[] {
    return this.events.map((event) => this.#outcomes.get(event) ?? RELEASE);
  }

  /** The events that have no outcome, and follow no failed event of their key. */
  #openEvents(): LeasedEvent[] {
    const failedKeys = new Set<string | undefined>();
    return this.events.filter((event) => {
      const outcome = this.#outcomes.get(event)?.outcome;
      if (event.key && outcome && outcome !== "ack" && outcome !== "skip")
        failedKeys.add(event.key);
      return !outcome && !failedKeys.has(event.key);
    });
  }

  #has(error: unknown, ...kinds: RegExp[]): boolean {
    return sqlstate.has(this.database.adapter, error, ...kinds);
  }

  async #useConnection(): Promise<Outcomes> {
    const guard = () => this.#call?.forbidInStep("use the inbox transaction");
    const transaction = (this.#transaction = new Transaction(this.database.adapter, guard));
    try {
      const timeoutMs = this.handler.timeoutMs + SERVER_MARGIN_MS;
      return await transaction.run(timeoutMs, () => this.#transact(transaction));
    } finally {
      this.#transaction = undefined;
    }
  }

  /** If an event fails, nothing commits, and the other events of its batch stay open. */
  async #transact(transaction: Transaction): Promise<Outcomes> {
    await this.#claim(transaction);
    const events = this.#openEvents();
    if (events.length === 0 || this.#isAbandoned) return new Map();
    const outcomes = await this.#callHandler(events, transaction);
    const newEvents = [...outcomes.values()].flatMap(({ emit = [] }) => emit);
    const { emitted, replies } = this.#takeEffects(outcomes);
    const failures = [...outcomes].filter(([, { outcome }]) => outcome !== "ack");
    if (failures.length > 0 || this.#isAbandoned) return new Map(failures);
    await transaction.endHandler();
    this.#beginTurn(undefined);
    const reasons = await transaction.emit([...emitted.values()]);
    for (const [index, event] of [...emitted.keys()].entries()) {
      const reason = reasons[index];
      if (reason) failures.push([event, this.#rejected(event, reason)]);
    }
    if (failures.length > 0) return new Map(failures);
    await transaction.reply(replies);
    if (emitted.size > 0) await this.host.registry.waitBriefly();
    this.host.registry.check(newEvents);
    transaction.commitOnReturn();
    return outcomes;
  }

  /** Acknowledges the events that have been handled before, with what their handlers have said about requests. */
  async #claim(transaction: Transaction): Promise<void> {
    const events = this.#openEvents();
    const claims = await transaction.claim(events.map((event) => this.#inboxEvent(event)));
    const handled = new Map<LeasedEvent, InboxKey>();
    for (const [index, event] of events.entries()) {
      const { row, isNew } = claims[index]!;
      this.#rows.set(event, row);
      if (!isNew) {
        handled.set(event, row);
      } else if (event.given_up) {
        // The last attempt may have committed after all, and then there is nothing to undo.
        const own = { ...this.#inboxEvent(event), consumer_group: this.host.service };
        const ownRow = await transaction.find(own);
        if (ownRow) handled.set(event, ownRow);
      }
    }
    const rows = await transaction.read([...handled.values()]);
    for (const [event, key] of handled) {
      const { ticket_replies, ...own } = fromColumn(rows.get(identity(key)));
      const ack: Outcome = { outcome: "ack", ...(event.wants_reply && !event.given_up && own) };
      if (ticket_replies) ack.ticket_replies = ticket_replies;
      this.#outcomes.set(event, ack);
    }
  }

  async #callHandler(events: LeasedEvent[], { db }: Transaction): Promise<Outcomes> {
    let interruption: unknown;
    const takesError = (error: unknown) => {
      if (this.#has(error, sqlstate.CONFLICT, sqlstate.OUTAGE)) interruption = error;
      return interruption !== undefined;
    };
    const call = new Call(this.host, this.handler, events, this.run, { db, takesError });
    this.#beginTurn(call);
    const outcomes = await call.start(undefined);
    // A handler that blocks the event loop returns before its timeout is noticed.
    if (!this.#isAbandoned && monotonicMs() >= this.deadline) this.timeOut();
    if (interruption) throw interruption;
    return this.#isAbandoned ? new Map() : zip(events, outcomes);
  }

  /** Moves the emitted events out of the outcomes, and fails each event whose effects a node would refuse. */
  #takeEffects(outcomes: Outcomes): { emitted: Map<LeasedEvent, object>; replies: InboxRow[] } {
    const { host } = this;
    const emitted = new Map<LeasedEvent, object>();
    const replies: InboxRow[] = [];
    for (const [event, { emit = [], ...outcome }] of outcomes) {
      try {
        checkReplies(outcome, event.key);
        const row = this.#rows.get(event)!;
        if (emit.length > 0)
          emitted.set(event, emitArgument(emit, event, row, host.plan, host.now()));
        const reply = toColumn(outcome);
        if (reply !== undefined) replies.push({ ...row, reply });
        outcomes.set(event, outcome);
      } catch (error) {
        outcomes.set(event, this.#rejected(event, describe(error)));
      }
    }
    return { emitted, replies };
  }

  #rejected(event: LeasedEvent, reason: string): Outcome {
    const error = `a node would refuse the result of the handler: ${reason}`;
    return failed(this.host, event, "unstorable", error);
  }
}

function zip(events: readonly LeasedEvent[], outcomes: Outcome[]): Outcomes {
  return new Map(events.map((event, index) => [event, outcomes[index]!]));
}
