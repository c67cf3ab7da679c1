package payments;

import static payments.Client.JSON;

import com.fasterxml.jackson.core.JsonProcessingException;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;

/**
 * Replays a run's function, which is called from its top whenever the run wakes up.
 *
 * <p>A wait stops the function by throwing an {@link Error}, so {@code finally} blocks run at each
 * wait. All later operations throw too. Use it from one thread, and never inside a step.
 */
final class Workflow {
  /** A run commits after this many signals, so that a full buffer never ends up in one commit. */
  private static final int SIGNALS_PER_TURN_MAX = 32;

  /** A workflow's start event or signal. */
  record EventType<T>(String topic, String type, Class<T> payload) {
    T decode(JsonNode data) throws IOException {
      if (data.isNull() || data.isMissingNode()) {
        throw new IOException(type + " has no payload");
      }
      return JSON.treeToValue(data, payload);
    }
  }

  /** An exception retries the function, unless it is fatal or a cancellation. */
  interface Function<T> {
    Object run(Workflow wf, T input) throws Exception;
  }

  /** Fails the run when its function throws it. */
  static final class FatalException extends Exception {
    FatalException(String message) {
      super(message);
    }
  }

  /** Unwinds the function. It is an error, so that {@code catch (Exception e)} lets it pass. */
  private static final class Stop extends Error {
    Stop() {
      super("the workflow function has stopped", null, false, false);
    }
  }

  private final Attempt attempt;
  private final JsonNode activation;

  /** Where the run stopped last. It is a missing node in a new run. */
  private final JsonNode openWait;

  private final Map<String, JsonNode> records = new HashMap<>();
  private final List<JsonNode> signals = new ArrayList<>();
  private final Set<String> usedNames = new HashSet<>();
  private final ObjectNode turn = JSON.createObjectNode();
  private final ArrayNode newRecords = turn.putArray("records");
  private String nextSignals;
  private int nSignals;
  private boolean hasReachedWait;
  private boolean hasRaisedCancellation;

  // Once one of these is set, it ends the attempt, whatever the function does.
  private Outcome outcome;
  private Exception failure;

  /** Creates a worker that runs the function for each start event. */
  static <T> Worker worker(
      Client client,
      String service,
      Function<T> function,
      EventType<T> start,
      EventType<?>... signals)
      throws IOException {
    var types = new HashMap<String, EventType<?>>(Map.of(start.type(), start));
    var receives = new ArrayList<Worker.Route>();
    for (EventType<?> signal : signals) {
      types.put(signal.type(), signal);
      receives.add(new Worker.Route(signal.topic(), signal.type()));
    }
    var route = new Worker.Route(start.topic(), start.type(), true, Map.of("receives", receives));
    Worker.Handler handler =
        attempt -> {
          JsonNode event = attempt.event();
          EventType<?> type = types.get(event.get("type").asText());
          // Timers need no check. An event with steps has had effects, so its run must settle it.
          if (type != null && !event.path("has_steps").asBoolean()) {
            try {
              type.decode(event.path("data"));
            } catch (IOException e) {
              return Outcome.failure("dead_letter", e.getMessage());
            }
            if (event.path("unchecked_key").asText().equals("address")) {
              return Outcome.failure("dead_letter", "a bridge has only guessed the key");
            }
          }
          if (!event.has("activation")) {
            return Outcome.ackTurn(null);
          }
          return new Workflow(attempt).activate(function, start);
        };
    return new Worker(client, service, new Worker.Plan(16, 1, List.of(route)), handler);
  }

  private Workflow(Attempt attempt) {
    this.attempt = attempt;
    activation = attempt.event().get("activation");
    openWait = activation.path("wait");
    hasReachedWait = openWait.isMissingNode();
    activation.get("signals").forEach(signals::add);
    nextSignals = activation.path("next_signals").textValue();
  }

  /** The start event's key. */
  String key() {
    return attempt.key();
  }

  /** Like {@link Attempt#step}, but the result lasts as long as the run. */
  <T> T step(String name, Class<T> type, Attempt.StepCall<T> call)
      throws Attempt.CancelledException {
    JsonNode record = begin(name, "step");
    JsonNode result = record != null ? record.get("value") : newStep(name, call);
    try {
      return JSON.treeToValue(result, type);
    } catch (JsonProcessingException e) {
      throw mistake("cannot decode the result of '%s': %s", name, e.getMessage());
    }
  }

  /** Waits without occupying a thread. */
  void sleep(String name, Duration duration) throws Attempt.CancelledException {
    if (beginWait(name, "sleep") == null) {
      throwIfCancelling(name, "sleep");
      throw suspend(newWait(name, "sleep", duration));
    }
  }

  /** Waits for a signal, and returns its payload. At the timeout, it returns nothing. */
  <T> Optional<T> receive(String name, EventType<T> type, Duration timeout)
      throws Attempt.CancelledException {
    JsonNode record = beginWait(name, "receive");
    if (record == null) {
      return newReceive(name, type, timeout);
    }
    if (record.get("state").asText().equals("timed_out")) {
      return Optional.empty();
    }
    String received = record.path("type").asText();
    if (!received.equals(type.type())) {
      throw mistake("'%s' has received %s, but now expects %s", name, received, type.type());
    }
    return Optional.of(decode(type, record.path("value")));
  }

  private <T> Outcome activate(Function<T> function, EventType<T> start) throws Exception {
    readRecords();
    try {
      Object result = function.run(this, decode(start, activation.path("input")));
      end("completed", "value", result);
    } catch (FatalException e) {
      end("failed", "error", e.getMessage());
    } catch (Attempt.CancelledException e) {
      end("cancelled", "error", "the run was cancelled");
    } catch (Stop | Exception e) {
      if (!hasStopped()) {
        throw e;
      }
    }
    if (failure != null) {
      throw failure;
    }
    return outcome;
  }

  private void end(String ending, String field, Object value) {
    if (hasStopped()) {
      return;
    }
    if (!hasReachedWait) {
      missedWait("its end");
      return;
    }
    turn.put("ending", ending).put("cancellation_raised", hasRaisedCancellation);
    turn.set(field, JSON.valueToTree(value));
    outcome = Outcome.ackTurn(turn);
  }

  private JsonNode newStep(String name, Attempt.StepCall<?> call)
      throws Attempt.CancelledException {
    JsonNode result;
    boolean isCancelled;
    try {
      // An earlier attempt may have finished the step, and crashed before its turn was committed.
      JsonNode earlier = attempt.findStep(name).step();
      result = earlier.get("result");
      isCancelled =
          result == null && (isCancelling() || earlier.path("state").asText().equals("cancelled"));
      if (isCancelled) {
        attempt.cancelStep(name);
      } else if (result == null) {
        result = attempt.callStep(name, activation.get("key_prefix").asText(), call);
      }
    } catch (Exception e) {
      // Failures are not recorded, so a function that carried on might replay differently.
      throw retry(e);
    }
    addRecord(name, "step");
    if (isCancelled) {
      throw raiseCancellation();
    }
    return result;
  }

  /** A signal beats the timeout, and both beat a cancellation. */
  private <T> Optional<T> newReceive(String name, EventType<T> type, Duration timeout)
      throws Attempt.CancelledException {
    ObjectNode wait = newWait(name, "receive", timeout);
    wait.putArray("types").add(type.type());
    JsonNode signal = takeSignal(type.type());
    if (signal != null) {
      if (++nSignals > SIGNALS_PER_TURN_MAX) {
        throw suspend(wait.put("ready", true));
      }
      addRecord(name, "receive").set("signal", signal.get("place"));
      return Optional.of(decode(type, signal.path("data")));
    }
    if (isOpenWait(name, "receive") && openWait.path("timed_out").asBoolean()) {
      addRecord(name, "receive").put("timed_out", true);
      return Optional.empty();
    }
    throwIfCancelling(name, "receive");
    throw suspend(wait);
  }

  /** Removes and returns the oldest match, or null. It reads pages only while none matches. */
  private JsonNode takeSignal(String type) {
    for (int idx = 0; ; idx++) {
      while (idx == signals.size()) {
        if (nextSignals == null) {
          return null;
        }
        try {
          JsonNode page = readPage(nextSignals);
          page.get("signals").forEach(signals::add);
          nextSignals = page.path("next").textValue();
        } catch (IOException | InterruptedException e) {
          throw retry(e);
        }
      }
      if (signals.get(idx).get("type").asText().equals(type)) {
        return signals.remove(idx);
      }
    }
  }

  private void readRecords() throws IOException, InterruptedException {
    JsonNode page = activation;
    String next = activation.path("next_records").textValue();
    while (true) {
      page.get("records").forEach(record -> records.put(record.get("name").asText(), record));
      if (next == null) {
        return;
      }
      page = readPage(next);
      next = page.path("next").textValue();
    }
  }

  private JsonNode readPage(String place) throws IOException, InterruptedException {
    return attempt.post("activation", Map.of("token", attempt.token(), "page", place));
  }

  /** Claims an operation's name, and returns its record, or null if it is unfinished. */
  private JsonNode begin(String name, String kind) throws Attempt.CancelledException {
    if (hasStopped()) {
      throw new Stop();
    }
    if (!usedNames.add(name)) {
      throw mistake("the name '%s' is used twice; add a loop counter to it", name);
    }
    hasReachedWait |= isOpenWait(name, kind);

    JsonNode record = records.get(name);
    if (record == null) {
      return null;
    }
    String recordedKind = record.get("kind").asText();
    if (!recordedKind.equals(kind)) {
      throw mistake("'%s' was a %s, but is now a %s; rename it", name, recordedKind, kind);
    }
    return switch (record.get("state").asText()) {
      case "cancelled" -> throw new Attempt.CancelledException();
      case "failed" -> throw mistake("'%s' has failed, which this worker cannot replay", name);
      default -> record;
    };
  }

  private JsonNode beginWait(String name, String kind) throws Attempt.CancelledException {
    JsonNode record = begin(name, kind);
    if (record == null && !hasReachedWait) {
      throw missedWait("the new %s '%s'".formatted(kind, name));
    }
    return record;
  }

  private boolean isOpenWait(String name, String kind) {
    return name.equals(openWait.path("name").textValue())
        && kind.equals(openWait.path("kind").textValue());
  }

  private <T> T decode(EventType<T> type, JsonNode data) {
    try {
      return type.decode(data);
    } catch (IOException e) {
      throw mistake("cannot decode %s: %s", type.type(), e.getMessage());
    }
  }

  private ObjectNode addRecord(String name, String kind) {
    return newRecords.addObject().put("name", name).put("kind", kind);
  }

  private static ObjectNode newWait(String name, String kind, Duration timeout) {
    long millis = Math.max(timeout.toMillis(), 0);
    return JSON.createObjectNode().put("name", name).put("kind", kind).put("timeout_ms", millis);
  }

  /** Whether the next unfinished operation fails. Only one does, so a compensation can follow. */
  private boolean isCancelling() {
    return activation.path("cancelling").asBoolean() && hasReachedWait && !hasRaisedCancellation;
  }

  private void throwIfCancelling(String name, String kind) throws Attempt.CancelledException {
    if (isCancelling()) {
      addRecord(name, kind).put("cancelled", true);
      throw raiseCancellation();
    }
  }

  private Attempt.CancelledException raiseCancellation() {
    hasRaisedCancellation = true;
    return new Attempt.CancelledException();
  }

  private boolean hasStopped() {
    return outcome != null || failure != null;
  }

  private Stop suspend(ObjectNode wait) {
    end("waiting", "wait", wait);
    return new Stop();
  }

  private Stop retry(Exception cause) {
    failure = cause;
    return new Stop();
  }

  private Stop missedWait(String place) {
    return mistake(
        "the function reached %s, but the run is waiting at the %s '%s'; restore that wait",
        place, openWait.get("kind").asText(), openWait.get("name").asText());
  }

  /** Pauses the key, so that you can deploy a fix and resume the run. */
  private Stop mistake(String format, Object... args) {
    outcome = Outcome.failure("step_failed", "the run cannot continue: " + format.formatted(args));
    return new Stop();
  }
}
