// A counter for each key as a virtual object of Restate, and a service that calls several counters.
// The arguments are the ports for Restate and for progress.

import * as http from "node:http";
import * as http2 from "node:http2";
import { createRequire } from "node:module";
import type * as Restate from "@restatedev/restate-sdk";

// Unlike `import`, `require` also searches NODE_PATH, so Restate can be installed outside the checkout.
const restate: typeof Restate = createRequire(import.meta.url)("@restatedev/restate-sdk");

let handled = 0;

async function add(ctx: Restate.ObjectContext, event: { key: string; by: number }) {
  const count = ((await ctx.get<number>("count")) ?? 0) + event.by;
  ctx.set("count", count);
  handled += 1;
  return count;
}

const counter = restate.object({ name: "counter", handlers: { add } });

async function addAll(ctx: Restate.Context, { keys }: { keys: string[] }) {
  const calls = keys.map((key) => ctx.objectClient(counter, key).add({ key, by: 1 }));
  return await restate.RestatePromise.all(calls);
}

const services = [counter, restate.service({ name: "fanOut", handlers: { addAll } })];
const [port, progressPort] = process.argv.slice(2).map(Number);
http2.createServer(restate.createEndpointHandler({ services })).listen(port, "127.0.0.1");
http.createServer((_, response) => response.end(String(handled))).listen(progressPort, "127.0.0.1");
