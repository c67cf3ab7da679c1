package payments;

import com.fasterxml.jackson.core.JsonProcessingException;
import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.PropertyNamingStrategies;
import com.fasterxml.jackson.databind.cfg.JsonNodeFeature;
import com.fasterxml.jackson.databind.json.JsonMapper;
import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicInteger;

/** Sends JSON requests to one node, and fails over to the next. */
final class Client {
  /** Keeps numbers exact, and ignores fields that a newer node or publisher adds. */
  static final JsonMapper JSON =
      JsonMapper.builder()
          .propertyNamingStrategy(PropertyNamingStrategies.SNAKE_CASE)
          .enable(DeserializationFeature.USE_BIG_DECIMAL_FOR_FLOATS)
          .disable(JsonNodeFeature.STRIP_TRAILING_BIGDECIMAL_ZEROES)
          .disable(DeserializationFeature.ACCEPT_FLOAT_AS_INT)
          .disable(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES)
          .build();

  static final Duration RETRY_DELAY = Duration.ofMillis(250);

  /** Longer than a lease request waits, but short enough to leave a hung node in time. */
  private static final Duration REQUEST_TIMEOUT = Duration.ofSeconds(4);

  /** The attempt no longer counts: its event may be running elsewhere. */
  static final class FencedException extends IOException {}

  /** The request can be repeated. */
  static final class UnavailableException extends IOException {
    UnavailableException(String message) {
      super(message);
    }
  }

  /** Repeating the request would not help, so the attempt ends with this outcome. */
  static final class RejectedException extends IOException {
    final String outcome;

    RejectedException(String outcome, String message) {
      super(message);
      this.outcome = outcome;
    }
  }

  private final HttpClient http =
      HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
  private final AtomicInteger failovers = new AtomicInteger();
  private final List<String> servers;
  private final String secret;

  Client(List<String> servers, String secret) {
    this.servers = servers;
    this.secret = secret;
  }

  /** Reads the variables that {@code tidings up} sets. */
  static Client fromEnv() {
    var env = System.getenv();
    String servers = env.getOrDefault("TIDINGS_CLIENT__SERVER", "http://127.0.0.1:7270");
    return new Client(List.of(servers.split(",")), env.getOrDefault("TIDINGS_CLIENT__TOKEN", ""));
  }

  /** Sends a request once. */
  JsonNode post(String path, Object body) throws IOException, InterruptedException {
    int seen = failovers.get();
    String server = servers.get(Math.floorMod(seen, servers.size()));
    try {
      return send(URI.create(server.replaceFirst("/$", "") + path), body);
    } catch (UnavailableException e) {
      // Concurrent failures at one node cause only one failover.
      failovers.compareAndSet(seen, seen + 1);
      throw e;
    }
  }

  /** Repeats a request until a node accepts or rejects it, or the thread is interrupted. */
  JsonNode postUntilAnswered(String path, Object body) throws IOException, InterruptedException {
    while (true) {
      try {
        return post(path, body);
      } catch (UnavailableException e) {
        Thread.sleep(RETRY_DELAY.toMillis());
      }
    }
  }

  private JsonNode send(URI uri, Object body) throws IOException, InterruptedException {
    var request =
        HttpRequest.newBuilder(uri)
            .header("Content-Type", "application/json")
            .POST(HttpRequest.BodyPublishers.ofByteArray(JSON.writeValueAsBytes(body)));
    if (!secret.isEmpty()) {
      request.header("Authorization", "Bearer " + secret);
    }
    // HttpRequest.timeout would cover only the response's headers.
    var pending = http.sendAsync(request.build(), HttpResponse.BodyHandlers.ofString());
    HttpResponse<String> response;
    try {
      response = pending.get(REQUEST_TIMEOUT.toMillis(), TimeUnit.MILLISECONDS);
    } catch (ExecutionException | TimeoutException e) {
      throw new UnavailableException(uri + ": " + e);
    } finally {
      pending.cancel(true);
    }

    if (response.statusCode() >= 300) {
      throw classify(response.statusCode(), response.body());
    }
    return JSON.readTree(response.body());
  }

  private static IOException classify(int status, String body) {
    // An error without a problem code comes from a proxy, so another node may still be reachable.
    boolean fromNode = hasProblemCode(body);
    String message = status + ": " + body;
    if (fromNode && status == 410) {
      return new FencedException();
    } else if (fromNode && status == 413) {
      return new RejectedException("unstorable", message);
    } else if (fromNode && status == 507) {
      return new RejectedException("no_capacity", message);
    } else if (status == 400 || status == 413 || status == 422) {
      return new RejectedException("retry", message);
    } else if (!fromNode || status == 408 || status == 429 || status >= 500) {
      return new UnavailableException(message);
    }
    return new RejectedException("retry", message);
  }

  private static boolean hasProblemCode(String body) {
    try {
      return JSON.readTree(body).path("code").isTextual();
    } catch (JsonProcessingException e) {
      return false;
    }
  }
}
