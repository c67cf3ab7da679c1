// Event types: a topic, a name, a key and a schema.

import { randomUUID, toBase64 } from "#platform";
import { DataError, PlanError } from "./errors.js";
import { encodeInput } from "./input.js";
import { type Json, isRecord, toJson } from "./json.js";
import { KEY_FIELDS_MAX, type KeyPart, isKeyPart, joinKey } from "./key.js";
import type { NewEvent } from "./protocol.js";
import { type Input, type Output, type Schema, decode } from "./schema.js";

const HEX_DIGITS = "0123456789abcdef";
const BYTES_TAG = /^\[object (Uint8Array|ArrayBuffer|SharedArrayBuffer)]$/;

type Several<T> = readonly [T, T, ...T[]];
type KeyValue = KeyPart | Several<KeyPart>;

/** The fields that can be a key. A coerced field has the input type `unknown`, so the output counts too. */
type KeyField<Data extends Schema> = keyof Input<Data> &
  (FieldsOf<Input<Data>> | FieldsOf<Output<Data>>);
type FieldsOf<T> = { [Name in keyof T & string]: T[Name] extends KeyPart ? Name : never }[keyof T &
  string];

/** The argument of {@link event}. */
export interface EventOptions<
  Data extends Schema,
  Reply extends Schema | undefined,
  Name extends string = string,
> {
  /** The topic, such as `orders`. It is created when it is first used. */
  topic: string;
  /** The name with its version, such as `order.placed.v1`. */
  type: Name;
  /**
   * The schema of the payload. A tombstone, which deletes its key in Kafka, is skipped unless the schema is nullable.
   * In that case, the handler receives `null`.
   */
  data: Data;
  /**
   * A payload field, a list of fields, or a function of the payload. Events with the same key are handled in order and
   * share a state. With `null`, events are handled in any order. Multiple fields are joined with `joinKey`.
   */
  key: NoInfer<
    KeyField<Data> | Several<KeyField<Data>> | ((data: Output<Data>) => KeyValue) | null
  >;
  /** The schema of the value that a handler returns to `ask`. */
  reply?: Reply;
  /** The JSON Schema to register, or `false` for none. Default: derived from `data`, if its library supports that. */
  jsonSchema?: object | false;
}

/** An event type, which publishers and services share. Created by {@link event}. */
export interface EventType<
  Data extends Schema = Schema,
  Reply extends Schema | undefined = Schema | undefined,
  Name extends string = string,
> {
  readonly topic: string;
  readonly type: Name;
  readonly data: Data;
  readonly key: string | readonly string[] | ((data: never) => KeyValue) | null;
  readonly reply: Reply;
  readonly jsonSchema?: object | false;
  /** The same type in another topic. For a handler, that may be a pattern such as `orders.*`. */
  in(topic: string): EventType<Data, Reply, Name>;
  /** The same type for a handler that only observes another service's requests, and so does not reply. */
  withoutReply(): EventType<Data, undefined, Name>;
}

/** An event type that declares a reply. */
export type RequestType<Data extends Schema = Schema> = EventType<Data, Schema>;

/** The values that a handler replies with. A coerced schema has the input type `unknown`, so its output counts. */
export type ReplyValue<Reply extends Schema> =
  unknown extends Input<Reply> ? Output<Reply> : Input<Reply>;

/** The reply type of a request: `Ticket<ReplyOf<typeof Checkout>>`. */
export type ReplyOf<R extends RequestType> = ReplyValue<R["reply"]>;

/** The payload that an event type's handlers receive: `DataOf<typeof OrderPlaced>`. */
export type DataOf<E extends EventType> = Output<E["data"]>;

/** The optional parts of a new event. */
export interface EventFields {
  /**
   * Your own event ID, of 1 to 255 visible ASCII characters. A retry with it is deduplicated for ten minutes, and
   * publishing it with another type or key throws `IdInUse`.
   */
  id?: string | undefined;
  /** At most 16 KiB. */
  headers?: Readonly<Record<string, string>> | undefined;
}

/** An event without an {@link EventType}. */
export interface RawEvent extends EventFields {
  type: string;
  key?: string | undefined;
  /**
   * A `Buffer`, another `Uint8Array` or an `ArrayBuffer` is stored as is; set the `content-type` header to its format.
   * Any other value is written as JSON.
   */
  data: unknown;
}

/**
 * Declares an event type.
 *
 * ```ts
 * const SignedUp = event({
 *   topic: "users",
 *   type: "user.signed_up.v1",
 *   key: "userId",
 *   data: z.object({ userId: z.string(), email: z.email() }),
 * });
 * ```
 */
export function event<
  Data extends Schema,
  Reply extends Schema | undefined = undefined,
  Name extends string = string,
>(options: EventOptions<Data, Reply, Name>): EventType<Data, NoInfer<Reply>, NoInfer<Name>> {
  if (!options.data?.["~standard"]) {
    throw new PlanError(
      `the data of ${options.type} needs a Standard Schema, such as z.object({})`,
    );
  }
  if (Array.isArray(options.key) && options.key.length > KEY_FIELDS_MAX)
    throw new PlanError(`the key of ${options.type} can have at most ${KEY_FIELDS_MAX} fields`);
  const inTopic = (topic: string) => event({ ...options, topic });
  const withoutReply = () => event<Data, undefined, Name>({ ...options, reply: undefined });
  return Object.freeze({ ...options, in: inTopic, withoutReply }) as EventType<Data, Reply, Name>;
}

export function encodeEvent(
  eventType: EventType,
  input: unknown,
  { id, headers }: EventFields,
): NewEvent {
  const { topic, type } = eventType;
  const data = encodeInput(eventType.data, input, "data");
  return {
    topic,
    type,
    data,
    key: keyOf(eventType, data),
    id,
    headers: headers && Object.entries(headers),
  };
}

export function encodeRaw(topic: string, { type, key, id, headers, data }: RawEvent): NewEvent {
  const event = { topic, type, key, id, headers: headers && Object.entries(headers) };
  // Unlike `instanceof`, the tag also holds for a value from another context, as under Jest.
  const isBytes = BYTES_TAG.test(Object.prototype.toString.call(data));
  return isBytes
    ? { ...event, data_base64: toBase64(new Uint8Array(data as ArrayBuffer)) }
    : { ...event, data: toJson(data, "data") };
}

export function keyOf({ key, data: schema, type }: EventType, data: Json): string | undefined {
  if (!key) return undefined;
  const field = (name: string) => isRecord(data) && data[name];
  let value;
  if (typeof key === "function") value = key(decode(schema, data, "data") as never);
  else value = typeof key === "string" ? field(key) : key.map(field);
  if (isKeyPart(value)) return String(value);
  if (Array.isArray(value) && value.every(isKeyPart)) return joinKey(value);
  throw new DataError(`the key of ${type} must be a string or an integer, or a list of these`);
}

/** A UUIDv7, whose time lets `tidings event show ID` find an event of any age. */
export function newEventId(): string {
  const now = Date.now();
  return `${hex(Math.floor(now / 2 ** 16), 8)}-${hex(now % 2 ** 16, 4)}-7${randomUUID().slice(15)}`;
}

/** For an id, `toString(16)` costs more than all the rest. */
function hex(value: number, nDigits: number): string {
  let text = "";
  for (let digit = nDigits - 1; digit >= 0; digit--)
    text += HEX_DIGITS[(value >>> (4 * digit)) & 15];
  return text;
}
