// The context inside `wf.once`: the part of a handler's context whose effects commit with the ack.

import type { Delivery } from "../delivery.js";
import { Unstorable } from "../errors.js";
import type { OnceCx } from "./types.js";

/** `open` throws once the callback has ended, because a later change would repeat in every replay. */
export function onceCx(open: () => Delivery): OnceCx<unknown> {
  const { key, resources, log } = open();
  const wasDeleted = open().effects.delete_state;
  // One ack cannot both delete and store a state, so a later change would be lost.
  const withState = () => {
    if (!wasDeleted) return open();
    throw new Unstorable(
      "an earlier once has deleted the state; wait before using it again, or assign the initial state instead",
    );
  };
  return {
    key,
    resources,
    log,
    get state() {
      return withState().state;
    },
    set state(state) {
      withState().state = state;
    },
    now: () => open().now(),
    map: (type) => open().map(type),
    emit: (type, data, options) => open().emit(type, data, options),
    emitRaw: (topic, event, options) => open().emitRaw(topic, event, options),
    replyTo: (ticket, schema, reply) => open().replyTo(ticket, schema, reply),
    setTimer: (name, delay) => open().setTimer(name, delay),
    setTimerAt: (name, time) => open().setTimerAt(name, time),
    cancelTimer: (name) => open().cancelTimer(name),
    expireIn: (delay) => open().expireIn(delay),
    cancelExpiry: () => open().cancelExpiry(),
    deleteState: () => open().deleteState(),
  };
}
