// A Spring AMQP application: Shop send|receive URL EXCHANGE [gzip] [batch]
package shop;

import java.net.URI;
import java.util.List;
import java.util.Map;
import org.springframework.amqp.core.BindingBuilder;
import org.springframework.amqp.core.Queue;
import org.springframework.amqp.core.TopicExchange;
import org.springframework.amqp.rabbit.batch.SimpleBatchingStrategy;
import org.springframework.amqp.rabbit.connection.CachingConnectionFactory;
import org.springframework.amqp.rabbit.connection.ConnectionFactory;
import org.springframework.amqp.rabbit.core.BatchingRabbitTemplate;
import org.springframework.amqp.rabbit.core.RabbitAdmin;
import org.springframework.amqp.rabbit.core.RabbitTemplate;
import org.springframework.amqp.rabbit.listener.SimpleMessageListenerContainer;
import org.springframework.amqp.support.converter.DefaultClassMapper;
import org.springframework.amqp.support.converter.JacksonJsonMessageConverter;
import org.springframework.amqp.support.converter.MessageConverter;
import org.springframework.amqp.support.postprocessor.GZipPostProcessor;
import org.springframework.scheduling.concurrent.SimpleAsyncTaskScheduler;
import tools.jackson.databind.json.JsonMapper;

record OrderPlaced(String customer) {}

public class Shop {
  static final List<String> CUSTOMERS = List.of("ada", "bob", "zoë");

  public static void main(String[] args) {
    var connections = new CachingConnectionFactory(URI.create(args[1]));
    var exchange = new TopicExchange(args[2]);
    new RabbitAdmin(connections).declareExchange(exchange);
    if (args[0].equals("send")) {
      send(connections, exchange, List.of(args));
      connections.destroy();
      System.exit(0);
    }
    receive(connections, exchange);
  }

  static MessageConverter converter() {
    var converter = new JacksonJsonMessageConverter();
    var classes = new DefaultClassMapper();
    classes.setIdClassMapping(Map.of("order.placed", OrderPlaced.class));
    classes.afterPropertiesSet();
    converter.setClassMapper(classes);
    return converter;
  }

  static void send(ConnectionFactory connections, TopicExchange exchange, List<String> options) {
    var batches = new SimpleBatchingStrategy(CUSTOMERS.size(), 10_000, 60_000);
    var template =
        options.contains("batch")
            ? new BatchingRabbitTemplate(connections, batches, new SimpleAsyncTaskScheduler())
            : new RabbitTemplate(connections);
    template.setMessageConverter(converter());
    if (options.contains("gzip")) {
      template.setBeforePublishPostProcessors(new GZipPostProcessor());
    }
    // The bridge's bindings must leave this one out.
    var plain = new RabbitTemplate(connections);
    plain.setMessageConverter(converter());
    plain.convertAndSend(exchange.getName(), "cart.filled", new OrderPlaced("eve"));
    for (var customer : CUSTOMERS) {
      template.convertAndSend(exchange.getName(), "order.placed", new OrderPlaced(customer));
    }
  }

  static void receive(ConnectionFactory connections, TopicExchange exchange) {
    var admin = new RabbitAdmin(connections);
    var queue = new Queue("new-orders");
    admin.declareQueue(queue);
    admin.declareBinding(BindingBuilder.bind(queue).to(exchange).with("order.placed"));
    print("subscribed");
    var converter = converter();
    var container = new SimpleMessageListenerContainer(connections);
    container.setQueues(queue);
    container.setMessageListener(message -> print((OrderPlaced) converter.fromMessage(message)));
    container.start();
  }

  static void print(Object value) {
    System.out.println(JsonMapper.shared().writeValueAsString(value));
  }
}
