package payments;

import com.fasterxml.jackson.core.JsonProcessingException;
import java.util.List;
import java.util.UUID;

/**
 * Charges each order once, and keeps a running total per customer.
 *
 * <p>This class and {@link Approvals} are the business logic. The other classes speak the tidings
 * protocol.
 */
public final class Payments {
  /** The payload of order.placed.v1. The event's key is the customer. */
  record Order(long orderId, long cents) {}

  /** The state of one key. */
  record Customer(long totalCents) {}

  /** The payload of payment.received.v1. */
  record Payment(long orderId, String receipt, long totalCents) {}

  static Outcome pay(Attempt attempt) throws Exception {
    Order order;
    try {
      order = attempt.data(Order.class);
    } catch (JsonProcessingException e) {
      return Outcome.failure("undecodable", e.getMessage());
    }
    if (order == null || order.orderId() <= 0 || order.cents() <= 0) {
      return Outcome.failure("dead_letter", "order_id and cents must be positive");
    }
    Customer customer;
    try {
      customer = attempt.state(Customer.class).orElse(new Customer(0));
    } catch (JsonProcessingException e) {
      return Outcome.failure("unreadable_state", e.getMessage());
    }

    String receipt = attempt.step("charge", String.class, key -> charge(order, key));

    long total = customer.totalCents() + order.cents();
    var payment = new Payment(order.orderId(), receipt, total);
    var event = new Outcome.Emit("payments", "payment.received.v1", attempt.key(), payment);
    return Outcome.ack(new Customer(total), List.of(event));
  }

  /** Simulates a payment provider that takes CHARGE_MS milliseconds. */
  static String charge(Order order, String idempotencyKey) throws InterruptedException {
    System.err.println("charging order=" + order.orderId() + " idempotency_key=" + idempotencyKey);
    Thread.sleep(Long.parseLong(System.getenv().getOrDefault("CHARGE_MS", "0")));
    return UUID.randomUUID().toString();
  }

  public static void main(String[] args) throws Exception {
    var plan = new Worker.Plan(16, 1, List.of(new Worker.Route("orders", "order.placed.v1")));
    var worker = new Worker(Client.fromEnv(), "payments", plan, Payments::pay);
    Runtime.getRuntime().addShutdownHook(new Thread(worker::stop));
    worker.run();
  }
}
