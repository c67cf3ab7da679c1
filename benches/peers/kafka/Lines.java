import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.util.Arrays;

/**
 * The talk with kafka.py. A client prints "ready", and then answers each line of its standard input
 * with one line, as `tidings bench client` does.
 */
final class Lines {
  private static final BufferedReader INPUT = new BufferedReader(new InputStreamReader(System.in));

  /** The numbers in the next line. The program ends with its input. */
  static long[] nextNumbers() throws IOException {
    String line = INPUT.readLine();
    if (line == null) {
      System.exit(0);
    }
    return Arrays.stream(line.split(" ")).mapToLong(Long::parseLong).toArray();
  }

  /** Microseconds of the monotonic clock, which the processes of a Linux machine share. */
  static long nowUs() {
    return System.nanoTime() / 1_000;
  }

  /** Ends the program at once, so that kafka.py does not wait for an answer. */
  static void fail(Throwable error) {
    error.printStackTrace();
    Runtime.getRuntime().halt(1);
  }
}
