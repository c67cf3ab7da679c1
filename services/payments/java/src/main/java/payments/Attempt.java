package payments;

import static java.nio.charset.StandardCharsets.UTF_8;
import static payments.Client.JSON;

import com.fasterxml.jackson.core.JsonProcessingException;
import com.fasterxml.jackson.databind.JsonNode;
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

  /** Thrown by a step whose event was cancelled. */
  static final class CancelledException extends Exception {}

  private final long startedNanos = System.nanoTime();
  private final Client client;
  private final String stepsPath;
  private final JsonNode event;

  Attempt(Client client, String stepsPath, JsonNode event) {
    this.client = client;
    this.stepsPath = stepsPath;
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
    JsonNode page = JSON.missingNode();
    do {
      var request = Map.of("token", token(), "from_step", page.path("next_step").asInt(0));
      page = client.postUntilAnswered(stepsPath + "/open", request);
      for (JsonNode step : page.path("steps")) {
        if (step.get("name").asText().equals(name) && step.has("result")) {
          return JSON.treeToValue(step.get("result"), type);
        }
      }
    } while (page.has("next_step"));

    Duration before = elapsed();
    var step = JSON.createObjectNode();
    step.put("name", name).put("started_ms", System.currentTimeMillis());
    boolean cancelling = page.path("cancelling").asBoolean();
    if (cancelling) {
      step.put("state", "cancelled");
    } else {
      String seed = page.get("key_prefix").asText() + "\n" + name;
      byte[] hash = MessageDigest.getInstance("SHA-256").digest(seed.getBytes(UTF_8));
      step.set("result", JSON.valueToTree(call.call(HexFormat.of().formatHex(hash, 0, 16))));
    }
    step.put("duration_ms", elapsed().minus(before).toMillis());

    JsonNode response = client.postUntilAnswered(stepsPath, Map.of("token", token(), "step", step));
    if (cancelling) {
      throw new CancelledException();
    }
    JsonNode recorded = response.has("step") ? response.get("step") : step;
    return JSON.treeToValue(recorded.required("result"), type);
  }
}
