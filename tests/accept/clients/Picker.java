import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.List;
import java.util.Map;
import java.util.Properties;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.common.serialization.StringSerializer;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.KeyValue;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.KStream;

/** A Kafka Streams application that splits orders into items. Arguments: the brokers, and a state directory. */
public class Picker {
  private static final String UNIT = "{\"units\":1}";

  public static void main(String[] arguments) {
    var settings = new Properties();
    settings.put("bootstrap.servers", arguments[0]);
    sendForeignOrder(settings);

    var builder = new StreamsBuilder();
    KStream<String, String> orders = builder.stream("orders");
    orders.flatMap(Picker::items).to("items");
    orders.flatMapValues(order -> List.of(order, order)).to("copies");
    builder.<String, String>stream("foreign-orders").flatMap(Picker::items).to("foreign-items");

    settings.put("application.id", "picker");
    settings.put("state.dir", arguments[1]);
    settings.put("default.key.serde", Serdes.StringSerde.class);
    settings.put("default.value.serde", Serdes.StringSerde.class);
    new KafkaStreams(builder.build(), settings).start();
  }

  private static List<KeyValue<String, String>> items(String key, String order) {
    return List.of(KeyValue.pair("pen", UNIT), KeyValue.pair("pen", UNIT), KeyValue.pair("ink", UNIT));
  }

  private static void sendForeignOrder(Properties settings) {
    var order = new ProducerRecord<>("foreign-orders", "bob", "{}");
    Map.of("specversion", "1.0", "id", "7", "source", "/shop", "type", "a.v1", "partitionkey", "bob")
        .forEach((name, value) -> order.headers().add("ce_" + name, value.getBytes(UTF_8)));
    try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
      producer.send(order);
    }
  }
}
