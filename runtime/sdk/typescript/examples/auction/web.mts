// Serves a page that follows one auction live.

import { once } from "node:events";
import { readFileSync } from "node:fs";
import { type ServerResponse, createServer } from "node:http";
import { Client, toSse } from "tidings";
import { Bids, auctions } from "./auction.mts";

const page = readFileSync(new URL("page.html", import.meta.url));
const client = new Client();

/** Sends the bids after the browser's last one, and then each new bid, until the browser leaves. */
async function relay(auction: string, after: string, response: ServerResponse): Promise<void> {
  const left = new AbortController();
  const { signal } = left;
  response.on("close", () => left.abort());
  response.writeHead(200, { "content-type": "text/event-stream" }).flushHeaders();
  for await (const update of client.history(auctions, auction, Bids).watch({ after, signal }))
    if (!response.write(toSse(update))) await once(response, "drain", { signal });
}

const server = createServer(({ url = "", headers }, response) => {
  const [path, query] = url.split("?");
  if (path !== "/updates") return response.setHeader("content-type", "text/html").end(page);
  const auction = new URLSearchParams(query).get("auction") ?? "lamp";
  relay(auction, String(headers["last-event-id"] ?? 0), response).catch((error) => {
    if (!response.closed) console.error(error);
    response.end();
  });
});
server.listen(Number(process.env.PORT ?? 8080), "127.0.0.1", () => console.log(server.address()));
