package payments;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.stream.Collectors.joining;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.net.UnixDomainSocketAddress;
import java.nio.channels.SocketChannel;
import java.util.concurrent.atomic.AtomicLong;
import java.util.stream.Stream;

/** Reports each handler call to {@code tidings verify}. Outside that test, it does nothing. */
final class Journal {
  private final String service;
  private final SocketChannel socket;
  private final AtomicLong calls = new AtomicLong();

  Journal(String service) throws IOException {
    String path = System.getenv().getOrDefault("TIDINGS_LOG__HANDLERS", "");
    this.service = service;
    this.socket = path.isEmpty() ? null : SocketChannel.open(UnixDomainSocketAddress.of(path));
  }

  void declare(String topic, String type) {
    write("handler", service, topic, type);
  }

  /** Records that a handler is about to run, and returns the call's number. */
  long start(JsonNode event) {
    long call = calls.incrementAndGet();
    String id = event.get("id").asText();
    write("start", timeAndPlace(call, event), id, event.get("attempt"), event.get("fence"));
    return call;
  }

  void end(long call, JsonNode event, Outcome outcome) {
    String ending =
        switch (outcome.kind()) {
          case "ack", "skip" -> "done";
          case "dead_letter", "undecodable", "unstorable" -> "dead";
          case "release" -> "void";
          default -> "again";
        };
    write("end", timeAndPlace(call, event), ending);
  }

  private String timeAndPlace(long call, JsonNode event) {
    long micros = System.nanoTime() / 1000; // CLOCK_MONOTONIC, which all processes share.
    return join(micros, service, call, event.get("topic").asText(), event.get("offset"));
  }

  /** An interrupt would close the channel, so never call this inside a handler. */
  private void write(Object... words) {
    if (socket == null) {
      return;
    }
    try {
      socket.write(UTF_8.encode(join(words) + "\n"));
    } catch (IOException e) {
      System.err.println("cannot write the handler journal: " + e);
      Runtime.getRuntime().halt(1);
    }
  }

  private static String join(Object... words) {
    return Stream.of(words).map(String::valueOf).collect(joining(" "));
  }
}
