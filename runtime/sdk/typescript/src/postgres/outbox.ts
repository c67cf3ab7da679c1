// Writes events into the outbox. They are checked first, since the relay cannot tell the caller.

import { utf8Length } from "#platform";
import { DataError, TransactionError, describe } from "../errors.js";
import { stringify } from "../json.js";
import type { NewEvent } from "../protocol.js";
import type { Queryable } from "./adapter.js";
import * as drizzle from "./adapters/drizzle.js";
import * as kysely from "./adapters/kysely.js";
import * as postgresJs from "./adapters/postgres-js.js";
import * as prisma from "./adapters/prisma.js";
import * as sqlstate from "./sqlstate.js";

/** JSON travels as text, because each driver converts a parameter of the type json in its own way. */
const INSERT = `
  insert into tidings.outbox (id, topic, type, key, data, binary_data, headers, deliver_at)
  select id, topic, type, key, data::json, decode(data_base64, 'base64'), headers::json, deliver_at
  from json_to_recordset($1::text::json) as event (
    id text, topic text, type text, key text, data text, data_base64 text, headers text,
    deliver_at timestamptz)`;
/** Two statements see the same id only in one transaction, which the caller has not ended in between. */
const TRANSACTION_ID = "pg_current_xact_id()::text";
const INSERT_WITHIN = `${INSERT} where ${TRANSACTION_ID} = $2 returning 'inserted'::text`;
const UNKNOWN =
  "`within` takes a pg, postgres.js, Drizzle, Kysely or Prisma transaction, or a Queryable for another driver";
const NO_TRANSACTION =
  "`within` is not in an open transaction: it is a pool or a connection outside of one, or its transaction has ended";
/** How postgres.js, Prisma and Kysely refuse a statement after the end of their transaction. */
const ENDED_CODE = /^(UNSAFE_TRANSACTION|TRANSACTION_ROLLED_BACK|P2028)$/;
const ENDED_MESSAGE = /^Transaction is already /;

export const EVENTS_BYTES_MAX = 1024 * 1024;
export const HEADERS_BYTES_MAX = 16 * 1024;
export const KEY_BYTES_MAX = 1024;
export const NAME_BYTES_MAX = 128;
const EVENT_FIXED_BYTES = 28;
const HEADER_FIXED_BYTES = 4;

export interface Row extends Omit<NewEvent, "data" | "headers"> {
  data: string | undefined;
  headers: string | undefined;
}

/** Writes rows in a transaction of the caller. */
export async function write(within: unknown, rows: Row[]): Promise<void> {
  const transaction = queryableOf(drizzle.clientOf(within) ?? within);
  try {
    const [first] = await textRows(transaction, `select ${TRANSACTION_ID}`, []);
    const inserted = await textRows(transaction, INSERT_WITHIN, [JSON.stringify(rows), first![0]!]);
    if (inserted.length === 0) throw new TransactionError(NO_TRANSACTION);
  } catch (cause) {
    if (ENDED_CODE.test(Object(cause).code) || ENDED_MESSAGE.test(describe(cause)))
      throw new TransactionError("the transaction in `within` has ended", { cause });
    if (sqlstate.has(prisma, cause, sqlstate.NOT_SET_UP))
      throw new TransactionError(sqlstate.explain(prisma, cause), { cause });
    throw cause;
  }
}

function queryableOf(within: unknown): Queryable {
  if (prisma.isHandle(within)) return prisma.queryable(within);
  if (kysely.isHandle(within)) return kysely.queryable(within);
  if (postgresJs.isSql(within)) return postgresJs.queryable(within);
  if (typeof Object(within).query === "function") return within as Queryable;
  throw new TransactionError(UNKNOWN);
}

export async function textRows(
  transaction: Queryable,
  sql: string,
  values: string[],
): Promise<(string | null)[][]> {
  const { rows } = await transaction.query(sql, values);
  return Array.from(rows, columnsOf);
}

/** Reads the columns by their positions, because a driver may rename them. */
export function columnsOf(row: unknown): (string | null)[] {
  return Object.values(row as Record<string, string | null>);
}

/** The rows for {@link INSERT}. Throws a `DataError` for events that a node would refuse. */
export function toRows(events: readonly NewEvent[]): Row[] {
  let nBytes = 0;
  const rows = events.map((event) => {
    const data = event.data === undefined ? undefined : stringify(event.data);
    nBytes += checkEnvelope(event) + utf8Length(data ?? "");
    nBytes += Math.floor(((event.data_base64 ?? "").replace(/=+$/, "").length * 3) / 4);
    const headers = event.headers && JSON.stringify(Object.fromEntries(event.headers));
    return { ...event, data, headers };
  });
  checkSize("the events", nBytes, EVENTS_BYTES_MAX);
  return rows;
}

export function checkSize(subject: string, nBytes: number, nBytesMax: number): void {
  if (nBytes > nBytesMax)
    throw new DataError(`${nBytes} bytes of ${subject} exceed ${nBytesMax} bytes`);
}

export function checkName(kind: "topic" | "service", name: string): void {
  if (!/^[a-z0-9_-]+(\.[a-z0-9_-]+)*$/.test(name))
    throw new DataError(`the ${kind} "${name}" may contain only a-z, 0-9, _, - and single dots`);
  checkSize(`the ${kind}`, name.length, NAME_BYTES_MAX);
}

/** Returns the size of the event in the log, without its data. */
function checkEnvelope({ topic, type, id, key = "", headers = [] }: NewEvent): number {
  checkName("topic", topic);
  for (const [name, word] of Object.entries({ id, type })) {
    if (word !== undefined && !/^[!-~]{1,255}$/.test(word))
      throw new DataError(`the ${name} "${word}" must be 1 to 255 visible ASCII characters`);
  }
  if (/[\x00-\x1f\x7f]/.test(key))
    throw new DataError(`the key ${JSON.stringify(key)} contains a control character`);
  const texts = headers.flat();
  if (!texts.every((text) => typeof text === "string" && text.isWellFormed()))
    throw new DataError("each header must be a well-formed string");
  const nHeaderBytes = headers.length * HEADER_FIXED_BYTES + utf8Length(texts.join(""));
  checkSize("the key", utf8Length(key), KEY_BYTES_MAX);
  checkSize("the headers", nHeaderBytes, HEADERS_BYTES_MAX);
  return EVENT_FIXED_BYTES + utf8Length((id ?? "") + type + key) + nHeaderBytes;
}
