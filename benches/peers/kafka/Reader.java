import java.time.Duration;
import java.util.Arrays;
import java.util.BitSet;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.stream.LongStream;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/**
 * {@code Reader BROKERS GROUP TOPIC}: for each line "EVENTS", waits until it has that many events in
 * all. It then prints the time of the last event, the p99 and the longest latency since the last
 * line, and the sum of the counts.
 */
final class Reader {
  private static final Duration POLL_TIMEOUT = Duration.ofMillis(100);

  private final boolean readsCounts;
  private final BitSet received = new BitSet();
  private final Map<Long, Long> highestCounts = new HashMap<>();
  private LongStream.Builder latenciesUs = LongStream.builder();
  private long nReceived;
  private long lastUs;

  private Reader(boolean readsCounts) {
    this.readsCounts = readsCounts;
  }

  public static void main(String[] arguments) throws Exception {
    Thread.setDefaultUncaughtExceptionHandler((thread, error) -> Lines.fail(error));
    var reader = new Reader(arguments[2].equals("counts"));
    new Thread(() -> reader.consume(arguments[0], arguments[1], arguments[2])).start();
    while (true) {
      System.out.println(reader.report(Lines.nextNumbers()[0]));
    }
  }

  private void consume(String brokers, String group, String topic) {
    Map<String, Object> settings =
        Map.of(
            "bootstrap.servers", brokers,
            "group.id", group,
            "auto.offset.reset", "earliest",
            "isolation.level", "read_committed",
            "max.poll.records", 5_000,
            // Only the counts are read for their latency. Orders come in large fetches.
            "fetch.min.bytes", readsCounts ? 1 : 100_000,
            "fetch.max.wait.ms", readsCounts ? 500 : 50);
    var bytes = new ByteArrayDeserializer();
    var consumer = new KafkaConsumer<>(settings, bytes, bytes);
    consumer.subscribe(List.of(topic));
    while (consumer.assignment().isEmpty()) {
      receive(consumer.poll(POLL_TIMEOUT));
    }
    System.out.println("ready");
    while (true) {
      receive(consumer.poll(POLL_TIMEOUT));
    }
  }

  /** An event that comes again counts once. */
  private synchronized void receive(ConsumerRecords<byte[], byte[]> records) {
    for (var record : records) {
      Payload payload = Payload.parse(record.value());
      Stamp stamp = payload.stamp();
      int number = Math.toIntExact(stamp.number());
      if (!received.get(number)) {
        received.set(number);
        nReceived++;
        lastUs = Lines.nowUs();
        latenciesUs.add(lastUs - stamp.sentUs());
      }
      if (readsCounts) {
        highestCounts.merge(payload.key(), payload.count(), Math::max);
      }
    }
    notifyAll();
  }

  private synchronized String report(long nEvents) throws InterruptedException {
    while (nReceived < nEvents) {
      wait();
    }
    long[] sorted = latenciesUs.build().toArray();
    latenciesUs = LongStream.builder();
    Arrays.sort(sorted);
    long p99Us = sorted[(int) (sorted.length * 99L / 100)];
    long sum = highestCounts.values().stream().mapToLong(Long::longValue).sum();
    return lastUs + " " + p99Us + " " + sorted[sorted.length - 1] + " " + sum;
  }
}
