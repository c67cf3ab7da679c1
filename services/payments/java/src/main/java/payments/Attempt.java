package payments;

import static java.nio.charset.StandardCharsets.UTF_8;
import static payments.Client.JSON;

import com.fasterxml.jackson.core.JsonProcessingException;
import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.security.MessageDigest;
import java.time.Duration;
import java.util.HexFormat;
import java.util.Map;
import java.util.Optional;

/** One handler call for a leased event. */
final class Attempt {
  interface StepCall<T> {
    T call(String idempotencyKey) throws Exception;
  }

  /** Thrown by a step or a wait whose event or run was cancelled. */
  static final class CancelledException extends Exception {}

  /** A step's record or a missing node, and the page at which the search ended. */
  record FoundStep(JsonNode step, JsonNode page) {}

  private final long startedNanos = System.nanoTime();
  private final Client client;
  private final String servicePath;
  private final JsonNode event;

  Attempt(Client client, String servicePath, JsonNode event) {
    this.client = client;
    this.servicePath = servicePath;
    this.event = event;
  }

  /** The event as the node sent it. */
  JsonNode event() {
    return event;
  }

  String token() {
    return event.get("token").asText();
  }

  /** The event's key, or null if it has none. */
  String key() {
    return event.path("key").textValue();
  }

  /** The event's topic and offset, such as {@code orders@17}. */
  String position() {
    return event.get("topic").asText() + "@" + event.get("offset");
  }

  Duration elapsed() {
    return Duration.ofNanos(System.nanoTime() - startedNanos);
  }

  <T> T data(Class<T> type) throws JsonProcessingException {
    return JSON.treeToValue(event.get("data"), type);
  }

  <T> Optional<T> state(Class<T> type) throws JsonProcessingException {
    return Optional.ofNullable(JSON.treeToValue(event.path("state").get("value"), type));
  }

  /**
   * Returns the recorded result with this name, or makes the call and records its result. A crash
   * between the two repeats the call with the same idempotency key.
   */
  <T> T step(String name, Class<T> type, StepCall<T> call) throws Exception {
    FoundStep found = findStep(name);
    if (found.step().has("result")) {
      return JSON.treeToValue(found.step().get("result"), type);
    }
    if (found.page().path("cancelling").asBoolean()) {
      cancelStep(name);
      throw new CancelledException();
    }
    return JSON.treeToValue(callStep(name, found.page().get("key_prefix").asText(), call), type);
  }

  /** Opens the event's steps, and looks for this one. */
  FoundStep findStep(String name) throws IOException, InterruptedException {
    JsonNode page = JSON.missingNode();
    do {
      int from = page.path("next_step").asInt(0);
      page = post("steps/open", Map.of("token", token(), "from_step", from));
      for (JsonNode step : page.path("steps")) {
        if (step.get("name").asText().equals(name)) {
          return new FoundStep(step, page);
        }
      }
    } while (page.has("next_step"));
    return new FoundStep(JSON.missingNode(), page);
  }

  /** Makes the call, and returns the result that the node has recorded. */
  JsonNode callStep(String name, String keyPrefix, StepCall<?> call) throws Exception {
    Duration before = elapsed();
    var step = JSON.createObjectNode();
    step.put("name", name).put("started_ms", System.currentTimeMillis());
    String seed = keyPrefix + "\n" + name;
    byte[] hash = MessageDigest.getInstance("SHA-256").digest(seed.getBytes(UTF_8));
    step.set("result", JSON.valueToTree(call.call(HexFormat.of().formatHex(hash, 0, 16))));
    step.put("duration_ms", elapsed().minus(before).toMillis());

    JsonNode response = post("steps", Map.of("token", token(), "step", step));
    JsonNode recorded = response.has("step") ? response.get("step") : step;
    return recorded.required("result");
  }

  /** Records a step as cancelled. */
  void cancelStep(String name) throws IOException, InterruptedException {
    long now = System.currentTimeMillis();
    var step = Map.of("name", name, "state", "cancelled", "started_ms", now, "duration_ms", 0);
    post("steps", Map.of("token", token(), "step", step));
  }

  /** Posts to one of the service's routes. */
  JsonNode post(String route, Object body) throws IOException, InterruptedException {
    return client.postUntilAnswered(servicePath + route, body);
  }
}
