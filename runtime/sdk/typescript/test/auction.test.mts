// Runs the example in examples/auction.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { testNode } from "tidings/testing";
import { Bid, Bids, Sold, auctions, bidders } from "../examples/auction/auction.mts";
import { execute } from "./support.mts";

test("an outage neither extends an auction nor loses a bid that came in time", async (t) => {
  const node = await testNode();
  t.after(() => node.stop());
  const bid = (bidder: string, cents: number) => ({ auction: "lamp", bidder, cents });
  const instance = await node.start(auctions, bidders);
  assert.equal(await node.ask(auctions, Bid, bid("ann", 100)), true);
  assert.equal(await node.ask(auctions, Bid, bid("bob", 100)), false);

  await instance.stop();
  await node.publish(Bid, bid("bob", 200));
  await node.advance("1m");
  await node.publish(Bid, bid("ann", 300));
  await node.start(auctions, bidders);

  const bids = await node.history(auctions, "lamp", Bids).range();
  assert.deepEqual(
    bids.map(({ value }) => value.cents),
    [100, 200],
  );
  assert.deepEqual(await node.published(Sold), [bid("bob", 200)]);
  assert.deepEqual(await node.state(bidders, "bob"), { wins: 1, cents: 200 });
});

test("the web server relays the bids after a browser's last one", async (t) => {
  const node = await testNode();
  t.after(() => node.stop());
  const env = { TIDINGS_CLIENT__SERVER: node.url, PORT: "0" };
  const options = { cwd: `${import.meta.dirname}/../examples/auction`, env, signal: t.signal };
  const run = (...args: string[]) => execute(process.execPath, args, options);
  const [actors, web] = [run("main.mts"), run("web.mts")];
  const port = /port: (\d+)/.exec(String(await once(web.child.stdout!, "data")))![1];
  const url = `http://127.0.0.1:${port}`;

  /** Reads the stream up to its first change. */
  async function nextBid(headers: Record<string, string>) {
    const response = await fetch(`${url}/updates?auction=lamp`, { headers });
    let text = "";
    for await (const chunk of response.body!.pipeThrough(new TextDecoderStream())) {
      const change = /event: change\nid: (.*)\ndata: (.*)\n\n/.exec((text += chunk));
      if (change) return { id: change[1]!, bid: JSON.parse(change[2]!) };
    }
    assert.fail(`the stream has ended: ${text}`);
  }

  assert.match(await (await fetch(url)).text(), /new EventSource/);
  assert.match((await run("bid.mts", "lamp", "ann", "100")).stdout, /highest/);
  const first = await nextBid({});
  assert.deepEqual(first.bid, { bidder: "ann", cents: 100 });
  await assert.rejects(nextBid({ "last-event-id": "nonsense" }), /the stream has ended/);
  const second = nextBid({ "last-event-id": first.id });
  await run("bid.mts", "lamp", "bob", "200");
  assert.deepEqual((await second).bid, { bidder: "bob", cents: 200 });

  for (const { child } of [actors, web]) child.kill();
  await Promise.allSettled([actors, web]);
});
