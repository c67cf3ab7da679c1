package payments;

import java.time.Duration;
import java.util.Optional;
import payments.Workflow.EventType;

/** Mails a manager up to three times, and pays a claim if they approve it in time. */
public final class Approvals {
  /** A request for money. The event's key names the claim. */
  record Claim(long cents) {}

  /** A manager's answer to the claim with the same key. */
  record Decision(boolean approved) {}

  static final EventType<Claim> SUBMITTED =
      new EventType<>("claims", "claim.submitted.v1", Claim.class);
  static final EventType<Decision> DECIDED =
      new EventType<>("claims", "claim.decided.v1", Decision.class);

  static String approve(Workflow wf, Claim claim) throws Exception {
    if (claim.cents() <= 0) {
      throw new Workflow.FatalException("cents must be positive");
    }
    for (int n = 0; n < 3; n++) {
      perform(wf, "mail-" + n);
      Optional<Decision> decision = wf.receive("decision-" + n, DECIDED, reminderInterval());
      if (decision.isEmpty()) {
        continue;
      }
      if (!decision.get().approved()) {
        perform(wf, "reject");
        return "rejected";
      }
      perform(wf, "pay");
      perform(wf, "confirm");
      return "paid";
    }
    perform(wf, "expire");
    return "expired";
  }

  static void perform(Workflow wf, String name) throws Exception {
    wf.step(name, String.class, idempotencyKey -> call(wf.key(), name, idempotencyKey));
  }

  /** A fake bank and mail server. The step named in SLOW_STEP takes a minute. */
  static String call(String claim, String step, String idempotencyKey) throws InterruptedException {
    System.err.println(
        "calling claim=" + claim + " step=" + step + " idempotency_key=" + idempotencyKey);
    if (step.equals(System.getenv("SLOW_STEP"))) {
      Thread.sleep(60_000);
    }
    return "ok";
  }

  /** REMINDER_MS milliseconds, or a day. */
  static Duration reminderInterval() {
    String millis = System.getenv("REMINDER_MS");
    return millis == null ? Duration.ofDays(1) : Duration.ofMillis(Long.parseLong(millis));
  }

  public static void main(String[] args) throws Exception {
    var worker =
        Workflow.worker(Client.fromEnv(), "approvals", Approvals::approve, SUBMITTED, DECIDED);
    Runtime.getRuntime().addShutdownHook(new Thread(worker::stop));
    worker.run();
  }
}
