// Plain HTTP with `fetch`. The import `#link` is this file where the modules of Node.js are missing.
//
// An edge runtime ends the connections of a request with that request, so a lasting socket would not last.

import { clearTimeout, setTimeout } from "#platform";
import { RequestError } from "../errors.js";
import { type Link, type Request, headersOf, lost, noAnswer, resultOf } from "../link.js";
import type { Access } from "../settings.js";

export function openLink(url: string): Link {
  return new FetchLink(url);
}

class FetchLink implements Link {
  readonly #running = new Set<AbortController>();

  constructor(private readonly url: string) {}

  async exchange(request: Request, access: Access, timeoutMs: number): Promise<unknown> {
    const controller = new AbortController();
    const abort = () => controller.abort(request.signal?.reason);
    const timer = setTimeout(() => controller.abort(noAnswer(timeoutMs)), timeoutMs);
    request.signal?.addEventListener("abort", abort);
    this.#running.add(controller);
    let result;
    try {
      const response = await fetch(this.url + request.path, {
        method: request.method,
        headers: { ...access.headers, ...headersOf(request) },
        body: request.body ?? null,
        signal: controller.signal,
        redirect: "manual",
        // Some frameworks would answer a read from their cache.
        cache: "no-store",
      } as RequestInit);
      result = resultOf(this.url, response.status, await response.text());
    } catch (cause) {
      // `fetch` does not say how far a request has come.
      throw lost(this.url, cause, true);
    } finally {
      clearTimeout(timer);
      request.signal?.removeEventListener("abort", abort);
      this.#running.delete(controller);
    }
    if (result instanceof RequestError) throw result;
    return result;
  }

  close(): void {
    for (const controller of this.#running) controller.abort(new Error("the client was closed"));
  }
}
