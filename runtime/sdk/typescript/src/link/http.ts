// Plain HTTP with the client of Node.js, which unlike its `fetch` takes other authorities.

import type { Agent, IncomingMessage } from "node:http";
import { builtin, clearTimeout, setTimeout } from "#platform";
import { RequestError } from "../errors.js";
import {
  type Link,
  type LinkListener,
  PATIENCE_MS,
  type Request,
  STALL_MS,
  headersOf,
  lost,
  noAnswer,
  resultOf,
} from "../link.js";
import type { Access } from "../settings.js";
import { monotonicMs } from "../time.js";

/** In a request, this header asks for the nodes' URLs. In its response, it lists them. */
const NODE_URLS = "tidings-node-urls";
const NOT_SENT = ["ECONNREFUSED", "ENOTFOUND", "EAI_AGAIN"];

export class HttpLink implements Link {
  readonly #http;
  readonly #agent: Agent;
  readonly #address: object;
  readonly #pathPrefix: string;

  constructor(
    private readonly url: string,
    private readonly listener: LinkListener,
  ) {
    const { protocol, hostname, port, path } = builtin("node:url").urlToHttpOptions(new URL(url));
    this.#http = builtin(protocol === "https:" ? "node:https" : "node:http");
    this.#agent = new this.#http.Agent({ keepAlive: true });
    this.#address = { protocol, hostname, port };
    this.#pathPrefix = path?.replace(/\/$/, "") ?? "";
  }

  exchange(request: Request, access: Access, timeoutMs: number): Promise<unknown> {
    return new Promise((resolve, reject) => {
      const outgoing = this.#http.request({
        ...this.#address,
        agent: this.#agent,
        ca: access.ca,
        method: request.method,
        path: this.#pathPrefix + request.path,
        headers: { [NODE_URLS]: "?1", ...access.headers, ...headersOf(request) },
        signal: request.signal,
      });

      const deadline = monotonicMs() + timeoutMs;
      const giveUp = () => outgoing.destroy(noAnswer(timeoutMs));
      const expire = () => {
        if (monotonicMs() - deadline > STALL_MS) timer = setTimeout(giveUp, PATIENCE_MS);
        else giveUp();
      };
      let timer = setTimeout(expire, Math.max(timeoutMs, 1));

      const fail = (cause: NodeJS.ErrnoException) => {
        clearTimeout(timer);
        reject(lost(this.url, cause, !NOT_SENT.includes(cause.code ?? "")));
      };
      // If the answer comes before the whole body is sent, a write can fail when Node.js no longer listens.
      if (!outgoing.reusedSocket) outgoing.once("socket", (socket) => socket.on("error", ignore));
      outgoing.on("error", fail).on("response", (response) => {
        const { "tidings-cluster": cluster, [NODE_URLS]: urls } = response.headers;
        if (typeof cluster === "string" && typeof urls === "string")
          this.listener.onNodes({ cluster, urls: urls.split(" ") });
        readText(response.on("error", fail), (text) => {
          clearTimeout(timer);
          const result = resultOf(this.url, response.statusCode ?? 0, text);
          if (result instanceof RequestError) reject(result);
          else resolve(result);
        });
      });
      outgoing.end(request.body);
    });
  }

  close(): void {
    this.#agent.destroy();
  }
}

export function readText(response: IncomingMessage, done: (text: string) => void): void {
  const chunks: Buffer[] = [];
  response.on("data", (chunk: Buffer) => chunks.push(chunk));
  response.on("end", () => done(Buffer.concat(chunks).toString()));
}

function ignore(): void {}
