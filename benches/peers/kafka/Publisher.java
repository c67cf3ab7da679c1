import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import java.util.SplittableRandom;
import java.util.concurrent.locks.LockSupport;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.common.serialization.ByteArraySerializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * {@code Publisher BROKERS ORDERS}: for each line "EVENTS RATE", publishes orders from the file, and
 * prints when that began. The rate 0 means no limit.
 */
final class Publisher {
  private static final int N_KEYS = 100_000;

  public static void main(String[] arguments) throws Exception {
    Map<String, Object> settings =
        Map.of(
            "bootstrap.servers", arguments[0],
            "acks", "all",
            "linger.ms", 5,
            "batch.size", 256 << 10,
            "compression.type", "lz4");
    var producer = new KafkaProducer<>(settings, new StringSerializer(), new ByteArraySerializer());
    List<String> orders = Files.readAllLines(Path.of(arguments[1]));
    var random = new SplittableRandom(0);
    producer.partitionsFor("orders");
    System.out.println("ready");

    long number = 0;
    while (true) {
      long[] line = Lines.nextNumbers();
      long nEvents = line[0];
      long rate = line[1];
      long beganUs = Lines.nowUs();
      for (long index = 0; index < nEvents; index++, number++) {
        // A paced event counts from the time when it is due, so a stall cannot hide its own delay.
        long sentUs = rate > 0 ? waitUntil(beganUs + index * 1_000_000 / rate) : Lines.nowUs();
        String key = Integer.toString(random.nextInt(N_KEYS));
        String order = orders.get((int) (number % orders.size()));
        byte[] payload = new Stamp(number, sentUs).payload(key, "order", order);
        producer.send(new ProducerRecord<>("orders", key, payload), Publisher::check);
      }
      producer.flush();
      System.out.println(beganUs);
    }
  }

  private static long waitUntil(long dueUs) {
    while (Lines.nowUs() < dueUs) {
      LockSupport.parkNanos(1_000 * (dueUs - Lines.nowUs()));
    }
    return dueUs;
  }

  private static void check(RecordMetadata metadata, Exception error) {
    if (error != null) {
      Lines.fail(error);
    }
  }
}
