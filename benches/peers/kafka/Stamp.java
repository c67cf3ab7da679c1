import java.nio.charset.StandardCharsets;

/**
 * The first two fields of every payload: the number of an order, and the time when it was sent.
 *
 * <p>The readers parse no more than this, so that no JSON library slows down Kafka's side.
 */
record Stamp(long number, long sentUs) {
  static Stamp of(byte[] payload) {
    return new Stamp(field(payload, 0), field(payload, 1));
  }

  /** The value of the field with this index. It and all fields before it must be numbers. */
  static long field(byte[] payload, int index) {
    int position = 0;
    for (int colons = 0; colons <= index; position++) {
      if (payload[position] == ':') {
        colons++;
      }
    }
    long value = 0;
    for (; Character.isDigit(payload[position]); position++) {
      value = 10 * value + payload[position] - '0';
    }
    return value;
  }

  /** A JSON object with this stamp, a key, and one more field. */
  byte[] payload(String key, String name, String value) {
    String head = "{\"number\":" + number + ",\"sent_us\":" + sentUs + ",\"key\":" + key;
    return (head + ",\"" + name + "\":" + value + "}").getBytes(StandardCharsets.UTF_8);
  }
}
