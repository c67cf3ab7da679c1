package payments;

import static java.util.concurrent.TimeUnit.SECONDS;

import com.fasterxml.jackson.annotation.JsonInclude;
import com.fasterxml.jackson.annotation.JsonUnwrapped;
import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeoutException;

/** Leases a service's events, and runs each on a thread. */
final class Worker {
  private static final Duration LEASE_WAIT = Duration.ofSeconds(1);
  private static final Duration LEASE_DURATION = Duration.ofSeconds(10);
  private static final Duration HEARTBEAT_INTERVAL = Duration.ofSeconds(1);
  private static final Duration HANDLER_TIMEOUT = Duration.ofMinutes(5);
  private static final Duration DRAIN_TIMEOUT = Duration.ofSeconds(25);

  /** Declares a service to the cluster. */
  record Plan(int workers, Integer stateVersion, List<Route> handlers) {}

  /** Selects the events that a service handles. */
  @JsonInclude(JsonInclude.Include.NON_NULL)
  record Route(String topic, String type, Boolean cancellable, Object workflow) {
    Route(String topic, String type) {
      this(topic, type, null, null);
    }
  }

  /** Handles one event, and must return when interrupted. An exception retries the event. */
  interface Handler {
    Outcome handle(Attempt attempt) throws Exception;
  }

  /**
   * A cancelled task is done at once and drops its result, so {@code result} and {@code returned}
   * track the handler itself.
   */
  private record Job(
      Attempt attempt,
      FutureTask<?> task,
      CompletableFuture<Outcome> result,
      CompletableFuture<Void> returned) {
    void interrupt() {
      task.cancel(true);
    }

    boolean hasTimedOut() {
      return attempt.elapsed().compareTo(HANDLER_TIMEOUT) >= 0;
    }

    /** Whether the handler is still running after its timeout, despite the interrupt. */
    boolean isOverdue() {
      return hasTimedOut() && task.isCancelled() && !returned.isDone();
    }
  }

  private record Reported(String token, @JsonUnwrapped Outcome outcome) {}

  private final Client client;
  private final String service;
  private final Plan plan;
  private final Handler handler;
  private final Journal journal;
  private final String id = UUID.randomUUID().toString();
  private final ExecutorService threads = Executors.newCachedThreadPool();
  private final CompletableFuture<Void> stopped = new CompletableFuture<>();

  /** A job stays here, under its token, until a node has answered its report. */
  private final Map<String, Job> jobs = new ConcurrentHashMap<>();

  private volatile boolean stopping;
  private long sequence;

  Worker(Client client, String service, Plan plan, Handler handler) throws IOException {
    this.client = client;
    this.service = service;
    this.plan = plan;
    this.handler = handler;
    this.journal = new Journal(service);
    plan.handlers().forEach(route -> journal.declare(route.topic(), route.type()));
  }

  /** Handles events until {@link #stop} is called, and then lets running handlers finish. */
  void run() throws InterruptedException {
    try {
      threads.execute(this::sendHeartbeats);
      while (!stopping) {
        lease(1);
      }

      long drainStart = System.nanoTime();
      announce("draining");
      // Keep asking for zero events, so that another node can take over if this one fails.
      while (!jobs.isEmpty() && System.nanoTime() - drainStart < DRAIN_TIMEOUT.toNanos()) {
        lease(0);
      }
      jobs.values().forEach(Job::interrupt);
      announce("stopped");
    } finally {
      threads.shutdownNow();
      stopped.complete(null);
    }
  }

  /** Stops gracefully, and waits for {@link #run} to return. */
  void stop() {
    stopping = true;
    stopped.join();
  }

  private void lease(int maxEvents) throws InterruptedException {
    var identity =
        Map.of(
            "id", id,
            "program", service,
            "host", System.getenv().getOrDefault("HOSTNAME", ""),
            "pid", ProcessHandle.current().pid(),
            "drain_timeout_ms", DRAIN_TIMEOUT.toMillis());
    var request =
        Map.of(
            "client", identity,
            "plan", plan,
            "sequence", ++sequence,
            "holding", List.copyOf(jobs.keySet()),
            "max_events", maxEvents,
            "wait_ms", LEASE_WAIT.toMillis(),
            "lease_ms", LEASE_DURATION.toMillis());
    long sent = System.nanoTime();
    try {
      JsonNode response = client.post(path("lease"), request);
      fence(response.path("fenced"));
      // If the process was frozen, the next request omits these events, which releases them.
      if (System.nanoTime() - sent < LEASE_DURATION.toNanos()) {
        response.path("events").forEach(event -> start(new Attempt(client, path(""), event)));
      }
    } catch (IOException e) {
      log("lease request failed", e);
      Thread.sleep(Client.RETRY_DELAY.toMillis());
    }
  }

  private void start(Attempt attempt) {
    var interrupted = new ArrayList<Job>();
    for (Job older : jobs.values()) {
      boolean sameKey = attempt.key() != null && attempt.key().equals(older.attempt().key());
      if (sameKey || attempt.position().equals(older.attempt().position())) {
        older.interrupt();
        interrupted.add(older);
      }
    }
    var result = new CompletableFuture<Outcome>();
    var task = new FutureTask<>(() -> result.complete(handler.handle(attempt)));
    var job = new Job(attempt, task, result, new CompletableFuture<>());
    jobs.put(attempt.token(), job);
    threads.execute(
        () -> {
          try {
            // Handlers for one key must never overlap.
            interrupted.forEach(older -> older.returned().join());
            long call = journal.start(attempt.event());
            Outcome outcome = handle(job);
            journal.end(call, attempt.event(), outcome);
            job.returned().complete(null);
            report(attempt.token(), outcome, true);
          } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
          } finally {
            jobs.remove(attempt.token());
          }
        });
  }

  private Outcome handle(Job job) throws InterruptedException {
    job.task().run();
    Thread.interrupted(); // An interrupt for the handler must not abort its report.
    try {
      // A result after the timeout counts too. The node rejects it if the token is stale.
      if (!job.result().isDone()) {
        job.task().get();
      }
      return job.result().join();
    } catch (CancellationException e) {
      log("handler interrupted", job.attempt().position());
      return job.hasTimedOut()
          ? Outcome.failure("timeout", "the handler timed out")
          : Outcome.RELEASE;
    } catch (ExecutionException e) {
      if (e.getCause() instanceof Client.FencedException) {
        return Outcome.RELEASE;
      } else if (e.getCause() instanceof Attempt.CancelledException) {
        return Outcome.failure("dead_letter", "the event was cancelled");
      }
      return failure(e.getCause());
    }
  }

  private static Outcome failure(Throwable error) {
    String kind = error instanceof Client.RejectedException rejected ? rejected.outcome : "retry";
    return Outcome.failure(kind, error.toString());
  }

  private void report(String token, Outcome outcome, boolean mayReplace)
      throws InterruptedException {
    try {
      var request = Map.of("outcomes", List.of(new Reported(token, outcome)));
      JsonNode response = client.postUntilAnswered(path("report"), request);
      response.path("refused").forEach(refusal -> log("ack refused", refusal));
    } catch (Client.FencedException e) {
      // Either an earlier try was accepted, or the event has moved on.
    } catch (IOException e) {
      log("report failed", e);
      if (mayReplace) {
        // Report a failure instead. Otherwise the event would be redelivered forever.
        report(token, failure(e), false);
      }
    }
  }

  private void sendHeartbeats() {
    try {
      while (true) {
        Thread.sleep(HEARTBEAT_INTERVAL.toMillis());
        List<Job> held = List.copyOf(jobs.values());
        if (!held.isEmpty()) {
          heartbeat(held);
        }
        held.stream().filter(Job::hasTimedOut).forEach(Job::interrupt);
      }
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
    }
  }

  private void heartbeat(List<Job> held) throws InterruptedException {
    var running =
        held.stream()
            .map(Job::attempt)
            .map(it -> Map.of("token", it.token(), "for_ms", it.elapsed().toMillis()))
            .toList();
    // This frees a worker and alerts operators. The key still waits for the handler.
    var overdue =
        held.stream()
            .filter(Job::isOverdue)
            .map(job -> new Reported(job.attempt().token(), Outcome.OVERDUE))
            .toList();
    try {
      var request = Map.of("running", running, "outcomes", overdue);
      JsonNode response = client.post(path("report"), request);
      fence(response.path("fenced"));
      fence(response.path("cancelled"));
    } catch (Client.FencedException e) {
      held.forEach(Job::interrupt);
    } catch (IOException e) {
      log("heartbeat failed", e); // Handlers keep running until they are fenced.
    }
  }

  private void fence(JsonNode tokens) {
    for (JsonNode token : tokens) {
      Job job = jobs.get(token.asText());
      if (job != null) {
        job.interrupt();
      }
    }
  }

  private void announce(String state) throws InterruptedException {
    var request = Map.of("state", state);
    var pending = threads.submit(() -> client.postUntilAnswered("/v1/clients/" + id, request));
    try {
      pending.get(4, SECONDS);
    } catch (ExecutionException | TimeoutException e) {
      pending.cancel(true);
      log("could not announce the shutdown", e);
    }
  }

  private String path(String route) {
    return "/v1/services/" + service + "/" + route;
  }

  private static void log(String message, Object detail) {
    System.err.println(message + ": " + detail);
  }
}
