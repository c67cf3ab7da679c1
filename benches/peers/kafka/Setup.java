import java.util.Map;
import java.util.stream.Stream;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;

/**
 * {@code Setup BROKERS PARTITIONS}: creates the topics. For each line, it prints the id of the active
 * controller.
 */
final class Setup {
  public static void main(String[] arguments) throws Exception {
    Thread.setDefaultUncaughtExceptionHandler((thread, error) -> Lines.fail(error));
    Admin admin = Admin.create(Map.<String, Object>of("bootstrap.servers", arguments[0]));
    while (admin.describeCluster().nodes().get().size() < 3) {
      Thread.sleep(100);
    }
    int nPartitions = Integer.parseInt(arguments[1]);
    var names = Stream.of("orders", "counts");
    var topics = names.map(name -> new NewTopic(name, nPartitions, (short) 3)).toList();
    admin.createTopics(topics).all().get();
    System.out.println("ready");
    while (true) {
      Lines.nextNumbers();
      System.out.println(admin.describeMetadataQuorum().quorumInfo().get().leaderId());
    }
  }
}
