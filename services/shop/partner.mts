// The server of another company, which receives the shop's webhooks and knows nothing of tidings.

import { type IncomingMessage, createServer } from "node:http";
import { text } from "node:stream/consumers";
import pg from "pg";
import { Webhook, WebhookVerificationError } from "standardwebhooks";

const webhook = new Webhook(process.env.WEBHOOK_SECRET!);
const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL });
pool.on("error", (error) => console.error(`an idle connection was lost: ${error}`));

async function receive(request: IncomingMessage) {
  const body = await text(request);
  webhook.verify(body, request.headers as Record<string, string>);
  // A request can come twice, and then has the same id.
  await pool.query(
    "insert into partner.received (webhook_id, event) values ($1, $2) on conflict do nothing",
    [request.headers["webhook-id"], body],
  );
  console.log(body);
}

createServer(async (request, response) => {
  try {
    await receive(request);
    response.writeHead(204).end();
  } catch (error) {
    console.error(String(error));
    response.writeHead(error instanceof WebhookVerificationError ? 401 : 503).end();
  }
}).listen(Number(process.env.PORT), "127.0.0.1");
