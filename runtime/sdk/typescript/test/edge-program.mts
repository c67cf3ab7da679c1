// A client that uses each kind of call, for a runtime with only the APIs of the web.

import { Client, event, history, isTicket, map, service, start, toSse } from "tidings";
import { z } from "zod";

const data = z.object({ key: z.string(), by: z.int() });
const Add = event({ topic: "counts", type: "add.v1", key: "key", data, reply: z.int() });
const Seen = map("seen", { name: "string", value: z.coerce.date() });
const Added = history({ change: z.int() });
const counter = service("counter", { state: z.int(), initial: () => 0 }).on(Add, () => 0);

export async function main(server: string[], ticket: string): Promise<string> {
  const client = new Client({ server, timeout: "1m" });
  const failure = (run: () => unknown) => Promise.resolve().then(run).catch(String);
  await client.publishAll(Add, [{ key: "a", by: 1 }]);
  await client.publishRaw("bytes", { type: "a.v1", data: Uint8Array.of(0, 255) });
  const after = await client.publish(Add, { key: "a", by: 2 });
  const { id } = await client.schedule(Add, { key: "a", by: 100 }, { delay: "1h" });
  const added = client.history(counter, "a", Added);
  const firstEvent = async () => {
    for await (const update of added.watch({ after: 1 })) return toSse(update);
  };
  return JSON.stringify({
    state: await client.state(counter, "a", { after }),
    reply: await client.ask(counter, Add, { key: "a", by: 4 }),
    entry: await client.map(counter, "a", Seen).get("é"),
    changes: (await added.range()).map(({ value }) => value),
    watched: await firstEvent(),
    isCancelled: (await client.cancel(id)).outcome === "cancelled",
    isTicket: isTicket(ticket),
    wider: await failure(() => client.publish(Add, { key: "a", by: 1, more: 1 } as never)),
    started: await failure(() => start(counter)),
  });
}
