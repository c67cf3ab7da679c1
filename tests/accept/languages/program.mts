// The program of the shared cases in TypeScript; `languages.rs` describes it.

import { AsyncLocalStorage } from "node:async_hooks";
import { randomBytes } from "node:crypto";
import { appendFileSync, existsSync, readFileSync, rmSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import {
  AskedByHandler,
  AskError,
  type Cancelled,
  Client,
  type Cx,
  type DataOf,
  Fatal,
  RequestError,
  RetryIn,
  Skip,
  StepFailed,
  type Ticket,
  event,
  isTicket,
  map,
  run,
  service,
} from "tidings";
import { z } from "zod";

const NAME = process.env["TIDINGS_PROGRAM_VERSION"];

const Keyed = z.object({ key: z.string() });
const Action = Keyed.extend({ action: z.string() });
const Account = z.object({ balance: z.int() });

const Job = event({ topic: "jobs", type: "job.v1", key: "key", data: Action });
const Hurried = event({ topic: "jobs", type: "hurried.v1", key: "key", data: Keyed });
const Done = event({
  topic: "results",
  type: "done.v1",
  key: "key",
  data: Keyed.extend({ text: z.string() }),
});
const Leaked = event({ topic: "secrets", type: "leaked.v1", key: "key", data: Keyed });
const Deposit = event({
  topic: "accounts",
  type: "deposit.v1",
  key: "key",
  data: Keyed.extend({ amount: z.int() }),
  reply: Account,
});
const Change = event({ topic: "accounts", type: "change.v1", key: "key", data: Action });
const Review = event({ topic: "accounts", type: "review.v1", key: "key", data: Keyed });

function note(id: string, step: string): void {
  appendFileSync("handled", JSON.stringify({ process: NAME, id, step }) + "\n");
}

async function work(_: unknown, cx: Cx): Promise<void> {
  note(cx.eventId, `start ${cx.attempt}`);
  await stayWhileHeld(cx);
}

async function stayWhileHeld(cx: Cx): Promise<void> {
  try {
    while (existsSync(`hold-${cx.eventId}`)) await sleep(5, null, { signal: cx.signal });
  } catch (error) {
    note(cx.eventId, "cancelled");
    throw error;
  }
  note(cx.eventId, "end");
}

async function askInHandler(cx: Cx): Promise<void> {
  const asks = [cx.client, new Client()].map((client) =>
    client.ask("accounts", Deposit, { key: cx.key, amount: 1 }).catch((error: unknown) => error),
  );
  const results = await Promise.all(asks);
  if (results.every((result) => result instanceof AskedByHandler)) note(cx.eventId, "refused");
  throw results[0];
}

async function doJob(job: DataOf<typeof Job>, cx: Cx): Promise<void> {
  await work(job, cx);
  const { key, action } = job;
  if (action === "emit" || action === "leak") cx.emit(Done, { key, text: `attempt ${cx.attempt}` });
  if (action === "fail" || NAME === "broken") throw new Error("the database is down");
  if (action === "fatal") throw new Fatal("the job makes no sense");
  if (action === "skip") throw new Skip("the job is outdated");
  if (action === "wait" && cx.attempt <= 3) throw new RetryIn("150ms", "not yet");
  if (action === "emit" && cx.attempt === 1) throw new Error("once more");
  if (action === "leak") cx.emit(Leaked, { key });
  if (action === "follow_up") cx.emit(Job, { key, action: "succeed" });
  if (action === "ask") await askInHandler(cx);
  if (action === "crash_later") void sleep(300).then(() => Promise.reject(new Error("forgotten")));
  if (action === "crash") process.kill(process.pid, "SIGKILL");
}

const jobs = service("jobs", { propagate: ["tenant"] })
  .on(Job, doJob, {
    retry: { first: "10ms", last: "20ms", attempts: 3 },
    onDeadLetter: ({ key }, { reason }, cx) => cx.emit(Done, { key, text: reason }),
  })
  .on(Hurried, work, { retry: { attempts: 1 }, timeout: "100ms" });

const Errand = event({ topic: "jobs", type: "errand.v1", key: "key", data: Action });
const tenant = new AsyncLocalStorage<string>();

async function runErrand({ key, action }: DataOf<typeof Errand>, cx: Cx): Promise<void> {
  switch (action) {
    case "set_tenant":
      note(cx.eventId, `tenant ${tenant.getStore() ?? "none"}`);
      return tenant.enterWith(key);
    case "publish":
      return void (await cx.client.publish(Done, { key, text: "published" }));
    default:
      process.exit(0);
  }
}

jobs.on(Errand, runErrand, { retry: { first: "10ms", last: "20ms", attempts: 3 } });

const accounts = service("accounts", {
  state: Account,
  initial: () => ({ balance: 0 }),
  version: NAME === "canary" ? 2 : 1,
  upgrade: (_, old) => ({ balance: Account.parse(old).balance * 100 }),
})
  .on(Deposit, async (deposit, cx) => {
    cx.state.balance += deposit.amount;
    await work(deposit, cx);
    if (cx.state.balance < 0) throw new Fatal("the account is overdrawn");
    return cx.state;
  })
  .on(Change, ({ action }, cx) => {
    switch (action) {
      case "set_timers":
        cx.setTimer("bonus", "20ms");
        return cx.setTimer("fee", "1h");
      case "set_deadlines":
        cx.setTimer("bonus", "1h");
        cx.setTimerAt("bonus", new Date("1969-12-31T23:00:00Z"));
        return cx.setTimerAt("fee", new Date("2100-01-01T00:00:00Z"));
      case "remind":
        return cx.setTimer("reminder", "20ms");
      case "cancel_fee":
        return cx.cancelTimer("fee");
      case "expire":
        return cx.expireIn("20ms");
      case "delete":
        return cx.deleteState();
      default:
        cx.state.balance += 1_000;
        throw new Skip("the change is unknown");
    }
  })
  .onTimer("bonus", (cx) => (cx.state.balance += 10))
  .onTimer("fee", (cx) => (cx.state.balance -= 1))
  .onTimer("reminder", (cx) => cx.emit(Done, { key: cx.key, text: "reminder" }))
  .cron("interest", "0 2 * FEB MON#5", { zone: "Asia/Tokyo" }, (tick, cx) => {
    cx.state.balance += tick.name.length;
  });
if (NAME === "canary") {
  accounts.on(Review, (review, cx) => {
    if (review.key === "ann") cx.state.balance += 1;
    return work(review, cx);
  });
}

const Entry = event({
  topic: "ledger",
  type: "entry.v1",
  key: "key",
  data: Action,
  jsonSchema: false,
});
const Line = z.object({
  text: z.string().default(""),
  fragile_out: z
    .int()
    .nullable()
    .transform((euros) => euros && euros * 100),
});
const Ledger = z.object({
  cents: z.int().default(0),
  owner: z.object({ name: z.string().default(""), phone: z.string().optional() }),
  lines: z.array(Line),
});

const ledger = service("ledger", {
  state: Ledger,
  initial: () => ({ cents: 0, owner: { name: "" }, lines: [] }),
  onMaxAttempts: "pause_key",
}).on(Entry, async (entry, cx) => {
  await work(entry, cx);
  cx.state.cents += 1;
  if (entry.action === "grow")
    cx.state.lines.push({ text: "x".repeat(300_000), fragile_out: null });
  if (entry.action === "keep_fragile") cx.state.lines.push({ text: "", fragile_out: 500 });
  if (entry.action === "emit_nan")
    cx.emitRaw("copies", { type: "measured.v1", data: { ratio: NaN } });
});

const Row = event({
  topic: "rows",
  type: "row.v1",
  key: "key",
  data: Keyed.extend({ n_copies: z.int() }),
});
const Watched = event({ topic: "rows", type: "watched.v1", key: null, data: Keyed.nullable() });

const mirror = service("mirror")
  .on(Row, async (row, cx) => {
    await work(row, cx);
    for (let n = 0; n < row.n_copies; n++)
      cx.emitRaw("copies", { type: "copied.v1", key: row.key, data: Buffer.alloc(10_000) });
  })
  .on(Watched, (watched, cx) => note(cx.eventId, watched ? "value" : "tombstone"))
  .onAny("rows", (data, cx) => {
    note(cx.eventId, Buffer.isBuffer(data) ? "bytes" : "json");
    for (const key of [cx.key, "other"])
      cx.emitRaw("copies", { type: "copied.v1", key, data: cx.payload });
  });

const Estimate = event({
  topic: "jobs",
  type: "estimate.v1",
  key: "key",
  data: Keyed,
  reply: z.number(),
});

jobs.on(Estimate, () => NaN);

const Stubborn = event({ topic: "jobs", type: "stubborn.v1", key: "key", data: Keyed });

jobs.on(
  Stubborn,
  async (_, cx) => {
    note(cx.eventId, `start ${cx.attempt}`);
    while (existsSync(`hold-${cx.eventId}`)) await sleep(5);
    note(cx.eventId, "end");
  },
  { retry: { first: "10ms", last: "20ms", attempts: 3 }, timeout: "100ms" },
);

const hog = service("jobs", { workers: 1, timeout: "100ms" }).on(Job, () => {
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0);
});

const audit = service("audit").onAny("orders.*", work);
const newcomer = service("newcomer", { from: "latest" }).onAny("news", work);
const cache = service("cache", { broadcast: true }).onAny("prices", work);
const limited = service("limited", {
  limit: { concurrency: 2, perSecond: 20 },
  limitPerKeyPrefix: { separator: ":", concurrency: 1 },
}).onAny("calls", work);

const Stay = event({
  topic: "hotels",
  type: "stay.v1",
  key: "hotel",
  data: z.object({ hotel: z.string() }),
  reply: z.int(),
});
const Settle = event({
  topic: "trips",
  type: "settle.v1",
  key: "key",
  data: Keyed.extend({ ticket: z.custom<Ticket<number>>(isTicket), nights: z.int() }),
});

const hotels = service("hotels", { cancellable: true }).on(Stay, async ({ hotel }, cx) => {
  if (hotel.startsWith("busy")) await toil(hotel);
  const [word = ""] = hotel.split("-");
  if (word === "skipped") throw new Skip("the hotel is unknown");
  if (word === "closed") throw new Fatal("closed for the winter");
  if (!["later", "relayed", "hasty", "private"].includes(word)) return hotel.length;
  const services = word === "private" ? [] : ["trips"];
  const ticket = cx.ticket(word === "hasty" ? 0 : "10m", { services });
  if (hotel === "relayed") cx.emit(Settle, { key: hotel, ticket, nights: 100 });
  else cx.emit(Done, { key: hotel, text: ticket });
  return ticket;
});

const Shelf = z.object({ room: z.string(), shelf: z.int() });
const Edit = event({
  topic: "shelves",
  type: "edit.v1",
  key: ["room", "shelf"],
  data: Shelf.extend({ action: z.string(), year: z.int(), title: z.string() }),
});
const Books = map("books", {
  name: ["integer", "string"],
  value: z.object({ note: z.string() }),
  version: 2,
  upgrade: (_, old) => ({ note: `old ${old}` }),
});
const OldBooks = map("books", { name: ["integer", "string"], value: z.int() });

function listing(books: [readonly [number, string], { note: string }][]): string {
  return books.map(([[year, title], book]) => `${year} ${title} ${book.note}`).join(", ");
}

const shelves = service("shelves", { state: z.int(), initial: () => 0 }).on(
  Edit,
  async ({ action, year, title }, cx) => {
    cx.state += 1;
    const name = [year, title] as const;
    const [books, oldBooks] = [cx.map(Books), cx.map(OldBooks)];
    if (action === "put" || action === "put_and_skip") books.set(name, { note: "new" });
    if (action === "put_large") books.set(name, { note: "x".repeat(300_000) });
    if (action === "put_old") oldBooks.set(name, 7);
    if (action === "look_old") await oldBooks.get(name).catch(() => {});
    if (action === "take") books.delete(name);
    if (action === "clear") books.clear();
    if (action === "delete") cx.deleteState();
    const last = await books.range({ reverse: true, limit: 2 });
    const edited = await books.get(name);
    note(cx.eventId, `${await books.size()}: ${listing(last)}`);
    note(cx.eventId, edited?.note ?? "none");
    if (action === "put_and_skip") throw new Skip("the book is lost");
  },
);

const Summary = z.object({
  nights: z.array(z.int()),
  missing: z.array(z.string()),
  error: z.string(),
  n_pages: z.int(),
  is_late: z.boolean(),
  is_complete: z.boolean(),
});
type Summary = z.output<typeof Summary>;

const Journey = event({
  topic: "trips",
  type: "journey.v1",
  key: "key",
  data: Keyed.extend({ hotels: z.array(z.string()), timeout_ms: z.int() }),
  reply: Summary,
});
const Donate = event({ topic: "trips", type: "donate.v1", key: "room", data: Shelf });
const Browse = event({
  topic: "trips",
  type: "browse.v1",
  key: "room",
  data: Shelf,
  reply: z.array(z.string()),
});

const trips = service("trips", {
  state: z.array(Summary),
  initial: () => [],
  cancellable: true,
  priority: "high",
})
  .on(Journey, (journey, cx) => {
    const ticket = cx.ticket("10m");
    const stays = journey.hotels.map((hotel) => ({ hotel }));
    cx.askAll("hotels", Stay, stays, journey.timeout_ms).withContext(ticket);
    return ticket;
  })
  .onAnswers(Stay, async (answers, cx) => {
    const summary: Summary = {
      nights: [],
      missing: [],
      error: "",
      n_pages: 0,
      is_late: answers.isLate,
      is_complete: await answers.haveAllReplied(),
    };
    for await (const page of answers.pages()) {
      summary.n_pages += 1;
      for (const { index, request, outcome, reply, error = "" } of page) {
        summary.error += error;
        if (outcome === "replied") summary.nights.push(reply);
        else summary.missing.push(`${index} ${request.hotel} ${outcome}`);
      }
    }
    cx.replyTo(await answers.context(z.custom<Ticket<Summary>>(isTicket)), Summary, summary);
    cx.state.push(summary);
  })
  .on(Settle, ({ ticket, nights }, cx) => note(cx.eventId, cx.replyTo(ticket, Stay.reply, nights)))
  .on(Donate, (shelf, cx) => cx.emit(Edit, { ...shelf, action: "put", year: 1, title: "gift" }))
  .on(Browse, async ({ room, shelf }, cx) => {
    const keys = [];
    for await (const [key, n] of cx.client.states(shelves, { prefix: [room] }))
      keys.push(`${key} ${n}`);
    const books = cx.client.map(shelves, [room, shelf], Books);
    const last = await books.snapshot({ reverse: true, limit: 1 });
    return [
      `keys: ${keys.join(", ")}`,
      `count: ${await books.size()}`,
      `one: ${(await books.get([19, "a"]))?.note}`,
      `prefix: ${listing(await books.range({ prefix: [19] }))}`,
      `after: ${listing(await books.range({ after: [19, "a"] }))}`,
      `last of ${last.state}: ${listing(last.entries)}`,
    ];
  });

const Transfer = event({ topic: "banks", type: "transfer.v1", key: "key", data: Keyed });
const Credit = event({
  topic: "banks",
  type: "credit.v1",
  key: "key",
  data: Keyed,
  reply: z.int(),
});

const bank = (name: string, partner: string) =>
  service(name, { state: z.int(), initial: () => 0, propagate: ["padding"] })
    .on(Transfer, (transfer, cx) => {
      cx.ask(partner, Credit, transfer, "1h");
    })
    .on(Credit, (_, cx) => {
      cx.state += 1;
      return 1000;
    })
    .onAnswers(Credit, async (answers, cx) => {
      for await (const page of answers.pages())
        for (const { reply } of page) cx.state += reply ?? 0;
    });

async function cancel(client: Client): Promise<void> {
  for (const id of ["reminder/kept", "reminder/unwanted"])
    await client.schedule(Done, { key: "reminder", text: "later" }, { id, delay: "2h" });
  for (const id of ["reminder/unwanted", "reminder/unwanted", "reminder/foreign"])
    note("canceller", (await client.cancel(id)).count > 0 ? "cancelled" : "not found");
}

async function call(client: Client): Promise<void> {
  for (const [id, amount, timeout] of [
    ["ask-twice", 5, "30s"],
    ["ask-twice", 5, "30s"],
    ["ask-too-much", -100, "30s"],
    ["ask-late", 2, "500ms"],
  ] as const) {
    try {
      const account = await client.ask(
        "accounts",
        Deposit,
        { key: "caller", amount },
        { id, timeout },
      );
      note("caller", `balance ${account.balance}`);
    } catch (error) {
      if (!(error instanceof AskError)) throw error;
      if (error.outcome === "dead_letter") note("caller", "dead letter");
      if (error.outcome !== "pending") continue;
      note("caller", "timeout");
      const account = await client.waitForReply("accounts", Deposit, error, { timeout: "30s" });
      note("caller", `balance ${account.balance}`);
    }
  }
}

async function wait(client: Client): Promise<void> {
  const request = { key: "waiter", amount: 100 };
  const account = await client.ask("accounts", Deposit, request, { timeout: "5m" });
  note("waiter", `balance ${account.balance}`);
}

const Export = event({
  topic: "exports",
  type: "export.v1",
  key: "key",
  data: Action,
  reply: z.string(),
});
const Archive = event({ topic: "exports", type: "archive.v1", key: "key", data: Keyed });
const Parcel = event({ topic: "exports", type: "parcel.v1", key: "key", data: Keyed });
const Receipt = z.object({ key: z.string() });

async function doExport({ key, action }: DataOf<typeof Export>, cx: Cx): Promise<string> {
  const { eventId: id, attempt } = cx;
  note(id, `start ${attempt}`);
  if (action === "supersede") note(id, summaryOf(await cx.cancelKey("exports", key)));
  const cents = action === "drift" ? attempt : 950;
  const input = { user: 'Zoë "€"\n', cents, rates: [1.0, 1.5e-7, null, true] };
  const receipt = await cx.step("charge", (key) => charge(id, key), { result: Receipt, input });
  if (["stumble", "drift"].includes(action) && attempt === 1) throw new Error(`${id} has stumbled`);
  let cover;
  try {
    cover = await cx.step("insure", (key) => insure(id, key));
  } catch (error) {
    if (!(error instanceof StepFailed)) throw error;
    cover = error.text;
  }
  if (action === "stumble" && attempt === 2) throw new Error(`${id} has stumbled`);
  cx.progress(2, 3, "printing");
  await cx.step("print", (key) => print(cx, key));
  note(id, `done with ${receipt.key} and ${cover}`);
  return receipt.key;
}

async function sendParcel(_: unknown, cx: Cx): Promise<void> {
  await cx.step("charge", (key) => charge(cx.eventId, key));
  try {
    await cx.step("print", (key) => print(cx, key));
  } catch (error) {
    await cx.step(cx.eventId === "misnamed" ? "charge" : "reimburse", () => reimburse(cx.eventId));
    throw error;
  }
}

async function reimburse(id: string): Promise<void> {
  if (existsSync(`jam-${id}`)) throw new Fatal("the bank rejects our key");
  note(id, "reimbursed");
}

const exporter = service("exports", { timeout: "10m" })
  .on(Export, doExport, { retry: { first: "10ms", last: "20ms", attempts: 2 }, cancellable: true })
  .on(Parcel, sendParcel, { cancellable: true })
  .on(Archive, work);

async function charge(id: string, key: string): Promise<z.output<typeof Receipt>> {
  note(id, `charge ${key}`);
  return { key };
}

async function insure(id: string, key: string): Promise<string> {
  note(id, `insure ${key}`);
  throw new Fatal("no cover");
}

async function print(cx: Cx, key: string): Promise<void> {
  note(cx.eventId, `print ${key}`);
  if (existsSync(`jam-${cx.eventId}`)) throw new Error(`${cx.eventId} has jammed the printer`);
  await stayWhileHeld(cx);
}

function summaryOf({ outcome, count, refused, isOutboxBehind }: Cancelled): string {
  return `${outcome} ${count}, refused ${refused}${isOutboxBehind ? ", behind" : ""}`;
}

async function cancelRows(client: Client): Promise<void> {
  note("latecomer", summaryOf(await client.cancelEvent("exports", "row", { topic: "exports" })));
  note("latecomer", summaryOf(await client.cancelKey("exports", "row")));
  note("latecomer", summaryOf(await client.cancel("row")));
}

async function withdraw(client: Client): Promise<void> {
  const tell = (cancelled: Cancelled) =>
    note("customer", summaryOf(cancelled) + (cancelled.wasRunning ? ", running" : ""));
  for (const id of ["own-archive", "own-finished", "own-waiting", "own-waiting"]) {
    try {
      tell(await client.cancelEvent("exports", id, { topic: "exports" }));
    } catch (error) {
      if (!(error instanceof RequestError && error.code === "T0329")) throw error;
      note("customer", "not cancellable");
    }
  }
  tell(await client.cancelKey("exports", "own"));
  const request = { key: "own", action: "" };
  const published = await client.publish(Export, request, { id: "own-regretted" });
  tell(await client.cancelEvent("exports", published));
  try {
    await client.ask("exports", Export, request, { id: "own-asked", timeout: "1m" });
  } catch (error) {
    if (!(error instanceof AskError && error.outcome === "cancelled")) throw error;
    note("customer", "no reply");
  }
}

const Newsletter = event({ topic: "mails", type: "newsletter.v1", key: "key", data: Keyed });
const Reset = event({ topic: "mails", type: "reset.v1", key: "key", data: Keyed });
const Chore = event({ topic: "chores", type: "chore.v1", key: "key", data: Keyed });

async function toil(id: string): Promise<void> {
  note(id, "start");
  await sleep(20);
}

const mails = service("mails", { workers: 1 })
  .on(Newsletter, (_, cx) => toil(cx.eventId))
  .on(Reset, (_, cx) => toil(cx.eventId), { priority: "high" });

const chores = service("chores", { state: z.int(), initial: () => 0, workers: 1 })
  .on(Chore, ({ key }, cx) => {
    if (key === "chore-0" || key === "endless") cx.setTimer("alarm", "200ms");
    return toil(cx.eventId);
  })
  .onTimer(
    "alarm",
    (cx) => {
      if (cx.key !== "endless") return toil("chore-alarm");
      throw cx.attempt <= 21 ? new Error("down") : new RetryIn("1s", "not yet");
    },
    { retry: { first: "1ms", last: "1ms" }, waitLimit: "1ms" },
  );

const metered = service("metered", { limit: { perMinute: 40 } }).onAny("metered", work);

const Checkout = event({ topic: "checkouts", type: "checkout.v1", key: "key", data: Action });
const Payout = event({ topic: "payouts", type: "payout.v1", key: "key", data: Action });

const callApi = (cx: Cx, name: string) => async (key: string) => {
  const { eventId: id, signal } = cx;
  note(id, `call ${name} ${key}`);
  const file = `status-${id}-${name}`;
  const status = existsSync(file) ? readFileSync(file, "utf8") : "";
  if (status === "503 once") rmSync(file);
  if (status.startsWith("503")) throw new Error("503");
  if (status === "401") throw new Fatal("401");
  while (existsSync(`hold-${id}-${name}`)) await sleep(5, null, { signal });
  note(id, `did ${name}`);
};

async function scanPages(cx: Cx): Promise<void> {
  for (let n = 0; n < 5; n++) {
    const page = await cx.step(`scan-${n}`, async (key) => {
      await callApi(cx, `scan-${n}`)(key);
      return randomBytes(450_000).toString("hex");
    });
    note(cx.eventId, `read ${page.length} ${page.slice(-16)}`);
  }
  await cx.step("mail", callApi(cx, "mail")).catch(() => note(cx.eventId, "caught a failure"));
  await cx.step("confirm", callApi(cx, "confirm"));
}

const checkouts = service("checkouts").on(Checkout, async ({ action }, cx) => {
  if (action === "scan") return scanPages(cx);
  const id = cx.eventId;
  await cx.step("charge", callApi(cx, "charge"));
  const ship = callApi(cx, "ship");
  const twice = { attempts: 2, backoff: { first: 100, last: 100 } };
  try {
    if (action === "two_attempts") await cx.step("ship", ship, twice);
    else if (action === "deadline") await cx.step("ship", ship, { retryFor: "300ms" });
    else if (action === "timeout") await cx.step("ship", ship, { ...twice, timeout: "100ms" });
    else if (action === "with_mail")
      await Promise.all([cx.step("mail", callApi(cx, "mail")), cx.step("ship", ship)]);
    else if (action === "nested")
      await cx.step("deliver", () => cx.step("ship", ship), { attempts: 1 });
    else await cx.step("ship", ship);
  } catch (error) {
    const isUnknown = error instanceof StepFailed && error.outcomeUnknown;
    note(id, isUnknown ? "caught an unknown outcome" : "caught a failure");
    await cx.step("refund", callApi(cx, "refund"));
    throw error;
  }
  await cx.step("confirm", callApi(cx, "confirm"));
});

const Paid = map("paid", { name: "integer", value: z.int() });

const payouts = service("payouts", { state: z.int(), initial: () => 0 }).on(
  Payout,
  async ({ key, action }, cx) => {
    function mistake(): unknown {
      if (action === "write_map") cx.map(Paid).set(1, 950);
      else if (action === "write_state") cx.state += 950;
      else if (action === "set_expiry") cx.expireIn("1h");
      else if (action === "emit_event") cx.emit(Done, { key, text: "paid" });
      else return new Map([["tea", 19]]);
      return null;
    }
    await cx.step("pay", callApi(cx, "pay"));
    if (action) await cx.step(action, mistake).catch(() => note(cx.eventId, "caught a failure"));
    await cx.step("confirm", callApi(cx, "confirm"));
    cx.state += 950;
  },
);

if (NAME === "caller") await call(new Client());
else if (NAME === "waiter") await wait(new Client());
else if (NAME === "customer") await withdraw(new Client());
else if (NAME === "exporter") await run(exporter);
else if (NAME === "office") await run(mails, chores, metered);
else if (NAME === "merchant") await run(checkouts, payouts);
else if (NAME === "banker") await run(bank("east", "west"), bank("west", "east"));
else if (NAME === "hog") await run(hog);
else if (NAME === "asker") await run(trips);
else if (NAME === "asked") await run(hotels, shelves);
else if (NAME === "latecomer") await cancelRows(new Client());
else if (NAME === "canceller") await cancel(new Client());
else await run(jobs, accounts, ledger, mirror, audit, newcomer, cache, limited);
