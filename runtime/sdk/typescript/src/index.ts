// The public API of the package `tidings`.

/// <reference types="node" preserve="true" />

export { Client } from "./client.js";
export type {
  CallOptions,
  Published,
  PublishOptions,
  Scheduled,
  StoredRequest,
  WithinOptions,
} from "./client.js";
export type {
  Cx,
  DbCx,
  EmitOptions,
  GivenUp,
  HookCx,
  Item,
  Metadata,
  ServiceCx,
  StateCx,
  Tick,
  Timer,
} from "./cx.js";
export {
  AskedByHandler,
  AskError,
  DataError,
  Fatal,
  PlanError,
  RequestError,
  RetryIn,
  Skip,
  TransactionError,
  Unavailable,
} from "./errors.js";
export { event } from "./event.js";
export type { DataOf, EventFields, EventOptions, EventType, RawEvent } from "./event.js";
export { run, start } from "./instance.js";
export type { Instance, InstanceOptions } from "./instance.js";
export type { Json } from "./json.js";
export type { Log, Logger } from "./log.js";
export type {
  Limit,
  Policy,
  Retry,
  ServiceOptions,
  StatelessOptions,
  TaskOptions,
} from "./options.js";
export { postgres } from "./postgres.js";
export type { PgClient, Postgres } from "./postgres.js";
export type { Input, Output, Schema } from "./schema.js";
export { service } from "./service.js";
export type { AnyService, CronOptions, HandlerOptions, Service } from "./service.js";
export type { ClientOptions } from "./settings.js";
export type { StateOptions } from "./state.js";
export type { Duration } from "./time.js";
