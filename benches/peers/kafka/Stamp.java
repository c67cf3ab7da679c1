import java.nio.charset.StandardCharsets;

/** The first two fields of every payload: the number of an order, and the time when it was sent. */
record Stamp(long number, long sentUs) {
  /** A JSON object with this stamp, a key, and one more field. */
  byte[] payload(String key, String name, String value) {
    String head = "{\"number\":" + number + ",\"sent_us\":" + sentUs + ",\"key\":" + key;
    return (head + ",\"" + name + "\":" + value + "}").getBytes(StandardCharsets.UTF_8);
  }
}
