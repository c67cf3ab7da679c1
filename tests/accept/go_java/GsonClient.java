import com.google.gson.ToNumberPolicy;
import org.openapitools.client.*;
import org.openapitools.client.api.ConsumersApi;
import org.openapitools.client.model.*;

/** Copies an order to its key's state and to an invoice, with the library okhttp-gson. */
public class GsonClient {
  public static void main(String[] args) throws Exception {
    String url = args[0];
    var client = new ApiClient().setBasePath(url).setReadTimeout(40_000);
    var gson = JSON.getGson().newBuilder().serializeNulls();
    JSON.setGson(gson.setObjectToNumberStrategy(ToNumberPolicy.BIG_DECIMAL).create());
    var api = new ConsumersApi(client);

    ReportResult.fromJson("{\"now_ms\":1,\"added_later\":true}");

    var request = new LeaseRequest().addTopicsItem("orders").plan(new PlanRequest().stateVersion(1));
    var event = api.lease("billing", request).getEvents().get(0);
    var invoice = new EmittedEvent().topic("invoices").type("invoice.sent.v1").data(event.getData());
    var ack = new Outcome().token(event.getToken()).outcome(OutcomeKind.ACK);
    ack.state(event.getData()).addEmitItem(invoice);
    api.report("billing", new Report().addOutcomesItem(ack));

    // An idle request must outlast the node's default wait.
    api.lease("billing", request);
  }
}
