import com.fasterxml.jackson.core.JsonFactory;
import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.JsonToken;
import java.io.IOException;
import java.io.UncheckedIOException;

/** The numbers in a payload. The count of an order is 0. */
record Payload(Stamp stamp, long key, long count) {
  private static final JsonFactory JSON = new JsonFactory();

  /** Like the clients in Rust, it checks all of the JSON, but builds no objects for the order. */
  static Payload parse(byte[] bytes) {
    long number = 0;
    long sentUs = 0;
    long key = 0;
    long count = 0;
    try (JsonParser parser = JSON.createParser(bytes)) {
      parser.nextToken();
      while (parser.nextToken() == JsonToken.FIELD_NAME) {
        parser.nextToken();
        switch (parser.currentName()) {
          case "number" -> number = parser.getLongValue();
          case "sent_us" -> sentUs = parser.getLongValue();
          case "key" -> key = parser.getLongValue();
          case "count" -> count = parser.getLongValue();
          default -> parser.skipChildren();
        }
      }
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
    return new Payload(new Stamp(number, sentUs), key, count);
  }
}
