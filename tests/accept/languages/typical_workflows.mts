// Six typical workflows: a subscription, an approval, a saga, a fan-out, an agent and a race.

import { appendFileSync } from "node:fs";
import { type Cx, type Duration, type Workflow, event, run, service } from "tidings";
import { z } from "zod";

// == events
const Keyed = z.object({ key: z.string() });
const keyed = { key: "key", data: Keyed } as const;

const Subscribe = event({ ...keyed, topic: "subscription", type: "subscription.start.v1" });
const Unsubscribe = event({ ...keyed, topic: "subscription", type: "subscription.cancel.v1" });
const Reprice = event({
  topic: "subscription",
  type: "subscription.reprice.v1",
  key: "key",
  data: Keyed.extend({ value: z.int() }),
});

const Claim = event({ ...keyed, topic: "approval", type: "approval.start.v1", reply: z.string() });
const Decide = event({
  topic: "approval",
  type: "approval.decide.v1",
  key: "key",
  data: Keyed.extend({ value: z.boolean() }),
});

const Checkout = event({
  ...keyed,
  topic: "checkout",
  type: "checkout.start.v1",
  reply: z.boolean(),
});
const Reserve = event({ ...keyed, topic: "parts", type: "parts.reserve.v1", reply: z.boolean() });
const Pay = event({ ...keyed, topic: "parts", type: "parts.pay.v1", reply: z.boolean() });
const Ship = event({ ...keyed, topic: "parts", type: "parts.ship.v1", reply: z.boolean() });
const Undo = event({
  topic: "parts",
  type: "parts.undo.v1",
  key: "key",
  data: Keyed.extend({ what: z.string() }),
});

const Job = event({ ...keyed, topic: "fanout", type: "fanout.start.v1", reply: z.string() });
const Square = event({
  topic: "squares",
  type: "squares.start.v1",
  key: "key",
  data: Keyed.extend({ n: z.int() }),
  reply: z.int(),
});

const Question = event({ ...keyed, topic: "agent", type: "agent.start.v1", reply: z.string() });
const Permit = event({
  topic: "agent",
  type: "agent.permit.v1",
  key: "key",
  data: Keyed.extend({ value: z.int() }),
});

const Invite = event({ ...keyed, topic: "tender", type: "tender.start.v1", reply: z.string() });
const Withdraw = event({ ...keyed, topic: "tender", type: "tender.withdraw.v1" });
const Bid = event({ ...keyed, topic: "bidders", type: "bidders.start.v1", reply: z.int() });

// == subscription
const subscription = service("subscription", { state: z.int(), initial: () => 900 })
  .workflow(Subscribe, { receives: [Unsubscribe], ifRunning: "skip" }, async ({ key }, wf) => {
    await perform(wf, "welcome");
    for (let month = 0; month < 3; month++) {
      if (await wf.receive(`cancel ${month}`, Unsubscribe, { timeout: period(key) }))
        return perform(wf, "goodbye");
      const cents = await wf.once(`price ${month}`, (cx) => cx.state);
      await perform(wf, `charge ${month} ${cents}`);
    }
    return perform(wf, "over");
  })
  .on(Reprice, ({ value }, cx) => {
    cx.state = value;
  });

// == approval
const approval = service("approval");

approval.workflow(Claim, { receives: [Decide], ifRunning: "skip" }, async ({ key }, wf) => {
  for (let n = 0; n < 3; n++) {
    await perform(wf, `mail ${n}`);
    const decision = await wf.receive(`decision ${n}`, Decide, { timeout: period(key) });
    if (decision) return perform(wf, decision.data.value ? "pay" : "reject");
  }
  return perform(wf, "expire");
});

// == checkout
const checkout = service("checkout").workflow(Checkout, async ({ key }, wf) => {
  if (!(await wf.ask("reserve", "parts", Reserve, { key }))) return false;
  if (await wf.ask("pay", "parts", Pay, { key })) {
    if (await wf.ask("ship", "parts", Ship, { key })) return true;
    await wf.emit("refund", Undo, { key, what: "refund" });
  }
  await wf.emit("release", Undo, { key, what: "release" });
  return false;
});

// == fanout
const fanout = service("fanout").workflow(Job, async ({ key }, wf) => {
  const requests = Array.from({ length: 10 }, (_, n) => ({ key: `${key}/${n}`, n }));
  const results = await wf.askAll("squares", "squares", Square, requests);
  return perform(wf, `sum ${results.reduce((sum, square) => sum + square)}`);
});

// == agent
const agent = service("agent").workflow(Question, { receives: [Permit] }, async ({ key }, wf) => {
  const said: string[] = [];
  for (;;) {
    const turn = said.length;
    const tool = await perform(wf, `model ${turn}`);
    if (tool === "done") return tool;
    if (tool === "refund") {
      await perform(wf, `review ${turn}`);
      const permit = await wf.receive(`permit ${turn}`, Permit, {
        timeout: period(key),
        where: ({ value }) => value === turn,
      });
      if (!permit) {
        said.push(tool, "denied");
        continue;
      }
    }
    said.push(tool, await perform(wf, `${tool} ${turn}`));
  }
});

// == tender
const tender = service("tender").workflow(Invite, { receives: [Withdraw] }, async ({ key }, wf) => {
  await perform(wf, "invite");
  const bid = wf.ask("bid", "bidders", Bid, { key });
  const withdraw = wf.receive("withdrawn", Withdraw);
  const expire = wf.sleep("deadline", period(key));
  const first = await wf.select("outcome", { bid, withdraw, expire });
  if (first.name === "bid") return perform(wf, `accept ${first.value}`);
  await bid.cancel();
  return perform(wf, first.name);
});

// == helpers
const NAME = process.env["TIDINGS_PROGRAM_VERSION"];

/** Stands for an external API, and logs each call for the tests. */
function call(key: string, what: string, idempotencyKey: string): string {
  const line = { process: NAME, id: key, step: `${what} #${idempotencyKey}` };
  appendFileSync("handled", JSON.stringify(line) + "\n");
  const [verb, turn] = what.split(" ");
  return verb === "model" ? (["search", "refund", "search"][Number(turn) / 2] ?? "done") : "ok";
}

/** Stands for days. A key that will get a signal waits longer, so a slow machine changes no result. */
function period(key: string): Duration {
  return key.includes("long") ? "1h" : "1s";
}

/** Calls the API in a step. The second version of this program adds a step while runs are open. */
async function perform(wf: Workflow, what: string): Promise<string> {
  if (NAME === "typical-v2") await wf.step(`audit ${what}`, () => {}, { added: true });
  return wf.step(what, (idempotencyKey) => call(wf.key, what, idempotencyKey));
}

async function attempt(cx: Cx, what: string): Promise<boolean> {
  await cx.step(what, (idempotencyKey) => call(cx.key, what, idempotencyKey));
  return !cx.key.includes(`no-${what}`);
}

const parts = service("parts")
  .on(Reserve, (_, cx) => attempt(cx, "reserve"))
  .on(Pay, (_, cx) => attempt(cx, "pay"))
  .on(Ship, (_, cx) => attempt(cx, "ship"))
  .on(Undo, ({ what }, cx) => attempt(cx, what));

const squares = service("squares").workflow(Square, async ({ n }, wf) => {
  await wf.sleep("think", "10ms");
  return n * n;
});

const bidders = service("bidders").workflow(Bid, async ({ key }, wf) => {
  await wf.sleep("think", key.includes("prompt") ? "10ms" : "2h");
  return 950;
});

await run(subscription, approval, checkout, fanout, agent, tender, parts, squares, bidders);
