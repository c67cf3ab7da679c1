// The public API of the package `tidings`.

/// <reference types="node" preserve="true" />

export type { Answer, AnswerOutcome, Answers } from "./answers.js";
export type { Ask } from "./ask.js";
export type { KeyMap } from "./call-maps.js";
export { Client } from "./client.js";
export type {
  CallOptions,
  Cancelled,
  CancelOptions,
  Published,
  PublishOptions,
  Scheduled,
  ScheduleTime,
  StatesOptions,
  StoredRequest,
  WithinOptions,
} from "./client.js";
export type { ChangeRange, CommittedHistory } from "./committed-history.js";
export type { CommittedMap, Snapshot } from "./committed-map.js";
export type {
  BatchCx,
  Cx,
  DbCx,
  EmitOptions,
  GivenUp,
  HookCx,
  Item,
  Metadata,
  ReactionCx,
  ServiceCx,
  StateCx,
  Tick,
  Timer,
} from "./cx.js";
export type { FailedEvent } from "./delivery.js";
export type { MapReader } from "./entries.js";
export {
  AskedByHandler,
  AskError,
  AskFailed,
  DataError,
  Fatal,
  IdInUse,
  PlanError,
  RequestError,
  RetryIn,
  RunError,
  Skip,
  StepCancelled,
  StepFailed,
  TransactionError,
  Unavailable,
} from "./errors.js";
export type { RunStatus } from "./errors.js";
export { event } from "./event.js";
export type {
  DataOf,
  EventFields,
  EventOptions,
  EventType,
  RawEvent,
  ReplyOf,
  RequestType,
} from "./event.js";
export { history } from "./history.js";
export type { Change, HistoryOptions, HistoryType } from "./history.js";
export { run, start } from "./instance.js";
export type { Instance, InstanceOptions } from "./instance.js";
export type { Json } from "./json.js";
export { joinKey, splitKey } from "./key.js";
export type { Key, KeyPart } from "./key.js";
export type { KeyBy } from "./key-by.js";
export type { Log, Logger } from "./log.js";
export { map } from "./map.js";
export type { MapOptions, MapType, Range } from "./map.js";
export type {
  Limit,
  Policy,
  Priority,
  Retry,
  ServiceOptions,
  StatelessOptions,
  TaskOptions,
} from "./options.js";
export { postgres } from "./postgres.js";
export type { Adapter, Loan, Postgres, Queryable, Session } from "./postgres.js";
export type { Input, Output, Schema } from "./schema.js";
export { service } from "./service.js";
export type { AnyService, CronOptions, HandlerOptions, Service } from "./service.js";
export type { ClientOptions } from "./settings.js";
export type { StateOptions } from "./state.js";
export type { AsJson, HasSteps, StepOptions } from "./step-types.js";
export { isTicket } from "./ticket.js";
export type { ServiceRef, HasTicket, Ticket, TicketOptions } from "./ticket.js";
export type { Duration } from "./time.js";
export { toSse } from "./update.js";
export type { ChangeUpdate, ResetUpdate, StateUpdate, Update } from "./update.js";
export type { WatchOptions } from "./watcher.js";
export type { ResultOf, RunHandle } from "./workflow/handle.js";
export type {
  AskHandle,
  AskOptions,
  OnceCx,
  ReceiveOptions,
  Selected,
  Signal,
  Workflow,
  WorkflowOptions,
} from "./workflow/types.js";
