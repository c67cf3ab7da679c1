// Prisma as a row of the table in ../drivers.mts.

import { PrismaPg } from "@prisma/adapter-pg";
import { postgres } from "tidings";
import { type Driver, driver } from "../drivers.mts";
import { type Prisma, PrismaClient } from "./generated/client.mts";

export function prisma(connectionString: string): Driver {
  const client = new PrismaClient({
    adapter: new PrismaPg({ connectionString, max: 1 }),
    // Handlers must not be bound by these.
    transactionOptions: { timeout: 1, maxWait: 1 },
  });
  const extended = client.$extends({ client: { answer: () => 42 } });
  postgres(extended).adapter.transact satisfies (
    work: (db: { answer(): number }) => Promise<void>,
    loan: never,
  ) => unknown;
  return driver(postgres(client), {
    pool: client,
    transaction: (work) => client.$transaction(work, { timeout: 60_000, maxWait: 60_000 }),
    run: (tx, text) =>
      text === "rollback" ? tx.$executeRaw`rollback` : tx.$executeRawUnsafe(text),
    note(tx, noteText) {
      tx satisfies Prisma.TransactionClient;
      // @ts-expect-error: the schema has no such model.
      void tx.missing;
      // This one operation has two inserts.
      return tx.effect.create({ data: { noteText, parts: { create: {} } } });
    },
    savepoint: (tx, work) => tx.$transaction(work),
    end: () => client.$disconnect(),
  });
}
