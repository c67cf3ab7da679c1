// A service in TypeScript that greets every new user. It needs Node.js 22.18 or newer, and no package.

const nodes = (process.env.TIDINGS_CLIENT__SERVER ?? "http://127.0.0.1:7270").split(",");
const token = process.env.TIDINGS_CLIENT__TOKEN;

type Event = { topic: string; offset: number; type: string; data: { email: string } };

async function handle(event: Event) {
  if (event.topic !== "users" || event.type !== "user.signed_up.v1") return "skip";
  console.log("welcome", event.data.email);
  return "ack";
}

function outcome(event: Event) {
  const position = { topic: event.topic, offset: event.offset };
  return handle(event).then(
    (outcome) => ({ ...position, outcome }),
    (error) => ({ ...position, outcome: "retry", error: String(error) }),
  );
}

async function post(url: string, body: unknown) {
  const headers = { "content-type": "application/json", ...(token && { authorization: `Bearer ${token}` }) };
  const response = await fetch(url, { method: "POST", headers, body: JSON.stringify(body), signal: AbortSignal.timeout(60_000) });
  if (!response.ok) throw new Error(await response.text());
  return (await response.json()) as { lease?: string; events: Event[] };
}

for (let turn = Math.floor(Math.random() * nodes.length); ; ) {
  const node = nodes[turn % nodes.length];
  try {
    const { lease, events } = await post(`${node}/v1/groups/welcome-ts/lease`, { topics: ["users"], types: ["user.signed_up.v1"], max_events: 16, lease_ms: 5000 });
    // The events of one lease have different keys, so they may run at the same time.
    if (lease) await post(`${node}/v1/leases/${lease}`, { outcomes: await Promise.all(events.map(outcome)) });
  } catch (error) {
    // The node restarts, or the lease has ended. Events without an outcome come again.
    console.error(String(error), String((error as Error).cause ?? ""));
    turn += 1;
    await new Promise((resolve) => setTimeout(resolve, 1000));
  }
}
