import java.nio.file.Files;
import java.util.Objects;
import java.util.Properties;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.Topology;
import org.apache.kafka.streams.errors.StreamsUncaughtExceptionHandler.StreamThreadExceptionResponse;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.Produced;
import org.apache.kafka.streams.processor.api.FixedKeyProcessor;
import org.apache.kafka.streams.processor.api.FixedKeyProcessorContext;
import org.apache.kafka.streams.processor.api.FixedKeyRecord;
import org.apache.kafka.streams.state.KeyValueStore;
import org.apache.kafka.streams.state.Stores;

/**
 * {@code Counter BROKERS COMMIT_MS}: counts the orders of each key exactly once, and writes each new
 * count to the topic "counts". For each line, it prints the number of its active tasks.
 */
final class Counter implements FixedKeyProcessor<String, byte[], byte[]> {
  private static final String STORE = "counts";

  private FixedKeyProcessorContext<String, byte[]> context;
  private KeyValueStore<String, Long> counts;

  @Override
  public void init(FixedKeyProcessorContext<String, byte[]> context) {
    this.context = context;
    counts = context.getStateStore(STORE);
  }

  @Override
  public void process(FixedKeyRecord<String, byte[]> order) {
    long count = Objects.requireNonNullElse(counts.get(order.key()), 0L) + 1;
    counts.put(order.key(), count);
    Stamp stamp = Payload.parse(order.value()).stamp();
    byte[] result = stamp.payload(order.key(), "count", Long.toString(count));
    context.forward(order.withValue(result));
  }

  private static Topology topology() {
    var supplier = Stores.persistentKeyValueStore(STORE);
    var store = Stores.keyValueStoreBuilder(supplier, Serdes.String(), Serdes.Long());
    var builder = new StreamsBuilder();
    builder.addStateStore(store.withCachingEnabled());
    builder.stream("orders", Consumed.with(Serdes.String(), Serdes.ByteArray()))
        .processValues(Counter::new, STORE)
        .to("counts", Produced.with(Serdes.String(), Serdes.ByteArray()));
    return builder.build();
  }

  public static void main(String[] arguments) throws Exception {
    var settings = new Properties();
    settings.put("bootstrap.servers", arguments[0]);
    settings.put("application.id", "count");
    settings.put("state.dir", Files.createTempDirectory("state-").toString());
    settings.put("processing.guarantee", "exactly_once_v2");
    settings.put("commit.interval.ms", arguments[1]);
    // The cache holds all keys.
    settings.put("statestore.cache.max.bytes", 64 << 20);
    settings.put("producer.batch.size", 256 << 10);
    settings.put("producer.compression.type", "lz4");
    // The other process keeps a copy of the state, and takes over as soon as the brokers allow.
    settings.put("replication.factor", 3);
    settings.put("num.standby.replicas", 1);
    settings.put("consumer.session.timeout.ms", 6_000);
    settings.put("consumer.heartbeat.interval.ms", 1_000);

    var streams = new KafkaStreams(topology(), settings);
    streams.setUncaughtExceptionHandler(error -> StreamThreadExceptionResponse.REPLACE_THREAD);
    streams.start();
    System.out.println("ready");
    while (true) {
      Lines.nextNumbers();
      var threads = streams.metadataForLocalThreads().stream();
      int nTasks = threads.mapToInt(thread -> thread.activeTasks().size()).sum();
      System.out.println(streams.state() == KafkaStreams.State.RUNNING ? nTasks : 0);
    }
  }
}
