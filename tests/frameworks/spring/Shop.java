// A Spring Kafka application: Shop send|receive URL TOPIC [PROPERTY=VALUE]...
package shop;

import com.fasterxml.jackson.annotation.JsonFormat;
import java.math.BigDecimal;
import java.util.Arrays;
import java.util.HashMap;
import java.util.Map;
import org.apache.kafka.clients.consumer.Consumer;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.kafka.core.DefaultKafkaConsumerFactory;
import org.springframework.kafka.core.DefaultKafkaProducerFactory;
import org.springframework.kafka.core.KafkaTemplate;
import org.springframework.kafka.listener.CommonErrorHandler;
import org.springframework.kafka.listener.ContainerProperties;
import org.springframework.kafka.listener.KafkaMessageListenerContainer;
import org.springframework.kafka.listener.MessageListener;
import org.springframework.kafka.listener.MessageListenerContainer;
import org.springframework.kafka.support.serializer.JacksonJsonDeserializer;
import org.springframework.kafka.support.serializer.JacksonJsonSerializer;
import tools.jackson.databind.json.JsonMapper;

record OrderPlaced(
    String customer,
    BigDecimal price,
    @JsonFormat(shape = JsonFormat.Shape.STRING) BigDecimal tax) {}

public class Shop {
  public static void main(String[] args) throws Exception {
    var config = new HashMap<String, Object>();
    config.put("bootstrap.servers", args[1].replace("kafka://", ""));
    for (var property : Arrays.copyOfRange(args, 3, args.length)) {
      var parts = property.split("=", 2);
      config.put(parts[0], parts[1]);
    }
    var keyType = (String) config.getOrDefault("key.type", "String");
    config.put("key.serializer", "org.apache.kafka.common.serialization." + keyType + "Serializer");
    config.put("key.deserializer", "org.apache.kafka.common.serialization." + keyType + "Deserializer");
    if (args[0].equals("send")) {
      send(config, args[2], Map.of("String", "ada", "Integer", 16, "Long", 16L).get(keyType));
    } else {
      receive(config, args[2]);
    }
  }

  static void send(Map<String, Object> config, String topic, Object key) throws Exception {
    config.put("value.serializer", JacksonJsonSerializer.class);
    var template = new KafkaTemplate<Object, OrderPlaced>(new DefaultKafkaProducerFactory<>(config));
    var amount = new BigDecimal("1.123456789012345678");
    template.send(topic, key, new OrderPlaced("ada", amount, amount)).get();
  }

  static void receive(Map<String, Object> config, String topic) {
    config.put("value.deserializer", JacksonJsonDeserializer.class);
    config.put("spring.json.trusted.packages", "shop");
    config.put("group.id", topic);
    config.put("auto.offset.reset", "earliest");
    MessageListener<Object, OrderPlaced> listener =
        record -> print(Map.of("key", record.key(), "customer", record.value().customer()));
    var properties = new ContainerProperties(topic);
    properties.setMessageListener(listener);
    var container = new KafkaMessageListenerContainer<>(new DefaultKafkaConsumerFactory<>(config), properties);
    container.setCommonErrorHandler(
        new CommonErrorHandler() {
          @Override
          public void handleOtherException(
              Exception error, Consumer<?, ?> consumer, MessageListenerContainer source, boolean isBatch) {
            print(Map.of("error", NestedExceptionUtils.getMostSpecificCause(error).toString()));
            System.exit(1);
          }
        });
    container.start();
  }

  static void print(Object value) {
    System.out.println(JsonMapper.shared().writeValueAsString(value));
  }
}
