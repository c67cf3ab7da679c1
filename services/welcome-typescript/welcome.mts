// A service in TypeScript that greets every new user. docs/start/typescript.md explains how to run it.

import { event, run, service } from "tidings";
import { z } from "zod";

const SignedUp = event({
  topic: "users",
  type: "user.signed_up.v1",
  key: "user_id",
  data: z.object({ user_id: z.string(), email: z.string() }),
});

const welcome = service("welcome-ts").on(SignedUp, (user) => {
  console.log("welcome", user.email);
});

await run(welcome);
