// A service and a client of it, for each runtime and each kind of bundle. It prints what it has seen, and must end by itself.

import { AskedByHandler, Client, event, service, start } from "tidings";
import { z } from "zod";

const data = z.object({ key: z.string(), by: z.coerce.bigint() });
const Add = event({ topic: "sums", type: "add.v1", key: "key", data, reply: z.string() });

const client = new Client({ timeout: "1m" });
const sums = service("sums", { state: z.coerce.bigint(), initial: () => 0n }).on(
  Add,
  async (add, cx) => {
    cx.state += add.by;
    const asked = await client.ask("sums", Add, add).catch((error: unknown) => error);
    return `${cx.state} ${asked instanceof AskedByHandler}`;
  },
);

async function main(): Promise<void> {
  const instance = start(sums);
  await instance.whenReady();
  const key = crypto.randomUUID();
  await client.publish(Add, { key, by: 2n ** 60n });
  console.log(await client.ask(sums, Add, { key, by: 1n }));
  await instance.stop();
}

void main();
