// An approval workflow whose payment fails once for the claim "broke".

import { event, Fatal, run, service } from "tidings";
import { z } from "zod";

const claim = z.object({ claim: z.string() });
const decision = claim.extend({ approved: z.boolean() });
const Claim = event({ topic: "claims", type: "claim.filed.v1", key: "claim", data: claim });
const Decide = event({ topic: "claims", type: "claim.decided.v1", key: "claim", data: decision });

const failing = new Set(["broke"]);

const approval = service("approval").workflow(Claim, { receives: [Decide] }, async (_, wf) => {
  await wf.step("mail", () => "mail sent");
  await wf.receive("decision", Decide, { timeout: "7d" });
  await wf.step("pay", () => {
    if (failing.delete(wf.key)) throw new Fatal("the account is empty");
    return "receipt 7";
  });
});

await run(approval);
