// Numbers the requests for leases, so that a node can end the leases whose responses were lost.

import type { Request } from "./link.js";
import type { LeaseResponse } from "./protocol.js";
import type { Transport } from "./transport.js";

/** A series of requests for leases, of which only one is open at a time. */
export class LeaseRequests {
  #latest = 0;
  #answered = 0;

  async send(transport: Transport, request: Request, timeoutMs: number): Promise<LeaseResponse> {
    this.#latest += 1;
    const headers: Record<string, string> = { "tidings-request-number": String(this.#latest) };
    if (this.#latest > this.#answered + 1)
      headers["tidings-unanswered-from"] = String(this.#answered + 1);
    const response = await transport.sendOnce<LeaseResponse>({ ...request, headers }, timeoutMs);
    this.#answered = this.#latest;
    return response;
  }
}
