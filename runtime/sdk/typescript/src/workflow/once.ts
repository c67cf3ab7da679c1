// The context inside `wf.once`: the part of a handler's context whose effects commit with the ack.

import type { Delivery } from "../delivery.js";
import type { OnceCx } from "./types.js";

/** `open` throws once the callback has ended, because a later change would repeat in every replay. */
export function onceCx(open: () => Delivery): OnceCx<unknown> {
  const { key, resources, log } = open();
  return {
    key,
    resources,
    log,
    get state() {
      return open().state;
    },
    set state(state) {
      open().state = state;
    },
    now: () => open().now(),
    map: (type) => open().map(type),
    emit: (type, data, options) => open().emit(type, data, options),
    emitRaw: (topic, event, options) => open().emitRaw(topic, event, options),
    replyTo: (ticket, schema, reply) => open().replyTo(ticket, schema, reply),
    setTimer: (name, delay) => open().setTimer(name, delay),
    cancelTimer: (name) => open().cancelTimer(name),
    expireIn: (delay) => open().expireIn(delay),
    cancelExpiry: () => open().cancelExpiry(),
    deleteState: () => open().deleteState(),
  };
}
