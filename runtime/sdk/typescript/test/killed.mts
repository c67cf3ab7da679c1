// A service that is killed between its first commit and the ack.

import pg from "pg";
import { postgres, run, service } from "tidings";
import { Add, Noted } from "./support.mts";

const pool = new pg.Pool({ connectionString: process.argv[2] });
const ledger = service("ledger", { database: postgres(pool) }).on(Add, async (_, cx) => {
  await cx.db.query("insert into effects values ('killed')");
  cx.emit(Noted, "killed");
  pool.on("release", () => process.kill(process.pid, "SIGKILL"));
  return 42;
});
await run(ledger);
