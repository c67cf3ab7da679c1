// The library's view of the generated wire types: it names them, and narrows them to what it sends and expects.

import { stringify } from "./json.js";
import type * as Wire from "./wire.js";

export type {
  AppendRequest as Append,
  Cancelled as CancelResponse,
  Change as StoredChange,
  ChangePage,
  KeyState,
  KeyStatePage as KeyPage,
  Lease as Grant,
  LeaseRequest,
  CancelNotice as Notice,
  NodeFrameHead as FrameHead,
  NodesNotice,
  PastState,
  Progress,
  ReportResult as ReportResponse,
  RunResult as RunResponse,
  RunningEvent,
  StepState,
  StoredTime,
  Update as RawUpdate,
  UpdatePage,
  EventPlace as Place,
  EmittedEvent as NewEvent,
  Event as StoredEvent,
  LeasedState as StoredState,
  StepInput as NewStep,
  AnswerPage as AnswersPage,
  Answer as AnswerItem,
  HandlerRequest as HandlerRules,
  Activation,
  ActivationPage,
  OpenWait,
  OperationKind as Operation,
  JournalRecord as RunRecord,
  RecordInput as NewRecord,
  Signal as RunSignal,
  SignalReplyRequest as SignalReply,
  Turn,
  WaitInput as NewWait,
} from "./wire.js";

/** A type in which some optional fields are always present. */
type With<T, Field extends keyof T> = Omit<T, Field> & {
  [Name in Field]-?: Exclude<T[Name], undefined>;
};

export const TIMER_TYPE = "tidings.timer.v1";
/** With the type of the first request of an ask, it is the type of the event with the answers. */
export const ANSWERS_PREFIX = "tidings.answers.";
/** Before an event's type, it names that event's copy for `keyBy`. Before a service's name, it names the copies' topic. */
export const KEYED_PREFIX = "tidings.keyed.";
/** The most entries, changes or keys in one page. */
export const PAGE_ITEMS_MAX = 1_000;

/** Whether a name belongs to the node, so that handlers cannot use it for a map or a timer. */
export function isReserved(name: string): boolean {
  return name.startsWith("tidings.");
}

export interface LeasedEvent extends Wire.LeasedEvent {
  /** The library adds this: the text of `data`, as the node has sent it. */
  dataText?: () => string;
}

export type TimerData = { name: string; due_ms: number };
export type TickData = { name: string; due: string; due_ms: number };

/** The data of an event with answers. */
export type EndedAsk = {
  ask: number | bigint;
  requests: number;
  late?: { start: number; end: number };
};

export type StoredEntry = With<Wire.Entry, "value">;
export type EntryPage = Omit<Wire.EntryPage, "entries"> & { entries: StoredEntry[] };

export type EntrySelection =
  | { names: string[] }
  | With<Pick<Wire.EntriesRequest, "from" | "to" | "reverse" | "limit">, "limit">;

/** A record from the node, or the library's own copy, which may lack the counters. */
export type StoredStep = Omit<Wire.Step, StepCounter> & Pick<Wire.StepInput, StepCounter>;
export type OpenedSteps = Omit<Wire.OpenSteps, "steps"> & { steps: StoredStep[] };

type StepCounter = "calls" | "failures" | "outcome_unknown";
/** What a step's record remembers about all its calls. */
export type StepHistory = With<Pick<Wire.Step, StepCounter | "failing_since_ms">, StepCounter>;

/** What a running handler is doing. */
export type Activity = Omit<Wire.RunningEvent, "token" | "for_ms">;

export type NewAsk = With<Wire.AskRequest, "type" | "n_emitted_before" | "requests">;
export type MapChange = With<Wire.MapChangeRequest, "clear" | "version" | "set" | "remove">;
export type ReplyLater = With<Wire.ReplyLaterRequest, "services">;

/** Each kind of publish reads only the fields that its response has. */
export type PublishResponse = With<
  Wire.Published,
  "offset" | "first_offset" | "deliver_at" | "outcome"
>;

/** An outcome before it is encoded. `null` cancels a timer or the expiry. */
export interface Outcome extends Omit<
  Wire.Outcome,
  "token" | "outcome" | "timers" | "expire_in_ms" | "asks"
> {
  outcome: Exclude<Wire.OutcomeKind, "checkpoint">;
  timers?: Record<string, number | null>;
  expire_in_ms?: number | null;
  asks?: NewAsk[];
  /** The text of `state`, which the check of its size has written already. */
  stateText?: string | undefined;
}

/** The changes that are committed together with an ack. */
export type Effects = Omit<Outcome, "outcome">;

/** Returns an outcome's JSON. A node treats `null` as absent, so null values and cancellations use their own fields. */
export function encodeOutcome(
  token: string,
  outcome: Outcome,
  duration_us: number | undefined,
): string {
  const fields: Outcome & Pick<Wire.Outcome, "token"> = { token, duration_us, ...outcome };
  if (outcome.state === null) fields.state_is_null = true;
  if (outcome.reply === null) fields.reply_is_null = true;
  if (outcome.expire_in_ms === null) fields.cancel_expiry = true;
  if (outcome.timers) {
    const timers = Object.entries(outcome.timers);
    fields.timers = Object.fromEntries(timers.filter(([, delay]) => delay !== null));
    fields.cancel_timers = timers.filter(([, delay]) => delay === null).map(([name]) => name);
  }
  if (outcome.asks) {
    fields.asks = outcome.asks.map((ask) =>
      ask.context === null ? { ...ask, context_is_null: true } : ask,
    );
  }
  if (outcome.stateText === undefined) return stringify(fields);
  fields.state = fields.stateText = undefined;
  return `${stringify(fields).slice(0, -1)},"state":${outcome.stateText}}`;
}

export function entriesRequest(service: string, query: Wire.EntriesRequest) {
  const path = route`/v1/services/${service}/state/entries`;
  return { method: "POST", path, body: stringify(query) } as const;
}

/** Builds a query from the parameters that are set. */
export function queryOf(parameters: Record<string, string | number | boolean | undefined>): string {
  const pairs = Object.entries(parameters).filter(([, value]) => value !== undefined);
  return `?${pairs.map(([name, value]) => route`${name}=${String(value)}`).join("&")}`;
}

/** Builds the path of a route, and escapes each value in it. */
export function route(parts: TemplateStringsArray, ...values: (string | number)[]): string {
  let path = parts[0]!;
  for (let index = 0; index < values.length; index++)
    path += encodeURIComponent(values[index]!) + parts[index + 1];
  return path;
}
