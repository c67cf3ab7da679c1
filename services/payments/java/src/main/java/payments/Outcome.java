package payments;

import com.fasterxml.jackson.annotation.JsonInclude;
import com.fasterxml.jackson.annotation.JsonProperty;
import java.util.List;

/** Ends an attempt. An ack commits its state and its emitted events atomically. */
record Outcome(
    @JsonProperty("outcome") String kind,
    String error,
    Object state,
    List<Emit> emit,
    @JsonInclude(JsonInclude.Include.NON_NULL) Object turn) {
  record Emit(String topic, String type, String key, Object data) {}

  static final Outcome RELEASE = new Outcome("release", null, null, null, null);
  static final Outcome OVERDUE = new Outcome("overdue", null, null, null, null);

  static Outcome ack(Object state, List<Emit> emit) {
    return new Outcome("ack", null, state, emit, null);
  }

  /** Acks a workflow's event. The turn is null if the event has no activation. */
  static Outcome ackTurn(Object turn) {
    return new Outcome("ack", null, null, null, turn);
  }

  static Outcome failure(String kind, String error) {
    return new Outcome(kind, error, null, null, null);
  }
}
