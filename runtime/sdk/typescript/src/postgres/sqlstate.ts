// Sorts the errors of PostgreSQL by their codes.

import { causes, describe } from "../errors.js";
import type { Adapter } from "./adapter.js";

/** A statement has failed earlier in the transaction. */
export const ABORTED = /^25P02/;
/** A serialization failure, and a deadlock. */
export const CONFLICT = /^(40001|40P01)/;
/** A broken connection, a full disk, too many connections, and a shutdown. */
export const OUTAGE = /^(080|53100|53300|57P)/;
/** A missing table, function, primary key, schema or privilege. */
export const NOT_SET_UP = /^(42P01|42883|42P10|3F000|42501)/;
/** The classes of invalid values and exceeded limits. */
export const BAD_VALUE = /^(22|54)/;
/** The cursor does not exist. */
export const NO_CURSOR = /^34000/;
/** PgBouncer has lost its server, or the transaction was idle for too long. Both close the connection. */
export const HUNG_UP = /^(08P01|25P03)/;
/** Any error that PostgreSQL has sent. */
export const ANY = /^[\dA-Z]{5}$/;

/** Knows where a driver keeps the code. */
type Reader = Pick<Adapter<unknown>, "sqlstate">;

export function has(reader: Reader, error: unknown, ...kinds: RegExp[]): boolean {
  return causes(error).some((cause) => {
    const { severity, code } = Object(cause);
    const sqlstate = reader.sqlstate?.(cause) ?? (severity === undefined ? "" : code);
    return kinds.some((kind) => kind.test(sqlstate));
  });
}

/** The cause of an error in a statement of the library. */
export function explain(reader: Reader, error: unknown): string {
  const help = "; `tidings bridge outbox-sql` prints the tables and the grants";
  return describe(error) + (has(reader, error, NOT_SET_UP) ? help : "");
}
